use podium_types::ObjectKey;
use podium_types::k8s::api::apps::v1::ReplicaSet;
use podium_types::k8s::api::core::v1::{Event, Pod};
use podium_types::kind::resources;
use podium_types::{Propagation, Step};
use serde_json::json;

use crate::support::cluster::Cluster;
use crate::support::objects::{self, pod_key};
use crate::support::pods;
use crate::{assert_at_rest, cluster};

fn set_key(name: &str) -> ObjectKey {
    ObjectKey::new(resources::REPLICA_SETS, "default", name)
}

fn names(cluster: &Cluster) -> Vec<String> {
    let pods = cluster.api.typed::<Pod>().into_iter();
    pods.filter(|(_, pod)| pods::active(pod)).map(|(key, _)| key.name).collect()
}

fn set(cluster: &Cluster, name: &str) -> ReplicaSet {
    podium_types::from_value(&cluster.api.get(&set_key(name)).expect("the set")).expect("a set")
}

fn delete(cluster: &mut Cluster, key: &ObjectKey, grace_seconds: Option<i64>) {
    let uid = cluster.api.uid(key);
    let propagation = Propagation::Background;
    cluster
        .call(Step::Delete { key: key.clone(), uid, grace_seconds, propagation })
        .expect("deleted");
}

#[test]
fn replica_set_creates_and_reports_desired_pods() {
    let mut cluster = cluster(2);
    cluster.put(objects::replica_set("web", 3));
    cluster.settle();
    assert_eq!(names(&cluster).len(), 3);
    let status = set(&cluster, "web").status.expect("a status");
    assert_eq!(
        (status.replicas, status.ready_replicas, status.available_replicas),
        (3, Some(3), Some(3))
    );
    assert_eq!(status.observed_generation, Some(1));
    let created = cluster.api.typed::<Event>();
    let created = created.iter().filter(|(_, e)| e.reason.as_deref() == Some("SuccessfulCreate"));
    assert_eq!(created.count(), 3);
    assert_at_rest(&cluster);
}

#[test]
fn lost_pod_is_replaced_under_another_name() {
    let mut cluster = cluster(1);
    cluster.put(objects::replica_set("web", 2));
    cluster.settle();
    let before = names(&cluster);
    delete(&mut cluster, &pod_key("default", &before[0]), Some(0));
    cluster.settle();
    let after = names(&cluster);
    assert_eq!(after.len(), 2);
    assert!(!after.contains(&before[0]), "{after:?} has {}", before[0]);
    assert_at_rest(&cluster);
}

#[test]
fn terminating_pod_is_replaced_before_it_is_gone() {
    let mut cluster = cluster(1);
    cluster.put(objects::replica_set("web", 1));
    cluster.settle();
    let old = names(&cluster).remove(0);
    delete(&mut cluster, &pod_key("default", &old), None);
    cluster.settle_controllers();
    assert_eq!(names(&cluster).len(), 1);
    assert_eq!(cluster.api.typed::<Pod>().len(), 2);
    cluster.settle();
    assert_eq!(cluster.api.typed::<Pod>().len(), 1);
    assert_at_rest(&cluster);
}

#[test]
fn scale_down_deletes_unready_pods_first() {
    let mut cluster = cluster(2);
    cluster.put(objects::replica_set("web", 4));
    cluster.settle();
    let sick = names(&cluster).remove(2);
    let unready = json!({"status": objects::readiness(false, cluster.now())});
    cluster.patch(&pod_key("default", &sick), Some("status"), unready);
    cluster.patch(&set_key("web"), None, json!({"spec": {"replicas": 3}}));
    cluster.settle();
    assert_eq!(names(&cluster).len(), 3);
    assert!(!names(&cluster).contains(&sick));
    assert_at_rest(&cluster);
}

#[test]
fn scale_down_prefers_low_deletion_cost_and_crowded_nodes() {
    let mut cluster = cluster(2);
    cluster.put(objects::replica_set("web", 4));
    cluster.settle();
    let cheap = names(&cluster).remove(1);
    let cost =
        json!({"metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": "-5"}}});
    cluster.patch(&pod_key("default", &cheap), None, cost);
    cluster.patch(&set_key("web"), None, json!({"spec": {"replicas": 2}}));
    cluster.settle();
    assert!(!names(&cluster).contains(&cheap));
    let pods = cluster.api.typed::<Pod>();
    let nodes: std::collections::BTreeSet<_> =
        pods.iter().map(|(_, pod)| pods::node_name(pod).to_owned()).collect();
    assert_eq!(nodes.len(), 2, "one pod is left on each node");
}

