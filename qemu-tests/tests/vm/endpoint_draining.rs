//! Endpoint draining test: no request fails while a Service's pods are replaced. Clients on every machine open a new connection per request
//! and never retry. The server stops listening on SIGTERM, so any later connection fails.
//!
//! `PODIUM_PODS=500`, as in the campaign `withdrawal`, replaces that many more pods, with leader reboots and a power cut. Its last scenario
//! disables draining, to show that the test detects lost requests.

mod requests;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::registry::content::static_bash;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, WAIT_TIMEOUT, native_options};
use serde_json::Value;

use requests::RequestStats;

const ALL: [u16; 3] = [0, 1, 2];
const PODS: &str = "PODIUM_PODS";

const USUAL: [Scenario; 3] = [
    ("a Service with a server on each machine answers everybody", everybody_is_answered),
    ("a rolling update loses no request", a_rolling_update_loses_nothing),
    ("a drain loses no request", a_drain_loses_nothing),
];

const LONG: [Scenario; 3] = [
    ("updates, drains and reboots of the leader lose no request", many_pods_are_replaced),
    ("a power cut costs requests until it is known", a_power_cut_is_known_soon),
    ("an update that asks nobody loses requests", an_update_that_asks_nobody_loses_requests),
];

/// Three replicas on three machines. Accepted connections are served after the listener closes.
const SERVERS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 20
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector: {matchLabels: {app: web}}
      containers:
      - name: web
        image: busybox
        imagePullPolicy: IfNotPresent
        command:
        - sh
        - -c
        - |
          mkdir /www; echo here >/www/index.html
          httpd -f -p 8080 -h /www & server=$!
          trap 'kill $server; sleep 2; exit 0' TERM
          while true; do wait $server; sleep 1; done
        readinessProbe: {httpGet: {port: 8080}, periodSeconds: 3, timeoutSeconds: 5}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
";

/// Patch for more replicas, because a round's cost is mostly the concurrent requests. Only a startup probe is used, or probes would
/// outnumber requests.
const MORE: &str = "
spec:
  replicas: 24
  strategy: {rollingUpdate: {maxSurge: 24}}
  template:
    spec:
      containers:
      - name: web
        readinessProbe: null
        startupProbe: {httpGet: {port: 8080}, periodSeconds: 3, timeoutSeconds: 5, failureThreshold: 40}
";

/// With a zero grace period, pods are killed before nodes stop routing to them.
const NO_TIME: &str = r#"{"spec": {"template": {"spec": {"terminationGracePeriodSeconds": 0}}}}"#;

/// Time allowed for emulated machines to detect a failure and stop routing to it.
const KNOWN_MAX: Duration = Duration::from_secs(60);

/// Runs an action under load from these machines' clients, and returns the request counts.
fn under_requests(
    rig: &mut Rig,
    machines: &[u16],
    work: impl FnOnce(&mut Rig) -> anyhow::Result<()>,
) -> anyhow::Result<RequestStats> {
    let before = requests::after(rig, machines, 2)?;
    work(rig)?;
    // In-flight requests have finished once two more have started.
    let after = requests::after(rig, machines, 2)?;
    let told =
        RequestStats { sent: after.sent - before.sent, failed: after.failed - before.failed };
    println!("{} of {} requests failed", told.failed, told.sent);
    Ok(told)
}

fn loses_nothing(
    rig: &mut Rig,
    machines: &[u16],
    work: impl FnOnce(&mut Rig) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let told = under_requests(rig, machines, work)?;
    ensure!(told.failed == 0, "{told:?}\n{}", requests::errors(rig, machines));
    Ok(())
}

fn everybody_is_answered(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(SERVERS)?;
    settle(rig)?;
    ALL.into_iter().try_for_each(|machine| requests::place(rig, machine))?;
    loses_nothing(rig, &ALL, |_| Ok(()))
}

fn a_rolling_update_loses_nothing(rig: &mut Rig) -> anyhow::Result<()> {
    loses_nothing(rig, &ALL, update)
}

fn a_drain_loses_nothing(rig: &mut Rig) -> anyhow::Result<()> {
    let pod = pods(rig)?.pop_first().context("a pod of the Deployment")?;
    let machine = rig.machine_of(&pod)?;
    loses_nothing(rig, &ALL, |rig| drain(rig, machine))?;
    rig.kubectl.run(&["uncordon", &machine_name(machine)]).map(drop)
}

fn update(rig: &mut Rig) -> anyhow::Result<()> {
    rig.kubectl.run(&["rollout", "restart", "deployment/web"])?;
    settle(rig)
}

fn drain(rig: &mut Rig, machine: u16) -> anyhow::Result<()> {
    let node = machine_name(machine);
    rig.kubectl.run(&["drain", &node, "--pod-selector=app=web", "--timeout=300s"])?;
    settle(rig)
}

/// Waits for the rollout, and for the old pods that are still terminating afterwards.
fn settle(rig: &mut Rig) -> anyhow::Result<()> {
    rig.kubectl.run(&["rollout", "status", "deployment/web", POD_LIMIT])?;
    let replicas = ["get", "deployment", "web", "-o", "jsonpath={.spec.replicas}"];
    let replicas: usize = rig.kubectl.run(&replicas)?.trim().parse()?;
    rig.until("the old pods to be gone", |rig| Ok((pods(rig)?.len() == replicas).then_some(())))
}

