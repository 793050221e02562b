//! Failed upgrade suite: a broken version, leader power loss at each step, and a skipped version. `make suite ONLY=failed-upgrades` runs the
//! cases in turn. The simulator tests the same decisions with thousands of seeds.

use std::time::Duration;

use anyhow::ensure;
use podium_image::derive::Change;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, blank, image};
use podium_qemu_tests::versions::NextVersion;

use crate::suites::parameters;

/// The cases, each with its number of machines.
const CASES: [(u16, Scenario); 3] = [
    (5, ("a bad version reaches one machine of five", a_bad_version_reaches_one_machine)),
    (3, ("an upgrade whose leader dies at each step completes", the_leader_dies_at_each_step)),
    (1, ("who leaves a version out keeps its data", a_version_is_left_out)),
];

/// Timeout on real hardware.
const LIMIT: Duration = Duration::from_secs(300);

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Pods that terminate slowly, so that a fault can be injected during the drain.
const SLOW_TO_LEAVE: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: slow}
spec:
  replicas: 3
  selector: {matchLabels: {app: slow}}
  template:
    metadata: {labels: {app: slow}}
    spec:
      terminationGracePeriodSeconds: 5
      containers:
      - {name: shell, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '1000000']}
";

#[test]
fn cluster_survives_failed_upgrades() -> anyhow::Result<()> {
    let first = parameters::first_case()?;
    let cases = parameters::cases(CASES.len())?;
    for (machines, scenario) in CASES.into_iter().cycle().skip(first).take(cases) {
        let options = blank(&format!("setbacks-{machines}"))?;
        let mut rig = Rig::boot(&ClusterOptions { machines, firmware: Firmware::Uefi, ..options })?;
        rig.wait_blessed(&first_version()?)?;
        rig.run(&[scenario])?;
    }
    Ok(())
}

fn a_bad_version_reaches_one_machine(rig: &mut Rig) -> anyhow::Result<()> {
    let panics = Change { command_line: "rdinit=/none panic=1".to_owned(), ..Change::default() };
    offer(rig, panics)?;
    let status = rig.follow_upgrade(rig.cluster.scale_timeout(LIMIT), |_, _| Ok(()))?;
    println!("{}", status["failed"]);
    let mut rebooted = Vec::new();
    for machine in rig.cluster.on() {
        if !rig.cluster.machine(machine).resets()?.is_empty() {
            rebooted.push(machine_name(machine));
        }
    }
    let named = status["failed"]["machine"].as_str().unwrap_or_default();
    ensure!(rebooted == [named], "{rebooted:?} have rebooted: {status}");
    all_serve(rig, &first_version()?)
}

fn the_leader_dies_at_each_step(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(SLOW_TO_LEAVE)?;
    rig.kubectl.run(&["rollout", "status", "deployment/slow", POD_LIMIT])?;
    let next = offer(rig, Change::default())?;
    let mut unseen = vec![" gets ", "pods leave ", " boots "];
    let steps = unseen.clone();
    let status = rig.follow_upgrade(rig.cluster.scale_timeout(LIMIT), |rig, step| {
        // Waiting for the powered-off machine does not count as a step.
        if !steps.iter().any(|words| step.contains(words)) {
            return Ok(());
        }
        unseen.retain(|words| !step.contains(words));
        let leader = rig.leader()?;
        println!("{} leads, and loses its power", machine_name(leader));
        rig.cluster.inject(&Fault::PowerOff(leader))?;
        rig.cluster.inject(&Fault::PowerOn(leader))
    })?;
    ensure!(status["failed"].is_null(), "{status}");
    ensure!(unseen.is_empty(), "no leader has died at {unseen:?}");
    all_serve(rig, &next.version)?;
    rig.kubectl.run(&["rollout", "status", "deployment/slow", POD_LIMIT]).map(drop)
}

fn a_version_is_left_out(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: old}, data: {since: long}}")?;
    let before = rig.list(CONFIG_MAPS)?;
    let later = NextVersion::second_after(&OsImage::open(&image()?)?)?;
    later.upload(rig, 0)?;
    later.ask(rig)?;
    all_serve(rig, &later.version)?;
    let after = rig.list(CONFIG_MAPS)?;
    ensure!(before == after, "{before:?}\nbecame\n{after:?}");
    Ok(())
}

fn first_version() -> anyhow::Result<String> {
    Ok(OsImage::open(&image()?)?.version()?.to_string())
}

fn offer(rig: &mut Rig, change: Change) -> anyhow::Result<NextVersion> {
    let next = NextVersion::changed(&OsImage::open(&image()?)?, change)?;
    next.upload(rig, 0)?;
    next.ask(rig)?;
    Ok(next)
}

/// Checks that all machines run this version and are schedulable.
fn all_serve(rig: &mut Rig, version: &str) -> anyhow::Result<()> {
    rig.wait_blessed(version)?;
    rig.wait_ready()?;
    rig.until("no node to be cordoned", |rig| {
        let nodes = rig.list("/api/v1/nodes")?;
        Ok(nodes.iter().all(|node| node["spec"]["unschedulable"] != true).then_some(()))
    })
}