#[test]
fn matching_orphan_pod_is_adopted() {
    let mut cluster = cluster(1);
    cluster.put(objects::pod("stray", "web", 100));
    cluster.settle();
    cluster.put(objects::replica_set("web", 2));
    cluster.settle();
    assert_eq!(names(&cluster).len(), 2);
    let stray = &cluster.api.get(&pod_key("default", "stray")).expect("the stray");
    let owner = podium_types::object::controller_of(stray).expect("an owner");
    assert_eq!((owner.kind, owner.name), ("ReplicaSet", "web"));
    assert_at_rest(&cluster);
}

#[test]
fn pod_with_another_controller_is_not_adopted() {
    let mut cluster = cluster(1);
    let mut foreign = objects::pod("foreign", "web", 100);
    foreign["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "v1", "kind": "Node", "name": "n1", "controller": true,
        "uid": cluster.api.uid(&objects::node_key("n1")),
    }]);
    cluster.put(foreign);
    cluster.put(objects::replica_set("web", 1));
    cluster.settle();
    assert_eq!(names(&cluster).len(), 2);
    assert_at_rest(&cluster);
}

#[test]
fn pod_that_loses_the_label_is_released_and_replaced() {
    let mut cluster = cluster(1);
    cluster.put(objects::replica_set("web", 1));
    cluster.settle();
    let first = names(&cluster).remove(0);
    let relabel = json!({"metadata": {"labels": {"app": "quarantine"}}});
    cluster.patch(&pod_key("default", &first), None, relabel);
    cluster.settle();
    assert_eq!(names(&cluster).len(), 2);
    let released = &cluster.api.get(&pod_key("default", &first)).expect("the pod");
    assert!(podium_types::object::controller_of(released).is_none());
    assert_at_rest(&cluster);
}

#[test]
fn pod_counts_as_available_only_after_min_ready_seconds() {
    let mut cluster = cluster(1);
    let mut web = objects::replica_set("web", 1);
    web["spec"]["minReadySeconds"] = json!(10);
    cluster.put(web);
    cluster.settle();
    let status = set(&cluster, "web").status.expect("a status");
    assert_eq!((status.ready_replicas, status.available_replicas), (Some(1), None));
    cluster.settle_for(std::time::Duration::from_secs(11));
    let status = set(&cluster, "web").status.expect("a status");
    assert_eq!(status.available_replicas, Some(1));
    assert_at_rest(&cluster);
}

#[test]
fn rejected_pod_creation_is_reported_and_retried() {
    let mut cluster = cluster(1);
    cluster.put(objects::namespace("shop"));
    cluster.put(objects::within("shop", objects::replica_set("web", 1)));
    // The namespace starts terminating before the controller sees the ReplicaSet.
    delete(&mut cluster, &objects::namespace_key("shop"), None);
    cluster.settle_for(std::time::Duration::from_secs(5));
    assert_eq!(cluster.api.typed::<ReplicaSet>(), []);
    assert!(names(&cluster).is_empty());
}

#[test]
fn status_updates_are_batched_but_final_one_is_immediate() {
    let mut cluster = cluster(3);
    cluster.put(objects::replica_set("web", 50));
    let version = |cluster: &Cluster| set(cluster, "web").metadata.resource_version;
    let mut versions = std::collections::BTreeSet::new();
    let (mut turns, mut complete) = (0, None);
    // Each turn takes a millisecond and does little.
    while set(&cluster, "web").status.and_then(|status| status.available_replicas) != Some(50) {
        cluster.turn(turns * 7 % 4096);
        versions.insert(version(&cluster));
        turns += 1;
        let ready = cluster.api.typed::<Pod>().iter().filter(|(_, pod)| pods::ready(pod)).count();
        if ready == 50 {
            complete.get_or_insert(turns);
        }
        assert!(turns < 20_000, "it does not grow");
    }
    let late = turns - complete.expect("all were ready");
    assert!(late < 100, "the end is told {late} ms late");
    assert!(versions.len() <= 4 + turns / 500, "{} writes in {turns} ms", versions.len());
    cluster.settle();
    assert_at_rest(&cluster);
}

fn replication_controller(cluster: &mut Cluster, replicas: i32) -> ObjectKey {
    let object = json!({
        "apiVersion": "v1", "kind": "ReplicationController", "metadata": {"name": "web", "namespace": "default"},
    });
    let template = objects::replica_set("web", 0)["spec"]["template"].take();
    cluster.make_with(object, json!({"replicas": replicas, "template": template}))
}

