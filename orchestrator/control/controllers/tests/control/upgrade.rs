//! ClusterUpgrade tests through the API: desired versions, cordons and evictions.

use std::time::Duration;

use podium_types::kind::resources;
use podium_types::{ObjectKey, OsOrder, from_value};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects::{self, node_key};
use crate::{assert_at_rest, cluster};

const MACHINES: [&str; 3] = ["n1", "n2", "n3"];

fn digest(version: &str) -> String {
    format!("sha256:{:0>64}", version.replace('.', ""))
}

pub(super) fn slot(version: &str) -> Value {
    json!({"version": version, "digest": digest(version), "blessed": true})
}

fn machine_key(name: &str) -> ObjectKey {
    ObjectKey::new(resources::MACHINES, "", name)
}

pub(super) fn upgrade_key() -> ObjectKey {
    ObjectKey::new(resources::CLUSTER_UPGRADES, "", "cluster")
}

pub(super) fn set_os(cluster: &mut Cluster, name: &str, os: &Value) {
    let patch = json!({"status": {"voter": true, "os": os}});
    cluster.patch(&machine_key(name), Some("status"), patch);
}

/// Creates three control-plane machines that run version 0.1.0.
fn machines() -> Cluster {
    first_machines(3)
}

/// Like [`machines`], with only the first `count`.
pub(super) fn first_machines(count: usize) -> Cluster {
    let mut cluster = cluster(count);
    for name in &MACHINES[..count] {
        cluster.put(json!({
            "apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": name},
        }));
        set_os(&mut cluster, name, &json!({"running": slot("0.1.0")}));
    }
    cluster.settle();
    cluster
}

pub(super) fn request_upgrade(cluster: &mut Cluster, version: &str) {
    cluster.put(json!({
        "apiVersion": "podium.dev/v1", "kind": "ClusterUpgrade", "metadata": {"name": "cluster"},
        "spec": {"version": version, "image": {"digest": digest(version)}},
    }));
}

/// Simulates one upgrade step on a machine. Returns whether the machine had a step to take.
pub(super) fn step_machine(cluster: &mut Cluster, name: &str, fails: bool) -> bool {
    let machine = cluster.api.get(&machine_key(name)).expect("a machine");
    let order = &machine["spec"]["os"];
    if order.is_null() {
        return false;
    }
    let order: OsOrder = from_value(order).expect("an order");
    let (known, wanted) = (&machine["status"]["os"], slot(&order.version));
    let (phase, running, other) = match (known["running"] == wanted, order.boot, fails) {
        (true, ..) => ("Running", &known["running"], &known["other"]),
        (false, true, false) => ("Running", &wanted, &known["running"]),
        (false, true, true) => ("FellBack", &known["running"], &wanted),
        (false, false, _) => ("Staged", &known["running"], &wanted),
    };
    if known["phase"] == phase && known["generation"] == order.generation {
        return false;
    }
    let generation = order.generation;
    let os = json!({"running": running, "other": other, "phase": phase, "generation": generation});
    cluster.patch(&machine_key(name), Some("status"), json!({"status": {"os": os}}));
    true
}

/// Runs the controllers and machines until idle.
fn finish(cluster: &mut Cluster, fails: &str) {
    for _ in 0..100 {
        cluster.settle();
        let works = MACHINES.map(|name| step_machine(cluster, name, name == fails));
        if works == [false; 3] {
            return;
        }
    }
    panic!("it does not end: {:?}", cluster.api.get(&upgrade_key()));
}

/// Returns each machine's running version, and asserts that no node is cordoned.
fn versions(cluster: &Cluster) -> [String; 3] {
    MACHINES.map(|name| {
        let node = cluster.api.get(&node_key(name)).expect("a node");
        assert!(node["spec"].get("unschedulable").is_none(), "{}", node["spec"]);
        let annotation = node["metadata"]["annotations"].get("podium.dev/cordoned-by");
        assert_eq!(annotation, None, "{name}");
        let machine = cluster.api.get(&machine_key(name)).expect("a machine");
        machine["status"]["os"]["running"]["version"].as_str().unwrap_or_default().to_owned()
    })
}