/// The names of the Deployment's pods.
fn pods(rig: &Rig) -> anyhow::Result<BTreeSet<String>> {
    let path = "jsonpath={.items[*].metadata.name}";
    let names = rig.kubectl.run(&["get", "pods", "-l", "app=web", "-o", path])?;
    Ok(names.split_whitespace().map(str::to_owned).collect())
}

fn many_pods_are_replaced(rig: &mut Rig) -> anyhow::Result<()> {
    let wanted: usize = std::env::var(PODS)?.parse().context(PODS)?;
    rig.kubectl.run(&["patch", "deployment", "web", "--patch", MORE])?;
    settle(rig)?;
    let mut seen = pods(rig)?;
    let replicas = seen.len();
    for turn in 1.. {
        match turn % 10 {
            3 | 7 => a_drain_loses_nothing(rig)?,
            0 => a_reboot_of_the_leader_loses_nothing(rig)?,
            _ => loses_nothing(rig, &ALL, update)?,
        }
        seen.extend(pods(rig)?);
        if seen.len() >= replicas + wanted {
            break;
        }
    }
    println!("{} pods were replaced", seen.len() - replicas);
    Ok(())
}

/// Drains and reboots the leader as an upgrade would, and replaces pods while it is down.
fn a_reboot_of_the_leader_loses_nothing(rig: &mut Rig) -> anyhow::Result<()> {
    let leader = rig.leader()?;
    loses_nothing(rig, &others(leader), |rig| {
        drain(rig, leader)?;
        let obeys = rig.cluster.machine(leader).shut_down(WAIT_TIMEOUT)?;
        ensure!(obeys, "{} does not obey its power button", machine_name(leader));
        rig.until("another leader", |rig| Ok((rig.leader()? != leader).then_some(())))?;
        update(rig)?;
        rig.cluster.inject(&Fault::PowerOn(leader))?;
        rig.wait_for_answers(&ALL)
    })?;
    rig.kubectl.run(&["uncordon", &machine_name(leader)])?;
    requests::place(rig, leader)
}

fn others(machine: u16) -> Vec<u16> {
    ALL.into_iter().filter(|other| *other != machine).collect()
}

/// Connections to a failed machine are lost until the failure is detected, and none afterwards.
fn a_power_cut_is_known_soon(rig: &mut Rig) -> anyhow::Result<()> {
    // A machine that was rebooted last may have none of the pods yet.
    update(rig)?;
    let leader = rig.leader()?;
    let victim = *others(leader).first().context("another machine")?;
    ensure!(offers(rig, victim)?, "{} has no server", machine_name(victim));
    let clients = others(victim);
    let mut known = Duration::ZERO;
    let told = under_requests(rig, &clients, |rig| {
        let cut = Instant::now();
        rig.cluster.inject(&Fault::PowerOff(victim))?;
        rig.until("the loss to be known", |rig| Ok((!offers(rig, victim)?).then_some(())))?;
        known = cut.elapsed();
        Ok(())
    })?;
    let config = std::fs::read_to_string(rig.cluster.layout().machine_config())?;
    println!(
        "{} lost its power: known after {:.1}s (timings.factor {}), until then {} of {} requests failed",
        machine_name(victim),
        known.as_secs_f64(),
        podium_init::config::decode(&config)?.timings.factor,
        told.failed,
        told.sent
    );
    ensure!(known <= KNOWN_MAX, "that is more than {KNOWN_MAX:?}");
    loses_nothing(rig, &clients, |rig| {
        rig.kubectl.run(&["rollout", "status", "deployment/web", POD_LIMIT])?;
        requests::after(rig, &clients, 100).map(drop)
    })?;
    rig.cluster.inject(&Fault::PowerOn(victim))?;
    rig.wait_for_answers(&ALL)?;
    // Recreate all clients to reset their counters.
    ALL.into_iter().try_for_each(|machine| requests::place(rig, machine))
}

/// Returns whether a machine has ready endpoints.
fn offers(rig: &mut Rig, machine: u16) -> anyhow::Result<bool> {
    let node = machine_name(machine);
    let slices = rig.list("/apis/discovery.k8s.io/v1/namespaces/default/endpointslices")?;
    let mut endpoints = slices.iter().filter_map(|slice| slice["endpoints"].as_array()).flatten();
    let is_offered = |it: &Value| it["nodeName"] == *node && it["conditions"]["ready"] == true;
    Ok(endpoints.any(is_offered))
}

/// A refused connection shows that new traffic reached a terminated pod.
fn an_update_that_asks_nobody_loses_requests(rig: &mut Rig) -> anyhow::Result<()> {
    rig.kubectl.run(&["patch", "deployment", "web", "--type=merge", "--patch", NO_TIME])?;
    settle(rig)?;
    let told = under_requests(rig, &ALL, |rig| {
        rig.until("a connection to be refused", |rig| {
            update(rig)?;
            Ok(requests::errors(rig, &ALL).contains("connect: ").then_some(()))
        })
    })?;
    ensure!(told.failed > 0, "{told:?}");
    Ok(())
}

mod native {
    use super::*;

    #[test]
    fn rolling_update_and_drain_lose_no_requests() -> anyhow::Result<()> {
        let options = native_options("native-endpoint-draining", 3)?;
        let mut rig = Rig::boot(&options)?;
        rig.cluster
            .registry()
            .context("no registry")?
            .push(&static_bash(&options.layout.cache())?)?;
        rig.run(&USUAL)?;
        if std::env::var_os(PODS).is_some() {
            rig.run(&LONG)?;
        }
        Ok(())
    }
}
