//! Writes with a round-trip time of 20 ms between three native machines, each of which also runs an etcd member.
//!
//! The clients and both leaders are on one machine. Podium creates ConfigMaps through its API; etcd only stores values.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use podium_local_cluster::links::{LinkEnd, LinkFault, Path};
use podium_local_cluster::process::Child;
use podium_qemu_tests::scenario::Rig;

use crate::api::client::{self, Server};
use crate::api::objects::Kind;
use crate::comparison::{Better, Rounds, Row};
use crate::statistics::{median, quantile};
use crate::{Bench, api, etcd, native};

const MACHINES: [u16; 3] = [0, 1, 2];
const ONE_WAY_DELAY: Duration = Duration::from_millis(10);
const ETCD_PORT: u16 = 2379;
const ROUNDS: usize = 3;
/// Writes of each client in one round.
const WRITES: usize = 50;

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<Vec<Row>> {
    let mut rig = Rig::boot(&bench.native_options("bench-delay", 3)?)?;
    rig.wait_for_voters(&MACHINES)?;
    let leader = rig.leader()?;
    let server = api::podium_server(&mut rig, leader)?;
    let _members = start_etcd(bench, &mut rig, leader)?;
    for machine in MACHINES {
        let path = Path { from: LinkEnd::Machine(machine), to: None, one_way: true };
        rig.cluster.change_links(&LinkFault::Delay {
            path,
            delay: ONE_WAY_DELAY,
            jitter: Duration::ZERO,
        })?;
    }
    native::in_network_of(server.processes[0], || {
        let [_, latency, p99] = write(&server, "created", 1)?;
        let alone = Row::beside(
            "20 ms between voters: 1 client",
            "ms per write",
            "etcd",
            &latency,
            Better::Lower,
        );
        let [rate, _, loaded_p99] = write(&server, "listed", 64)?;
        let loaded = Row::beside(
            "20 ms between voters: 64 clients",
            "writes per second",
            "etcd",
            &rate,
            Better::Higher,
        );
        Ok(vec![alone.with_p99(&p99), loaded.with_p99(&loaded_p99)])
    })
}

/// Returns the writes per second, and the median and p99 latency.
fn write(server: &Server, namespace: &str, clients: usize) -> anyhow::Result<[Rounds; 3]> {
    let (mut results, count) = (<[Rounds; 3]>::default(), clients * WRITES);
    for round in 0..ROUNDS {
        let calls = Kind::ConfigMap.create(namespace, round * count..(round + 1) * count)?;
        let (ours, span) = client::block_on(async {
            let (connections, began) = (server.connect(clients.min(8)).await?, Instant::now());
            Ok((client::run(&connections, clients, &calls).await?, began.elapsed()))
        })?;
        let theirs = etcd::put(&etcd::Load { ports: vec![ETCD_PORT], clients, span })?;
        for (side, times) in [ours, theirs].iter().enumerate() {
            let figures =
                [times.len() as f64 / span.as_secs_f64(), median(times), quantile(times, 0.99)];
            results.iter_mut().zip(figures).for_each(|(rounds, figure)| rounds[side].push(figure));
        }
    }
    Ok(results)
}

fn start_etcd(bench: &Bench, rig: &mut Rig, leader: u16) -> anyhow::Result<Vec<Child>> {
    let urls = MACHINES.map(|it| format!("http://{}:2380", rig.cluster.address(it)));
    let cluster = MACHINES.map(|it| format!("m{it}={}", urls[usize::from(it)])).join(",");
    let (client, mut members) = (format!("http://127.0.0.1:{ETCD_PORT}"), Vec::new());
    for (machine, url) in MACHINES.into_iter().zip(&urls) {
        // The member with the shortest election timeout becomes the leader.
        let election_timeout = if machine == leader { "1000" } else { "20000" };
        let mut command = Command::new(bench.kubernetes.join("etcd"));
        command.args(["--name", &format!("m{machine}"), "--initial-cluster", &cluster]);
        command.args(["--listen-peer-urls", url, "--initial-advertise-peer-urls", url]);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args([
            "--election-timeout",
            election_timeout,
            "--initial-election-tick-advance=false",
        ]);
        command.current_dir(rig.cluster.layout().cluster()).env_clear().stderr(Stdio::null());
        members.push(native::in_network_of(rig.node_process(machine)?, || {
            Ok(Child::spawn(command)?)
        })?);
    }
    Ok(members)
}
