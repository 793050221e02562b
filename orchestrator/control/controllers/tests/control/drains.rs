//! Drains that a PodDisruptionBudget blocks, in upgrades and in reboots.

use std::time::Duration;

use podium_types::kind::resources::{MACHINE_OPERATIONS, MACHINES, POD_DISRUPTION_BUDGETS, PODS};
use podium_types::kinds::podium::machine_operation::{Disruption, DisruptionStep};
use podium_types::{GroupResource, ObjectKey, Step};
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

/// Creates the member of a custom object on one machine, as its operator would.
fn create_member(cluster: &mut Cluster, database: &ObjectKey, machine: &str) {
    let uid = cluster.api.get(database).unwrap()["metadata"]["uid"].clone();
    let mut pod = objects::pod(machine, "db", 1);
    pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "example.org/v1", "kind": "Database", "name": "db", "uid": uid, "controller": true}]);
    pod["spec"]["nodeName"] = json!(machine);
    cluster.put(pod);
}

#[test]
fn upgrade_waits_for_a_member_that_its_operator_has_not_created_again() {
    for remedy in ["pod", "label", "annotation", "outdated annotation"] {
        let mut cluster = first_machines(3);
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
        cluster.put(json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "databases.example.org"},
            "spec": {"group": "example.org", "scope": "Namespaced", "names": {"plural": "databases", "kind": "Database"}, "versions": [version]},
        }));
        cluster.settle();
        let database =
            ObjectKey::new(GroupResource::new("example.org", "databases"), "default", "db");
        let object = json!({"apiVersion": "example.org/v1", "kind": "Database", "metadata": {"name": "db", "namespace": "default"}});
        cluster.call(Step::Create { resource: database.resource.clone(), object }).unwrap();
        let machines = ["n1", "n2", "n3"];
        machines.iter().for_each(|machine| create_member(&mut cluster, &database, machine));
        cluster.settle();
        request_upgrade(&mut cluster, "0.2.0");
        let run = |cluster: &mut Cluster| {
            for _ in 0..40 {
                cluster.settle_for(Duration::from_secs(15));
                for machine in machines {
                    step_machine(cluster, machine, false);
                }
            }
            cluster.status(&upgrade_key())
        };
        let status = run(&mut cluster);
        assert!(
            status["waitsFor"]
                .to_string()
                .contains("databases.example.org/db in default has had 2 of 3"),
            "{status}"
        );
        assert_eq!((cluster.names(&PODS).len(), &status["updated"]), (2, &json!(1)));
        let generation = status["observedGeneration"].as_i64().unwrap();
        let skip = |generation: i64| json!({"metadata": {"annotations": {"podium.dev/skip-workload-waits": generation.to_string()}}});
        let updated = match remedy {
            "pod" => {
                let pods = cluster.names(&PODS);
                let missing =
                    machines.iter().find(|machine| pods.iter().all(|pod| pod != *machine));
                create_member(&mut cluster, &database, missing.unwrap());
                2
            }
            "label" => {
                let limit = json!({"metadata": {"labels": {"podium.dev/maintenance-wait": "1m"}}});
                cluster.patch(&objects::namespace_key("default"), None, limit);
                3
            }
            "annotation" => {
                cluster.patch(&upgrade_key(), None, skip(generation));
                3
            }
            _ => {
                cluster.patch(&upgrade_key(), None, skip(generation - 1));
                1
            }
        };
        assert_eq!(run(&mut cluster)["updated"], updated, "{remedy}");
    }
}

#[test]
fn drain_does_not_wait_for_a_member_that_follows_one_which_cannot_start() {
    for (work, machines) in
        [(Work::Upgrade, 1), (Work::Reboot, 1), (Work::Upgrade, 3), (Work::Reboot, 3)]
    {
        let mut cluster = first_machines(machines);
        cluster.patch(&node_key("n1"), None, json!({"metadata": {"labels": {"disk": "db"}}}));
        let mut set = objects::workload("StatefulSet", "db");
        set["spec"]["replicas"] = json!(3);
        set["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "db"});
        cluster.put(set);
        cluster.settle();
        assert_eq!(list_apps(&cluster).len(), 3);
        start(&mut cluster, work, false);
        cluster.settle_for(Duration::from_secs(45));
        assert!(may_reboot(&cluster), "{work:?} with {machines} machines");
    }
}
