//! Multi-subnet test: four machines on three subnets, one behind NAT and one behind a 1,400-byte path MTU black hole.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::links::{LinkEnd, LinkFault, Path, machine_name};
use podium_local_cluster::topology::Subnet;
use podium_qemu_tests::scenario::{Rig, Scenario, blank};
use podium_qemu_tests::timing::print_time;

const ALL: [u16; 4] = [0, 1, 2, 3];
const NARROW: u16 = 2;
const HIDDEN: u16 = 3;
/// Response size: about two hundred full packets.
const ANSWER_BYTES: usize = 300_000;
/// Longer than the UDP mapping timeout of the simulated NAT.
const SILENCE: Duration = Duration::from_secs(65);

const SCENARIOS: [Scenario; 4] = [
    ("all pods reach each other", all_reach_each_other),
    ("a link that becomes narrow is found", a_narrow_link_is_found),
    ("all pods reach each other over it", all_reach_each_other),
    ("who is behind NAT is reached after a silence", the_hidden_one_is_reached_after_a_silence),
];

#[test]
fn four_machines_on_three_subnets() -> anyhow::Result<()> {
    let mut options = blank("traffic-subnets")?;
    options.machines = 4;
    options.topology.subnets = vec![
        Subnet { machines: vec![NARROW], nat: false },
        Subnet { machines: vec![HIDDEN], nat: true },
    ];
    let mut rig = Rig::boot(&options)?;
    rig.apply(&ALL.map(server).join("---"))?;
    rig.wait_for_pods("default", &["--all"])?;
    rig.run(&SCENARIOS)
}

/// Builds a pod that is named after its node and serves a large response, and its Service.
fn server(machine: u16) -> String {
    let name = machine_name(machine);
    format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec:
  nodeName: {name}
  terminationGracePeriodSeconds: 1
  containers:
  - name: web
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'mkdir /www; head -c {ANSWER_BYTES} /dev/urandom > /www/large; exec httpd -f -h /www']
    readinessProbe: {{tcpSocket: {{port: 80}}, periodSeconds: 2, timeoutSeconds: 10}}
---
apiVersion: v1
kind: Service
metadata: {{name: {name}}}
spec: {{selector: {{app: {name}}}, ports: [{{port: 80}}]}}
"
    )
}

/// Checks a large response through the Service name, and a fragmented ping.
fn reaches(rig: &mut Rig, from: u16, to: u16) -> anyhow::Result<()> {
    let (from, to) = (machine_name(from), machine_name(to));
    let address = rig.kubectl.run(&["get", "pod", &to, "-o", "jsonpath={.status.podIP}"])?;
    let script = format!(
        "ping -c 1 -W 20 -s 4000 {address} >&2 && timeout 60 wget -qO- http://{to}/large | wc -c"
    );
    let said = rig.shell("default", &from, &script);
    let said = said.with_context(|| format!("from {from} to {to}"))?;
    ensure!(said.trim() == ANSWER_BYTES.to_string(), "{from} has {said} bytes of {to}");
    Ok(())
}

fn all_reach_each_other(rig: &mut Rig) -> anyhow::Result<()> {
    for from in ALL {
        ALL.into_iter().filter(|to| *to != from).try_for_each(|to| reaches(rig, from, to))?;
    }
    Ok(())
}

fn a_narrow_link_is_found(rig: &mut Rig) -> anyhow::Result<()> {
    let path = Path { from: LinkEnd::Machine(NARROW), to: None, one_way: false };
    rig.cluster.change_links(&LinkFault::Mtu(path, 1400))?;
    let begun = Instant::now();
    // Use the API server of a machine with a healthy link.
    let kubectl = rig.kubectl_of(0)?;
    rig.until("the link to be named", |_| {
        let sizes = kubectl.run(&["get", "machines", "-o", "jsonpath={..spec.pathMTU}"])?;
        Ok((!sizes.trim().is_empty()).then_some(()))
    })?;
    print_time(rig, "named", begun);
    for name in ALL.map(machine_name) {
        rig.until("smaller packets", |_| {
            let mtu = kubectl.run(&["exec", &name, "--", "cat", "/sys/class/net/eth0/mtu"])?;
            Ok((mtu.trim() == "1340").then_some(()))
        })?;
    }
    print_time(rig, "all pods send packets that fit", begun);
    Ok(())
}

fn the_hidden_one_is_reached_after_a_silence(rig: &mut Rig) -> anyhow::Result<()> {
    rig.throughout(SILENCE, |rig| {
        let ready = rig.ready_nodes()?;
        ensure!(ready.len() == ALL.len(), "only {ready:?} are Ready");
        Ok(())
    })?;
    [0, 1, NARROW].into_iter().try_for_each(|from| reaches(rig, from, HIDDEN))
}
