//! Pod isolation suite: pods that send random traffic or exhaust resources must not disrupt other workloads.
//!
//! `make suite ONLY=isolation` runs it. Each limit also has its own lower-level test.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_local_cluster::links::machine_name;
use podium_local_cluster::registry::content::static_bash;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, snapshot_options};

mod pods;

use pods::{ATTACKERS, BABBLE, BABBLER, bystander};

const MACHINES: [u16; 3] = [0, 1, 2];
/// What BusyBox's shell prints when `fork` returns `EAGAIN`.
const PID_LIMIT_ERROR: &str = "can't fork: Resource temporarily unavailable";

/// Identities that must not change: each machine's `node` process and each bystander container.
type ProcessBaseline = BTreeMap<String, String>;

fn lives(rig: &Rig) -> anyhow::Result<ProcessBaseline> {
    let mut lives = ProcessBaseline::new();
    for name in MACHINES.map(machine_name) {
        let pod = format!("bystander-{name}");
        let node = rig.kubectl.run(&[
            "exec",
            &pod,
            "--",
            "sh",
            "-c",
            podium_qemu_tests::scenario::FIND_NODE,
        ])?;
        lives.insert(format!("node on {name}"), node);
        let container = "jsonpath={.status.containerStatuses[0].containerID}";
        lives.insert(pod.clone(), rig.kubectl.run(&["get", "pod", &pod, "-o", container])?);
    }
    Ok(lives)
}

fn bystanders_come_to_run(rig: &mut Rig) -> anyhow::Result<()> {
    for name in MACHINES.map(machine_name) {
        rig.apply(&bystander(&name))?;
    }
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pods", "--all", POD_LIMIT]).map(drop)
}

fn pods_that_take_all_they_can_harm_nobody(rig: &mut Rig) -> anyhow::Result<()> {
    let before = lives(rig)?;
    rig.apply(ATTACKERS)?;
    // Each pod logs when it reaches its limit, or is killed.
    for pod in ["forks", "memory", "disk", "hosts"] {
        rig.until(&format!("{pod} to be at its end"), |rig| {
            let phase = rig.kubectl.run(&["get", "pod", pod, "-o", "jsonpath={.status.phase}"])?;
            let log = rig.kubectl.run(&["logs", pod, "--tail=1"]).unwrap_or_default();
            Ok((phase == "Failed" || log.contains("the worst is done")).then_some(()))
        })?;
    }
    let fork_log = rig.kubectl.run(&["logs", "forks"])?;
    ensure!(fork_log.contains(PID_LIMIT_ERROR), "forks did not reach the PID limit: {fork_log}");
    rig.wait_for_ready(&MACHINES)?;
    let after = lives(rig)?;
    ensure!(before == after, "{before:?}\nbecame\n{after:?}");
    // A machine that is out of PIDs must still start and stop pods.
    rig.kubectl.run(&["delete", "pod", "-l", "side=attacker", POD_LIMIT])?;
    rig.apply(&bystander(&machine_name(0)).replace("bystander-", "after-"))?;
    let after = format!("pod/after-{}", machine_name(0));
    rig.kubectl.run(&["wait", "--for=condition=Ready", &after, POD_LIMIT]).map(drop)
}

/// The ports that the host cannot reach. `vm::multi_node` tests the other ports with unauthenticated clients.
fn random_datagrams_and_names_harm_nobody(rig: &mut Rig) -> anyhow::Result<()> {
    let bash = static_bash(&rig.cluster.layout().cache())?;
    rig.cluster.registry().context("no registry")?.push(&bash)?;
    rig.apply(BABBLER)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/babbler", POD_LIMIT])?;
    let babbler = rig.stays_available_under(|rig, until| {
        let seconds = until.saturating_duration_since(Instant::now()).as_secs().to_string();
        let (kubectl, victim) = (rig.kubectl.clone(), rig.cluster.address(0).to_string());
        Ok(std::thread::spawn(move || {
            kubectl.run(&["exec", "babbler", "--", "bash", "-c", BABBLE, &victim, &seconds])
        }))
    })?;
    let rounds: u32 = babbler.join().ok().context("the sender thread panicked")??.trim().parse()?;
    println!("each port was sent random bytes {rounds} times");
    ensure!(rounds > 0, "nothing was sent");
    let name = "kubernetes.default.svc.cluster.local";
    let asks = format!("bystander-{}", machine_name(1));
    rig.kubectl.run(&["exec", &asks, "--", "nslookup", "-type=a", name]).map(drop)
}

#[test]
fn hostile_pods_do_not_harm_other_workloads() -> anyhow::Result<()> {
    let scenarios: [Scenario; 3] = [
        ("bystanders come to run", bystanders_come_to_run),
        ("random datagrams and names harm nobody", random_datagrams_and_names_harm_nobody),
        ("pods that take all they can harm nobody", pods_that_take_all_they_can_harm_nobody),
    ];
    Rig::thaw(&snapshot_options("attack")?, 3)?.run(&scenarios)
}
