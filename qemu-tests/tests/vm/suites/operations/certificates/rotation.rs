//! Key rotation test on three voters: once under API load, and once during a leader failure.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::fault::Fault;
use podium_qemu_tests::scenario::{Rig, blank, podium};
use podium_qemu_tests::timing::print_time;
use serde_json::Value;

use super::clients::{Client, start_pod};

const ROTATION: &str = "/podium/v1/rotation";
/// Interval between a client's writes, so that four clients do not saturate emulated machines.
const PAUSE: Duration = Duration::from_millis(400);
const COMMANDS: [&[&str]; 5] = [
    &["rotate", "authority"],
    &["rotate", "tokens"],
    &["rotate", "store-keys"],
    &["token", "create", "next"],
    &["token", "revoke", "founding"],
];

#[test]
fn keys_are_rotated_under_writers_and_readers() -> anyhow::Result<()> {
    let options = ClusterOptions { machines: 3, ..blank("years-rotation")? };
    let mut rig = Rig::boot(&options)?;
    rig.wait_for_voters(&[0, 1, 2])?;
    start_pod(&mut rig, "n3")?;
    let written = under_load(&mut rig)?;
    without_its_leader(&mut rig)?;
    for machine in 0..3 {
        let lost = written.difference(&rig.written(machine)?).count();
        ensure!(lost == 0, "machine {machine} has lost {lost} acknowledged writes");
    }
    println!("0 of {} acknowledged writes are lost", written.len());
    Ok(())
}

/// Rotates the keys under load and returns the names of the written objects.
fn under_load(rig: &mut Rig) -> anyhow::Result<BTreeSet<String>> {
    let (kubeconfig, kubectl) = (Client::add_person(rig)?, rig.kubectl_of(2)?);
    // These three clients never reload their credentials.
    let first = [Client::administrator(rig)?, Client::person(&kubeconfig)?, Client::pod(&kubectl)?];
    let servers = [0, 1, 2].map(|machine| rig.cluster.api_address(machine));
    let is_done = AtomicBool::new(false);
    let outcomes = std::thread::scope(|scope| {
        let (servers, is_done) = (&servers, &is_done);
        let keeping = first.iter().map(|client| {
            scope.spawn(move || load(client.name, servers, is_done, || Ok(client.clone())))
        });
        let mut threads: Vec<_> = keeping.collect();
        threads.push(scope.spawn(|| load("rereading", servers, is_done, || Client::pod(&kubectl))));
        let rotated = rotate_all(rig, &kubeconfig.to_string_lossy());
        is_done.store(true, Ordering::Relaxed);
        let outcomes: Vec<_> =
            threads.into_iter().flat_map(|it| it.join().expect("no panic")).collect();
        rotated.map(|()| outcomes)
    })?;
    let refused: Vec<String> =
        outcomes.iter().filter_map(|it| Some(format!("{:#}", it.as_ref().err()?))).collect();
    println!("{} of {} writes with their reads are refused", refused.len(), outcomes.len());
    ensure!(refused.is_empty() && outcomes.len() >= 20, "refused: {refused:#?}");
    let (person, pod) = (Client::person(&kubeconfig)?, Client::pod(&kubectl)?);
    ensure!(
        person.roots != first[1].roots && pod.roots == person.roots,
        "not all have the new authority"
    );
    person.write((servers[1], Duration::ZERO), "renewed")?;
    Ok(outcomes.into_iter().flatten().collect())
}

fn rotate_all(rig: &Rig, persons_kubeconfig: &str) -> anyhow::Result<()> {
    for command in COMMANDS {
        let begun = Instant::now();
        rig.podium(command)?;
        println!("podium {}: {:.1}s", command.join(" "), begun.elapsed().as_secs_f64());
    }
    podium(&["rotate", "kubeconfig", "--kubeconfig", persons_kubeconfig]).map(drop)
}

/// Writes and reads at each voter in turn, without retries.
fn load(
    name: &str,
    servers: &[SocketAddr],
    is_done: &AtomicBool,
    client: impl Fn() -> anyhow::Result<Client>,
) -> Vec<anyhow::Result<String>> {
    let turns = servers.iter().cycle().enumerate().take_while(|_| !is_done.load(Ordering::Relaxed));
    let write = |(number, server): (usize, &SocketAddr)| {
        std::thread::park_timeout(PAUSE);
        let name = format!("{name}-{number}");
        client()?.write((*server, Duration::ZERO), &name).map(|()| name)
    };
    turns.map(write).collect()
}

/// The leader fails after the rotation is requested, and stays off until the old CA is retired.
fn without_its_leader(rig: &mut Rig) -> anyhow::Result<()> {
    let (leader, administrator) = (rig.leader()?, Client::administrator(rig)?);
    let other = (leader + 1) % 3;
    let [at_leader, at_other] =
        [leader, other].map(|it| (rig.cluster.api_address(it), Duration::ZERO));
    let line = format!("POST {ROTATION}/authority?overlapSeconds=0");
    let ordered = administrator.ask(at_other, &line, &Value::Null)?;
    let (old, begun) = (&ordered["authority"]["keys"][0]["id"], Instant::now());
    rig.cluster.inject(&Fault::PowerOff(leader))?;
    rig.until("the next leader to drop the old root", |_| {
        let now = administrator.ask(at_other, &format!("GET {ROTATION}"), &Value::Null)?;
        let keys = now["authority"]["keys"].as_array().context("no keys")?;
        Ok(keys.iter().all(|key| key["id"] != *old).then_some(()))
    })?;
    print_time(rig, "without its leader, the old root is dropped", begun);
    let roots = rig.cluster.fetch_ca(other)?;
    let newest = roots.split_inclusive("-----END CERTIFICATE-----").next().context("no root")?;
    let mut knows_only_it = administrator;
    knows_only_it.roots = newest.to_owned();
    rig.cluster.inject(&Fault::PowerOn(leader))?;
    rig.until("the voter that was off to serve by the new root", |_| {
        knows_only_it.ask(at_leader, "GET /api/v1/nodes", &Value::Null).map(Some)
    })?;
    rig.wait_ready()
}
