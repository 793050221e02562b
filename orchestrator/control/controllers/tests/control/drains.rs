//! Drains that a PodDisruptionBudget blocks, in upgrades and in reboots.

use std::time::Duration;

use podium_types::ObjectKey;
use podium_types::kind::resources::{MACHINE_OPERATIONS, MACHINES, POD_DISRUPTION_BUDGETS, PODS};
use podium_types::kinds::podium::machine_operation::{Disruption, DisruptionStep};
use serde_json::{Value, json};

use super::upgrade::{first_machines, request_upgrade, step_machine, upgrade_key};
use crate::support::cluster::Cluster;
use crate::support::objects::{self, node_key};

#[derive(Debug, Clone, Copy)]
enum Work {
    Upgrade,
    Reboot,
}

/// Creates pods that fit only n1, and a budget for them.
fn cluster_with_pinned_pods(machines: usize, replicas: i32, min_available: i32) -> Cluster {
    let mut cluster = first_machines(machines);
    cluster.patch(&node_key("n1"), None, json!({"metadata": {"labels": {"disk": "db"}}}));
    for (name, replicas) in [("db", replicas), ("web", 1)] {
        let mut deployment = objects::deployment(name, replicas, "image:1");
        deployment["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "db"});
        cluster.put(deployment);
    }
    cluster.put(json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
        "metadata": {"name": "db", "namespace": "default"},
        "spec": {"minAvailable": min_available, "selector": {"matchLabels": {"app": "db"}}},
    }));
    cluster.settle();
    cluster
}

/// Starts the work on n1, and returns the key of its object.
fn start(cluster: &mut Cluster, work: Work, stop_in_place: bool) -> ObjectKey {
    let key = match work {
        Work::Upgrade => {
            request_upgrade(cluster, "0.2.0");
            cluster.patch(&upgrade_key(), None, json!({"spec": {"stopInPlace": stop_in_place}}));
            cluster.settle();
            step_machine(cluster, "n1", false);
            upgrade_key()
        }
        Work::Reboot => {
            cluster.put(json!({
                "apiVersion": "podium.dev/v1", "kind": "MachineOperation", "metadata": {"name": "reboot"},
                "spec": {"action": "Reboot", "machines": ["n1"], "stopInPlace": stop_in_place},
            }));
            ObjectKey::new(MACHINE_OPERATIONS, "", "reboot")
        }
    };
    cluster.settle_for(Duration::from_secs(15));
    key
}

fn may_reboot(cluster: &Cluster) -> bool {
    let machine = cluster.api.get(&ObjectKey::new(MACHINES, "", "n1")).unwrap();
    let is_granted = |work: Disruption| work.step == DisruptionStep::Granted;
    machine["spec"]["os"]["boot"] == true || Disruption::read(&machine).is_some_and(is_granted)
}

fn is_cordoned(cluster: &Cluster) -> bool {
    cluster.api.get(&node_key("n1")).unwrap()["spec"]["unschedulable"] == true
}

/// Lists the applications of the pods on n1.
fn list_apps(cluster: &Cluster) -> Vec<Value> {
    let pods = cluster.api.list(&PODS).into_iter().map(|(_, pod)| pod);
    let on_node = pods.filter(|pod| pod["spec"]["nodeName"] == "n1");
    on_node.map(|pod| pod["metadata"]["labels"]["app"].clone()).collect()
}

#[test]
fn operator_sees_the_cordon_and_releases_its_pod() {
    for work in [Work::Upgrade, Work::Reboot] {
        let mut cluster = cluster_with_pinned_pods(3, 1, 1);
        start(&mut cluster, work, false);
        assert!(is_cordoned(&cluster) && !may_reboot(&cluster), "{work:?}");
        assert_eq!(list_apps(&cluster), ["db", "web"], "{work:?}");
        let budget = ObjectKey::new(POD_DISRUPTION_BUDGETS, "default", "db");
        cluster.patch(&budget, None, json!({"spec": {"minAvailable": 0}}));
        cluster.settle_for(Duration::from_secs(60));
        assert!(may_reboot(&cluster) && list_apps(&cluster).is_empty(), "{work:?}");
    }
}

#[test]
fn drain_that_cannot_finish_evicts_nothing_and_uncordons() {
    for work in [Work::Upgrade, Work::Reboot] {
        // The budget allows one eviction, but its replacement could not start.
        let mut cluster = cluster_with_pinned_pods(1, 2, 1);
        let key = start(&mut cluster, work, false);
        let status = cluster.api.get(&key).unwrap()["status"].to_string();
        assert!(status.contains("fits no other machine"), "{status}");
        cluster.settle_for(Duration::from_mins(16));
        assert!(!is_cordoned(&cluster) && !may_reboot(&cluster), "{work:?}");
        assert_eq!(list_apps(&cluster), ["db", "db", "web"], "{work:?}");
    }
}

#[test]
fn pod_on_the_only_machine_stops_in_place_at_once() {
    for work in [Work::Upgrade, Work::Reboot] {
        let mut cluster = cluster_with_pinned_pods(1, 1, 1);
        start(&mut cluster, work, true);
        cluster.settle_for(Duration::from_secs(45));
        assert!(may_reboot(&cluster), "{work:?}");
        assert_eq!(list_apps(&cluster), ["db"], "{work:?}");
    }
}

#[test]
fn operator_gets_time_before_its_pod_stops_in_place() {
    for work in [Work::Upgrade, Work::Reboot] {
        let mut cluster = cluster_with_pinned_pods(3, 1, 1);
        start(&mut cluster, work, true);
        cluster.settle_for(Duration::from_secs(90));
        assert!(is_cordoned(&cluster) && !may_reboot(&cluster), "{work:?}");
        cluster.settle_for(Duration::from_secs(90));
        assert!(may_reboot(&cluster), "{work:?}");
        assert_eq!(list_apps(&cluster), ["db"], "{work:?}");
    }
}

#[test]
fn pod_that_fits_another_machine_does_not_stop_in_place() {
    for work in [Work::Upgrade, Work::Reboot] {
        let mut cluster = cluster_with_pinned_pods(3, 1, 1);
        cluster.patch(&node_key("n2"), None, json!({"metadata": {"labels": {"disk": "db"}}}));
        start(&mut cluster, work, true);
        cluster.settle_for(Duration::from_mins(4));
        assert!(is_cordoned(&cluster) && !may_reboot(&cluster), "{work:?}");
    }
}