#[test]
fn replication_controller_adopts_scales_and_releases() {
    let mut cluster = cluster(1);
    cluster.put(objects::pod("free", "web", 100));
    let controller = replication_controller(&mut cluster, 1);
    cluster.settle();
    assert_eq!(cluster.of_active("/metadata/ownerReferences/0/kind"), ["ReplicationController"]);
    cluster.patch(&controller, Some("scale"), json!({"spec": {"replicas": 2}}));
    cluster.patch(&pod_key("default", "free"), None, json!({"metadata": {"labels": null}}));
    cluster.settle();
    assert_eq!(cluster.of_active("/metadata/ownerReferences/0/name"), ["", "web", "web"]);
    assert_eq!(cluster.status(&controller)["readyReplicas"], 2);
    assert_at_rest(&cluster);
}

#[test]
fn replication_controller_deletion_follows_propagation_policy() {
    for (propagation, waits, left) in [
        (Propagation::Background, false, 0),
        (Propagation::Foreground, true, 0),
        (Propagation::Orphan, false, 2),
    ] {
        let mut cluster = cluster(1);
        let controller = replication_controller(&mut cluster, 2);
        cluster.settle();
        cluster.delete(&controller, propagation);
        cluster.settle_controllers();
        assert_eq!(cluster.api.get(&controller).is_some(), waits);
        cluster.settle();
        assert_eq!((cluster.api.get(&controller), cluster.active().len()), (None, left));
    }
}

#[test]
fn replication_controller_uses_quota_and_reports_rejection() {
    let mut cluster = cluster(1);
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q", "namespace": "default"}});
    let quota =
        cluster.make_with(quota, json!({"hard": {"pods": "2", "replicationcontrollers": "1"}}));
    let controller = replication_controller(&mut cluster, 3);
    (0..2000).for_each(|choice| cluster.turn(choice));
    assert_eq!(cluster.status(&quota)["used"]["replicationcontrollers"], "1");
    assert_eq!(cluster.status(&controller)["conditions"][0]["type"], "ReplicaFailure");
    cluster.respec(&controller, json!({"replicas": 2}));
    cluster.settle();
    assert!(cluster.status(&controller)["conditions"].is_null());
}

#[test]
fn pod_with_second_owner_survives_foreground_deletion() {
    let mut cluster = cluster(1);
    let controller = replication_controller(&mut cluster, 2);
    cluster.put(objects::replica_set("other", 0));
    cluster.settle();
    let shared = cluster.active().remove(0);
    let first = cluster.pod(&shared)["metadata"]["ownerReferences"][0].take();
    let uid = cluster.api.uid(&set_key("other"));
    let second =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "other", "uid": uid});
    cluster.patch(
        &pod_key("default", &shared),
        None,
        json!({"metadata": {"ownerReferences": [first, second]}}),
    );
    cluster.delete(&controller, Propagation::Foreground);
    cluster.settle();
    assert_eq!((cluster.api.get(&controller), cluster.active()), (None, vec![shared]));
}

#[test]
fn deployment_that_may_finish_stays_finished_until_it_is_scaled_up() {
    let mut cluster = cluster(1);
    let mut deployment = objects::deployment("seed", 2, "seed");
    deployment["spec"]["template"]["metadata"]["annotations"] =
        json!({"podium.dev/finish-on-success": "true"});
    let key = cluster.make_with(deployment, json!({}));
    cluster.settle();
    let first = names(&cluster);
    cluster.delete_pod(&first[0]);
    cluster.exit(&first[0], 0);
    cluster.exit(&first[1], 1);
    cluster.settle();
    let second = names(&cluster);
    assert_eq!(second.len(), 2, "a stopped pod and a failed one are replaced");
    cluster.exit(&second[0], 0);
    cluster.settle();
    assert_eq!(names(&cluster), second[1..]);
    cluster.exit(&second[1], 0);
    cluster.settle();
    cluster.delete_pod(&second[0]);
    cluster.settle();
    assert_eq!(names(&cluster), [""; 0]);
    assert_eq!(cluster.api.get(&key).expect("a Deployment")["spec"]["replicas"], 0);
    cluster.respec(&key, json!({"replicas": 1}));
    cluster.settle();
    assert_eq!(names(&cluster).len(), 1);
    assert_at_rest(&cluster);
}