fn pods(cluster: &Cluster) -> Vec<String> {
    let pods = cluster.api.list(&resources::PODS).into_iter();
    pods.map(|(_, pod)| pod["metadata"]["uid"].to_string()).collect()
}

#[test]
fn accepted_losses_reach_the_machines_and_end_with_their_request() {
    let mut cluster = machines();
    request_upgrade(&mut cluster, "0.2.0");
    for (version, losses) in [("0.2.0", json!(["module/tcp_bbr"])), ("0.3.0", Value::Null)] {
        let image = json!({"digest": digest(version)});
        let spec = json!({"version": version, "image": image, "acceptedLosses": losses});
        cluster.patch(&upgrade_key(), None, json!({"spec": spec}));
        finish(&mut cluster, "");
        for name in MACHINES {
            let machine = cluster.api.get(&machine_key(name)).expect("a machine");
            let order = &machine["spec"]["os"];
            assert_eq!((&order["version"], &order["acceptedLosses"]), (&json!(version), &losses));
        }
    }
}

#[test]
fn upgrade_drains_within_pdbs_and_uncordons() {
    let mut cluster = machines();
    cluster.put(objects::deployment("web", 6, "image:1"));
    cluster.put(json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {"maxUnavailable": 1, "selector": {"matchLabels": {"app": "web"}}},
    }));
    cluster.settle();
    let before = pods(&cluster);
    request_upgrade(&mut cluster, "0.2.0");
    finish(&mut cluster, "");
    assert_eq!(versions(&cluster), ["0.2.0"; 3]);
    let after = pods(&cluster);
    assert_eq!(after.len(), 6);
    assert!(after.iter().all(|uid| !before.contains(uid)), "each machine was drained");
    let events = cluster.api.list(&resources::EVENTS);
    assert!(events.iter().any(|(_, event)| event["reason"] == "Upgraded"));
    assert_at_rest(&cluster);
}

#[test]
fn failed_upgrade_rolls_back_and_reports_reason() {
    let mut cluster = machines();
    request_upgrade(&mut cluster, "0.2.0");
    finish(&mut cluster, "n2");
    assert_eq!(versions(&cluster), ["0.1.0"; 3]);
    let status = cluster.api.get(&upgrade_key()).expect("an upgrade")["status"].clone();
    assert_eq!(status["failed"]["machine"], "n2");
    assert_eq!(status["before"]["version"], "0.1.0");
    assert_at_rest(&cluster);
}

#[test]
fn deleting_upgrade_uncordons_nodes() {
    let mut cluster = machines();
    let cordon = json!({
        "metadata": {"annotations": {"podium.dev/cordoned-by": "upgrade"}},
        "spec": {"unschedulable": true},
    });
    cluster.patch(&node_key("n1"), None, cordon);
    cluster.settle();
    assert_eq!(versions(&cluster), ["0.1.0"; 3]);
}

#[test]
fn unmanaged_pods_stay_on_rebooting_machine() {
    let mut cluster = machines();
    cluster.lead("n1");
    let mut lone = objects::pod("lone", "lone", 100);
    lone["spec"]["nodeName"] = json!("n2");
    cluster.put(lone);
    cluster.settle_for(Duration::from_secs(10));
    let before = pods(&cluster);
    let order = json!({"version": "0.2.0", "image": {"digest": digest("0.2.0")}, "boot": true});
    cluster.patch(&machine_key("n2"), None, json!({"spec": {"os": order}}));
    let cordon = json!({
        "metadata": {"annotations": {"podium.dev/cordoned-by": "upgrade"}},
        "spec": {"unschedulable": true},
    });
    cluster.patch(&node_key("n2"), None, cordon);
    cluster.silence("n2", true);
    cluster.settle_for(Duration::from_secs(20));
    let node = cluster.api.get(&node_key("n2")).expect("a node");
    assert!(node["spec"]["taints"].to_string().contains("NoExecute"), "{}", node["spec"]);
    cluster.silence("n2", false);
    assert!(step_machine(&mut cluster, "n2", false));
    cluster.settle_for(Duration::from_secs(20));
    assert_eq!(versions(&cluster), ["0.1.0", "0.2.0", "0.1.0"]);
    assert_eq!(pods(&cluster), before);
}
