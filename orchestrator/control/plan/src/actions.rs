//! The machine operations that a plan can simulate: drain, failure and rolling upgrade.

use std::collections::BTreeSet;

use podium_api::Status;
use podium_controllers::Cache;
use podium_controllers::cache::ZONE;
use podium_controllers::pod::Pod;
use podium_diagnostics::plan::QUORUM_LOST;
use podium_types::kind::resources::{CLUSTER_UPGRADES, MACHINES, NODES};
use podium_types::{ClusterUpgrade, Machine, ObjectKey, Step, object};
use serde_json::{Value, json};

use crate::findings::{Outage, describe};
use crate::fork::Fork;
use crate::nodes::PLANNED_VERSION;
use crate::simulation::{QUIET_PERIOD, Simulation};

const REBOOT_SECONDS: u32 = 60;

/// Resolves machine names and a zone to a non-empty list of node names.
pub(crate) fn select(
    cache: &Cache,
    machines: &[String],
    zone: Option<&str>,
) -> Result<Vec<String>, Status> {
    if let Some(unknown) = machines.iter().find(|name| cache.node(name).is_none()) {
        return Err(Status::not_found(&MACHINES, unknown));
    }
    let mut selected = BTreeSet::new();
    if let Some(zone) = zone {
        let nodes = cache
            .list(&NODES)
            .filter(|node| node.metadata.labels.get(ZONE).is_some_and(|label| label == zone));
        selected.extend(nodes.map(|node| node.key.name.clone()));
        if selected.is_empty() {
            return Err(Status::path_not_found(format!(
                "zone: no node has the label {ZONE}={zone}"
            )));
        }
    } else if machines.is_empty() {
        return Err(Status::bad_request("machines: at least one machine or a zone is required"));
    }
    selected.extend(machines.iter().cloned());
    Ok(selected.into_iter().collect())
}

/// Cordons a node and retries the eviction of its pods, as `kubectl drain --ignore-daemonsets --force` does.
pub(crate) fn drain(simulation: &mut Simulation<'_>, machine: &str) -> Result<(), Status> {
    let cache = &simulation.snapshot.cache;
    select(cache, &[machine.to_owned()], None)?;
    crate::operators::release_budgets(simulation)?;
    let node = ObjectKey::new(NODES, "", machine);
    let patch = json!({"spec": {"unschedulable": true}});
    simulation.fork.call(Step::Patch { key: node.clone(), subresource: None, patch })?;
    let pods = cache
        .pods_on(machine)
        .filter(|pod| pod.is_movable() || pod.metadata.controller().is_none());
    // Each pod that has not been evicted yet, with the error of the last attempt.
    let mut remaining: Vec<_> = pods.filter(|pod| !pod.finished()).map(|pod| (pod, None)).collect();
    if !remaining.is_empty() && !simulation.nodes.is_up(machine) {
        let message = "is unreachable, so its pods stay Terminating and the drain does not finish";
        simulation.findings.block("NodeUnreachable", describe("Node", &node), message.to_owned());
    }
    simulation.converge(&mut |fork| {
        remaining.retain_mut(|(pod, last_error)| {
            *last_error = evict(fork, pod).err();
            last_error.is_some()
        });
    })?;
    for (pod, last_error) in remaining {
        let Some(status) = last_error else { continue };
        let cause =
            status.details.causes.first().map_or(&status.message, |(_, message, _)| message);
        // The Eviction API answers 429 for an exhausted budget, and 500 for a pod with several budgets.
        let reason =
            if [429, 500].contains(&status.code) { "DisruptionBudget" } else { "Rejected" };
        simulation.findings.block(
            reason,
            describe("Pod", &pod.key),
            format!("cannot be evicted: {cause}"),
        );
    }
    Ok(())
}

/// Evicts a pod. One that is gone or has been replaced counts as evicted.
fn evict(fork: &Fork, pod: &Pod) -> Result<(), Status> {
    match fork.call(Step::Evict { pod: (*pod.key).clone(), uid: pod.metadata.uid.to_string() }) {
        Err(status) if ![404, 409].contains(&status.code) => Err(status),
        _ => Ok(()),
    }
}

/// Lets the controllers react to machines that stop sending heartbeats. Without quorum, no controller runs.
pub(crate) fn lose(simulation: &mut Simulation<'_>, lost: &[String]) -> Result<(), Status> {
    let cache = &simulation.snapshot.cache;
    simulation.findings.record_outage(
        cache,
        lost,
        &|node| simulation.nodes.is_up(node),
        Outage::Permanent,
    );
    simulation
        .changed_pods
        .extend(lost.iter().flat_map(|node| cache.pods_on(node)).map(|pod| (*pod.key).clone()));
    let quorum = simulation.quorum();
    if quorum.holds {
        return simulation.converge(&mut |_| {});
    }
    let message = format!(
        "loses quorum with {} of {} voters: the API rejects writes and no pod is rescheduled",
        quorum.available, quorum.voters
    );
    simulation.findings.block(QUORUM_LOST, "Cluster".to_owned(), message);
    Ok(())
}

