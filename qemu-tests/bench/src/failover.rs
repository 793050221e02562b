//! Node failure benchmark with three voters and a worker of 256 MiB each.
//!
//! After a power cut, writers on the other machines measure the write outage, and a Deployment with a pod per machine measures rescheduling
//! time. Emulated machines use a higher `timings.factor`.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::links::{machine_name, parse_machine};
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::linearizability::longest_gap;
use podium_qemu_tests::register_clients::{Clients, LoadProfile};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig};
use serde_json::Value;

use super::Bench;
use super::single_node::LIMIT;
use super::statistics::{Table, spread};

const ROUNDS: usize = 5;
/// The number of simulator seeds.
const SEEDS: &str = "1000";
pub(crate) const VOTERS: u16 = 3;
const MACHINES: u16 = VOTERS + 1;
const MEMORY_MEBIBYTES: u32 = 256;

/// A pod on every machine, as the scheduler spreads them.
const SPREAD: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: spread}
spec:
  replicas: 4
  selector: {matchLabels: {app: spread}}
  template:
    metadata: {labels: {app: spread}}
    spec:
      terminationGracePeriodSeconds: 0
      topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: spread}}}
      containers:
      - {name: main, image: busybox, imagePullPolicy: IfNotPresent, command: [sleep, '100000']}
";
const PODS: &str = "/api/v1/namespaces/default/pods?labelSelector=app%3Dspread";

/// Timings of one node failure, in seconds.
struct FailoverTimes {
    gap: f64,
    bound: f64,
    running: f64,
}

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let mut rig = boot(bench, "bench-losses")?;
    rig.apply(SPREAD)?;
    rig.kubectl.run(&["rollout", "status", "deployment/spread", POD_LIMIT])?;
    let (mut leaders, mut others) = (Vec::new(), Vec::new());
    for round in 1..=ROUNDS {
        eprintln!("losses: round {round} of {ROUNDS}");
        let leader = rig.leader()?;
        leaders.push(lose(&mut rig, leader)?);
        let leader = machine_name(rig.leader()?);
        let voter = rig.voters()?.into_iter().find(|name| *name != leader);
        let voter = parse_machine(&voter.context("there is one voter")?)?;
        others.push(lose(&mut rig, voter)?);
    }
    rig.cluster.shut_down(LIMIT)?;
    let factor = bench.accelerator.timings_factor();
    let title = format!(
        "Power loss: seconds, min / **median** / max of {ROUNDS}; `timings.factor` {factor}"
    );
    let mut table = Table::new(
        &title,
        &[
            "failed machine",
            "longest gap between acknowledged writes",
            "replacement bound",
            "replacement Running",
        ],
    );
    for (name, losses) in [("the leader", &leaders), ("another voter", &others)] {
        let column = |value: fn(&FailoverTimes) -> f64| {
            spread(&losses.iter().map(value).collect::<Vec<_>>(), 1)
        };
        let [gap, bound, running] =
            [column(|it| it.gap), column(|it| it.bound), column(|it| it.running)];
        table.row(&[name.to_owned(), gap, bound, running]);
    }
    Ok(table.finish() + &simulated(bench)?)
}

/// Boots three voters and a worker.
pub(crate) fn boot(bench: &mut Bench, name: &str) -> anyhow::Result<Rig> {
    let options = bench.options(name, MACHINES)?;
    let expect = Some(VOTERS.into());
    Rig::boot(&ClusterOptions { memory_mebibytes: MEMORY_MEBIBYTES, expect, ..options })
}

/// Returns the simulator's report for the same failures at default timings, in virtual time.
fn simulated(bench: &Bench) -> anyhow::Result<String> {
    let mut text = "\nWith the default timings, in virtual time, three to seven voters (`podium-sim loss`):\n\n".to_owned();
    for guarantee in ["machine", "leader", "succession", "hand-over"] {
        let mut command = Command::new(bench.programs.join("podium-sim"));
        command.args(["loss", "--guarantee", guarantee, "--seeds", SEEDS]);
        text += &format!("- {}", String::from_utf8(debian::run(command)?)?);
    }
    Ok(text)
}

/// Cuts a machine's power, waits until its pod runs elsewhere, and restores the cluster.
fn lose(rig: &mut Rig, victim: u16) -> anyhow::Result<FailoverTimes> {
    let before: BTreeSet<String> = pods(rig)?.iter().filter_map(uid).collect();
    let living: Vec<u16> = (0..MACHINES).filter(|index| *index != victim).collect();
    let clients = Clients::start(
        &mut rig.cluster,
        &living,
        LoadProfile { writers: 1, readers: 0, registers: 3 },
    )?;
    clients.wait_for_writes(20, LIMIT)?;
    let started = Instant::now();
    rig.cluster.machine(victim).cut_power()?;
    let is_new = |pod: &Value| uid(pod).is_some_and(|uid| !before.contains(&uid));
    let bound = until(rig, started, |pod| is_new(pod) && pod.pointer("/spec/nodeName").is_some())?;
    let running = until(rig, started, |pod| is_new(pod) && pod["status"]["phase"] == "Running")?;
    clients.wait_for_writes(20, LIMIT)?;
    let gap = longest_gap(&clients.stop()?).as_secs_f64();
    rig.cluster.power_on()?;
    rig.wait_for_ready(&(0..MACHINES).collect::<Vec<_>>())?;
    rig.until("no taint", |rig| {
        let nodes = rig.list("/api/v1/nodes")?;
        Ok(nodes.iter().all(|node| node.pointer("/spec/taints").is_none()).then_some(()))
    })?;
    // Recreate all pods so that each machine has one again. Terminating pods would skew the spreading.
    rig.kubectl.run(&["scale", "--replicas=0", "deployment/spread"])?;
    rig.until("no pod", |rig| Ok(pods(rig)?.is_empty().then_some(())))?;
    rig.kubectl.run(&["scale", &format!("--replicas={MACHINES}"), "deployment/spread"])?;
    rig.kubectl.run(&["rollout", "status", "deployment/spread", POD_LIMIT])?;
    rig.until("a pod on every machine", |rig| {
        let nodes: BTreeSet<_> =
            pods(rig)?.iter().map(|pod| pod["spec"]["nodeName"].to_string()).collect();
        Ok((nodes.len() == usize::from(MACHINES)).then_some(()))
    })?;
    eprintln!("losses: gap {gap:.1} s, bound after {bound:.1} s, Running after {running:.1} s");
    Ok(FailoverTimes { gap, bound, running })
}

/// Returns the seconds from `started` until a pod matches the predicate.
fn until(rig: &mut Rig, started: Instant, is: impl Fn(&Value) -> bool) -> anyhow::Result<f64> {
    loop {
        // The API may be unavailable for a while.
        if pods(rig).is_ok_and(|pods| pods.iter().any(&is)) {
            return Ok(started.elapsed().as_secs_f64());
        }
        ensure!(started.elapsed() < LIMIT * 3, "the lost pod is not replaced");
        std::thread::park_timeout(Duration::from_millis(50));
    }
}

fn pods(rig: &mut Rig) -> anyhow::Result<Vec<Value>> {
    rig.list(PODS)
}

fn uid(pod: &Value) -> Option<String> {
    pod.pointer("/metadata/uid").and_then(Value::as_str).map(str::to_owned)
}
