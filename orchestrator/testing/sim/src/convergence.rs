//! Convergence checks: observed state must match desired state after faults and user actions stop.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::ObjectKey;
use serde_json::Value;

use crate::agent::host::Host;
use crate::invariants::{
    Invariants, controller, is_deleting, is_over, load_balancer, number, text,
};

/// Describes the first state that has not converged.
pub(crate) fn unrest(rules: &Invariants, hosts: &BTreeMap<u16, Host>) -> Option<String> {
    deletions(rules)
        .or_else(|| orphans(rules))
        .or_else(|| rollouts(rules))
        .or_else(|| replica_sets(rules))
        .or_else(|| daemon_sets(rules))
        .or_else(|| jobs(rules))
        .or_else(|| pods(rules, hosts))
        .or_else(|| sandboxes(rules, hosts))
        .or_else(|| records(rules, hosts))
        .or_else(|| endpoints(rules))
        .or_else(|| crate::csi_drivers::unrest(rules))
        .or_else(|| crate::agent::disks::unrest(rules, hosts))
        .or_else(|| load_balancer::unrest(rules))
}

fn name(key: &ObjectKey) -> String {
    format!("{} {}/{}", key.resource, key.namespace, key.name)
}

fn deletions(rules: &Invariants) -> Option<String> {
    let (key, object) = rules.objects().iter().find(|(_, object)| is_deleting(object))?;
    Some(format!("{} is still being deleted: {}", name(key), object["metadata"]))
}

fn orphans(rules: &Invariants) -> Option<String> {
    let uids: BTreeSet<&str> =
        rules.objects().values().map(|object| text(object, "/metadata/uid")).collect();
    let (key, _) = rules.objects().iter().find(|(_, object)| {
        let owners = object.pointer("/metadata/ownerReferences").and_then(Value::as_array);
        owners.is_some_and(|owners| {
            !owners.is_empty() && owners.iter().all(|owner| !uids.contains(text(owner, "/uid")))
        })
    })?;
    Some(format!("{} has no owner any more and is still there", name(key)))
}

fn rollouts(rules: &Invariants) -> Option<String> {
    rules.of("deployments").chain(rules.of("statefulsets")).find_map(|(key, workload)| {
        let wanted = number(workload, "/spec/replicas");
        let at = |field: &str| number(workload, field).or(Some(0));
        let settled = number(workload, "/status/observedGeneration")
            == number(workload, "/metadata/generation")
            && at("/status/replicas") == wanted
            && at("/status/updatedReplicas") == wanted
            && at("/status/availableReplicas") == wanted;
        (!settled).then(|| {
            format!("{} wants {wanted:?} replicas and is at {}", name(key), workload["status"])
        })
    })
}

fn replica_sets(rules: &Invariants) -> Option<String> {
    let mut pods: BTreeMap<&str, i64> = BTreeMap::new();
    for (_, pod) in rules.of("pods").filter(|(_, pod)| !is_over(pod)) {
        *pods.entry(controller(pod).unwrap_or_default()).or_default() += 1;
    }
    rules.of("replicasets").find_map(|(key, set)| {
        let wanted = number(set, "/spec/replicas").unwrap_or(1);
        let there = pods.get(text(set, "/metadata/uid")).copied().unwrap_or(0);
        (wanted != there).then(|| format!("{} wants {wanted} pods and has {there}", name(key)))
    })
}

/// Checks that exactly the selected nodes run one current DaemonSet pod.
fn daemon_sets(rules: &Invariants) -> Option<String> {
    rules.of("daemonsets").find_map(|(key, set)| {
        let template = &set["spec"]["template"];
        let chosen = &template["spec"]["nodeSelector"]["chosen"];
        let nodes = rules
            .of("nodes")
            .filter(|(_, it)| chosen.is_null() || it["metadata"]["labels"]["chosen"] == *chosen);
        let version = |it| text(it, "/metadata/annotations/v");
        let wanted: Vec<_> = nodes.map(|(node, _)| (&*node.name, version(template))).collect();
        let pods =
            rules.of("pods").filter(|(_, pod)| controller(pod) == Some(text(set, "/metadata/uid")));
        let mut there: Vec<_> =
            pods.map(|(_, pod)| (text(pod, "/spec/nodeName"), version(pod))).collect();
        there.sort_unstable();
        (wanted != there).then(|| format!("{} should have {wanted:?} and has {there:?}", name(key)))
    })
}