/// Takes machines down for [`REBOOT_SECONDS`], and brings them back.
pub(crate) fn reboot(simulation: &mut Simulation<'_>, machines: &[String]) -> Result<(), Status> {
    let cache = &simulation.snapshot.cache;
    simulation.findings.record_outage(
        cache,
        machines,
        &|node| simulation.nodes.is_up(node),
        Outage::Reboot,
    );
    simulation
        .findings
        .unknowns
        .insert(format!("The machine is assumed to be back after {REBOOT_SECONDS} s."));
    let quorum = simulation.quorum();
    if quorum.holds {
        for _ in 0..REBOOT_SECONDS {
            simulation.step(std::time::Duration::from_secs(1), &mut |_| {})?;
        }
    } else {
        let message = format!(
            "has no quorum during the reboot, with {} of {} voters",
            quorum.available, quorum.voters
        );
        // A smaller cluster has no other way to reboot.
        if quorum.voters < 3 {
            simulation.findings.warn(QUORUM_LOST, "Cluster".to_owned(), message);
        } else {
            simulation.findings.block(QUORUM_LOST, "Cluster".to_owned(), message);
        }
    }
    simulation.lowest_quorum = Some(quorum);
    simulation.nodes.restart(&simulation.snapshot.cache, simulation.driver.cache(), machines);
    simulation.converge(&mut |_| {})
}

/// Requests an upgrade to an imaginary image, without the soak period and reboot windows of a release channel.
pub(crate) fn upgrade(
    simulation: &mut Simulation<'_>,
    max_unavailable: Option<u16>,
    stop_in_place: Option<bool>,
) -> Result<(), Status> {
    if max_unavailable == Some(0) {
        return Err(Status::bad_request("maxUnavailable: must be greater than 0"));
    }
    crate::operators::release_budgets(simulation)?;
    let key = ObjectKey::new(CLUSTER_UPGRADES, "", "cluster");
    let current = simulation.fork.get(&key);
    let limit =
        max_unavailable.map(i64::from).or(object::i64_at(&current, &["spec", "maxUnavailable"]));
    let mut spec = build_upgrade_spec(simulation.driver.cache(), limit.unwrap_or(1));
    spec["stopInPlace"] = json!(stop_in_place.unwrap_or(current["spec"]["stopInPlace"] == true));
    if current.is_null() {
        let object = json!({
            "apiVersion": "podium.dev/v1", "kind": "ClusterUpgrade", "metadata": {"name": key.name}, "spec": spec,
        });
        simulation.fork.call(Step::Create { resource: CLUSTER_UPGRADES, object })?;
    } else {
        simulation.fork.edit(&key, &|stored| {
            stored["spec"] = spec.clone();
            stored["metadata"]["generation"] =
                json!(object::generation(&current).saturating_add(1));
        })?;
    }
    // A blocked drain is retried for ever, so a long eviction delay must not extend the wait.
    simulation.converge_within(QUIET_PERIOD, &mut |_| {})?;
    let upgrade = simulation.driver.cache().get::<ClusterUpgrade>(&key);
    let status = upgrade.and_then(|upgrade| upgrade.status.clone()).unwrap_or_default();
    if status.updated < status.machines {
        let message = format!(
            "stops after {} of {} machines: {}",
            status.updated,
            status.machines,
            status.waits_for.join("; ")
        );
        simulation.findings.block("UpgradeBlocked", describe("ClusterUpgrade", &key), message);
    }
    if simulation.quorum().voters < 3 {
        let message =
            "has fewer than three voters, so the API is unavailable while a voter reboots";
        simulation.findings.warn(QUORUM_LOST, "Cluster".to_owned(), message.to_owned());
    }
    simulation
        .findings
        .unknowns
        .insert("The new image is assumed to pass its checks and to boot.".to_owned());
    Ok(())
}

/// Builds a ClusterUpgrade spec that has an imaginary image for each CPU architecture of the machines.
fn build_upgrade_spec(cache: &Cache, max_unavailable: i64) -> Value {
    let mut spec = json!({"version": PLANNED_VERSION, "maxUnavailable": max_unavailable});
    let image = |number: usize| json!({"digest": format!("sha256:{number:f>64}")});
    let architectures: BTreeSet<&str> = cache
        .all::<Machine>()
        .filter_map(|(_, machine)| machine.status.as_ref()?.architecture.as_deref())
        .collect();
    if architectures.len() <= 1 {
        spec["image"] = image(0);
    } else {
        for (number, name) in architectures.into_iter().enumerate() {
            spec["architectures"][name] = json!({"image": image(number)});
        }
    }
    spec
}