fn jobs(rules: &Invariants) -> Option<String> {
    let rests = |job| ["Complete", "Failed", "Suspended"].into_iter().any(|kind| holds(job, kind));
    let (key, job) = rules.of("jobs").find(|(_, job)| !rests(job))?;
    Some(format!("{} has not ended: {}", name(key), job["status"]))
}

fn pods(rules: &Invariants, hosts: &BTreeMap<u16, Host>) -> Option<String> {
    let running: BTreeSet<String> =
        hosts.values().flat_map(Host::running_instances).map(|(uid, _)| uid).collect();
    rules.of("pods").find_map(|(key, pod)| {
        if is_over(pod) {
            return None;
        }
        let runs = running.contains(text(pod, "/metadata/uid"));
        let ready = text(pod, "/status/phase") == "Running" && runs;
        (!ready).then(|| {
            format!(
                "{} should run: {} on {}",
                name(key),
                pod["status"],
                text(pod, "/spec/nodeName")
            )
        })
    })
}

fn sandboxes(rules: &Invariants, hosts: &BTreeMap<u16, Host>) -> Option<String> {
    let wanted: BTreeMap<&str, &Value> =
        rules.of("pods").map(|(_, pod)| (text(pod, "/metadata/uid"), pod)).collect();
    for (number, host) in hosts {
        for uid in host.sandboxes() {
            match wanted.get(&*uid) {
                None => {
                    return Some(format!(
                        "node {number} has a sandbox of pod {uid}, which is not there"
                    ));
                }
                Some(pod) if is_over(pod) => {
                    return Some(format!(
                        "node {number} has a sandbox of pod {uid}, which is over"
                    ));
                }
                Some(_) => {}
            }
        }
    }
    None
}

/// Checks that nodes keep no records of deleted pods, including those deleted while they were off.
fn records(rules: &Invariants, hosts: &BTreeMap<u16, Host>) -> Option<String> {
    let there: BTreeSet<&str> =
        rules.of("pods").map(|(_, pod)| text(pod, "/metadata/uid")).collect();
    hosts.iter().find_map(|(number, host)| {
        let left = host.records().into_iter().find(|uid| !there.contains(uid.as_str()))?;
        Some(format!("node {number} has the record of pod {left}, which is not there"))
    })
}

/// Checks that each Service with a selector has exactly the ready addresses of the pods that it selects.
fn endpoints(rules: &Invariants) -> Option<String> {
    rules.of("services").find_map(|(key, service)| {
        let selector = service.pointer("/spec/selector").and_then(Value::as_object)?;
        let wanted: BTreeSet<&str> = rules
            .of("pods")
            .filter(|(pod, _)| pod.namespace == key.namespace)
            .filter(|(_, pod)| !is_over(pod) && holds(pod, "Ready"))
            .filter(|(_, pod)| {
                selector
                    .iter()
                    .all(|(label, value)| pod["metadata"]["labels"].get(label) == Some(value))
            })
            .map(|(_, pod)| text(pod, "/status/podIP"))
            .collect();
        let there: BTreeSet<&str> = rules
            .of("endpointslices")
            .filter(|(slice, _)| slice.namespace == key.namespace)
            .filter(|(_, slice)| {
                slice["metadata"]["labels"]["kubernetes.io/service-name"] == *key.name
            })
            .flat_map(|(_, slice)| slice["endpoints"].as_array().into_iter().flatten())
            .filter(|endpoint| endpoint["conditions"]["ready"] == true)
            .filter_map(|endpoint| endpoint["addresses"][0].as_str())
            .collect();
        (wanted != there)
            .then(|| format!("{} should lead to {wanted:?} and leads to {there:?}", name(key)))
    })
}

fn holds(object: &Value, kind: &str) -> bool {
    let conditions = object.pointer("/status/conditions").and_then(Value::as_array);
    conditions
        .into_iter()
        .flatten()
        .any(|condition| condition["type"] == kind && condition["status"] == "True")
}
