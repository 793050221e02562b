//! Tests for PVC binding, protection and reclaiming.

use std::time::Duration;

use podium_types::kind::resources::{
    PERSISTENT_VOLUME_CLAIMS as CLAIMS, PERSISTENT_VOLUMES as VOLUMES,
};
use podium_types::storage::{DEFAULT_CLASS, PROVISIONER};
use podium_types::{Propagation, object};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects::{self, namespace_key};
use crate::support::storage::{
    DRIVER, claim, claim_key, claim_spec, of_storage, user, volume, volume_key,
};
use crate::{assert_at_rest, cluster};

#[test]
fn pvc_binds_smallest_matching_pv() {
    let mut cluster = cluster(0);
    let attributes = |name: &str, size| (volume(name, "a", size), json!({}));
    let mut labelled = volume("labelled", "a", "9Gi");
    labelled["metadata"]["labels"] = json!({"tier": "gold"});
    for (volume, more) in [
        attributes("small", "1Gi"),
        attributes("large", "4Gi"),
        attributes("right", "3Gi"),
        (labelled, json!({})),
        (volume("other-class", "b", "2Gi"), json!({})),
        (volume("device", "a", "2Gi"), json!({"volumeMode": "Block"})),
        (volume("read-only", "a", "2Gi"), json!({"accessModes": ["ReadOnlyMany"]})),
        (volume("kept", "b", "2Gi"), json!({"claimRef": {"namespace": "default", "name": "heir"}})),
    ] {
        cluster.make_with(volume, more);
    }
    cluster.make_with(
        claim("picky", "a", "2Gi"),
        json!({"selector": {"matchLabels": {"tier": "gold"}}}),
    );
    cluster.make_with(claim("naming", "a", "2Gi"), json!({"volumeName": "small"}));
    cluster.put(claim("heir", "a", "2Gi"));
    cluster.put(claim("plain", "a", "2Gi"));
    cluster.settle();
    let bindings = ["picky", "naming", "heir", "plain"].map(|name| cluster.binding(name));
    assert_eq!(bindings, ["Bound labelled", "Pending small", "Bound kept", "Bound right"]);
    assert_eq!(cluster.status(&claim_key("plain"))["capacity"]["storage"], "3Gi");
    assert_eq!(
        ["right", "large"].map(|it| cluster.status(&volume_key(it))["phase"].take()),
        ["Bound", "Available"]
    );
    assert!(
        cluster
            .event_messages("FailedBinding")
            .contains(&json!("Cannot bind to requested volume \"small\": it is too small"))
    );
    assert_at_rest(&cluster);
}

#[test]
fn concurrent_pvcs_bind_distinct_pvs() {
    let mut cluster = cluster(0);
    (0..8).for_each(|index| cluster.put(claim(&format!("c{index}"), "", "1Gi")));
    (0..6).for_each(|index| cluster.put(volume(&format!("v{index}"), "", "1Gi")));
    cluster.scramble(|_| {});
    let mut bindings: Vec<String> =
        (0..8).map(|index| cluster.binding(&format!("c{index}"))).collect();
    bindings.sort();
    let bound = (0..6).map(|index| format!("Bound v{index}"));
    assert_eq!(
        bindings,
        bound.chain(["Pending", "Pending"].map(str::to_owned)).collect::<Vec<_>>()
    );
    assert_at_rest(&cluster);
}

#[test]
fn pvc_gets_default_class_retroactively_and_is_provisioned() {
    let mut cluster = cluster(0);
    cluster.make_with(claim("data", "", "1Gi"), json!({"storageClassName": null}));
    cluster.put(claim("classless", "", "5Gi"));
    cluster.settle();
    let fields =
        json!({"provisioner": DRIVER, "metadata": {"annotations": {DEFAULT_CLASS: "true"}}});
    cluster.put(of_storage("StorageClass", "usual", fields));
    cluster.settle();
    let asked = |name| {
        object::annotation(&cluster.api.get(&claim_key(name))?, PROVISIONER).map(str::to_owned)
    };
    assert_eq!([asked("data"), asked("classless")], [Some(DRIVER.to_owned()), None]);
    cluster.provision("data");
    assert_eq!(cluster.binding("data"), "Bound for-data");
    assert_at_rest(&cluster);
}

#[test]
fn released_pv_is_not_rebound() {
    let mut cluster = cluster(0);
    cluster.put(volume("v", "", "1Gi"));
    let folder =
        json!({"csi": null, "hostPath": {"path": "/a"}, "persistentVolumeReclaimPolicy": "Delete"});
    cluster.make_with(volume("folder", "", "2Gi"), folder);
    for _ in 0..2 {
        cluster.put(claim("data", "", "1Gi"));
        cluster.settle();
        cluster.delete(&claim_key("data"), Propagation::Background);
        cluster.settle();
    }
    cluster.put(claim("data", "", "1Gi"));
    cluster.settle();
    assert_eq!(
        ["v", "folder"].map(|it| cluster.status(&volume_key(it))["phase"].take()),
        ["Released", "Failed"]
    );
    assert_eq!(cluster.binding("data"), "Pending");
    cluster.respec(&volume_key("v"), json!({"claimRef": null}));
    cluster.settle();
    assert_eq!(cluster.binding("data"), "Bound v");
    assert_at_rest(&cluster);
}

#[test]
fn pvc_is_lost_until_its_pv_is_recreated() {
    let mut cluster = cluster(0);
    cluster.put(volume("v", "", "1Gi"));
    cluster.put(claim("data", "", "1Gi"));
    cluster.settle();
    cluster.delete(&volume_key("v"), Propagation::Background);
    cluster.settle();
    assert_eq!(cluster.binding("data"), "Bound v");
    cluster.patch(&volume_key("v"), None, json!({"metadata": {"finalizers": null}}));
    cluster.put(volume("another", "", "1Gi"));
    cluster.settle();
    assert_eq!(cluster.binding("data"), "Lost v");
    cluster.put(volume("v", "", "1Gi"));
    cluster.settle();
    assert_eq!(cluster.binding("data"), "Bound v");
    assert_at_rest(&cluster);
}

#[test]
fn storage_objects_in_use_are_protected_from_deletion() {
    let mut cluster = cluster(1);
    let tuning = of_storage(
        "VolumeAttributesClass",
        "fast",
        json!({"driverName": DRIVER, "parameters": {"iops": "9"}}),
    );
    let tuned = || json!({"volumeAttributesClassName": "fast"});
    let keys = [
        objects::key_of(&tuning),
        cluster.make_with(volume("v", "", "1Gi"), tuned()),
        claim_key("data"),
    ];
    cluster.put(tuning);
    cluster.make_with(claim("data", "", "1Gi"), tuned());
    cluster.put(user("db", "data"));
    cluster.settle();
    assert_eq!(cluster.status(&claim_key("data"))["currentVolumeAttributesClassName"], "fast");
    keys.iter().for_each(|key| cluster.delete(key, Propagation::Background));
    cluster.put(user("late", "data"));
    cluster.settle();
    assert!(keys.iter().all(|key| cluster.api.get(key).is_some()));
    assert!(cluster.verdict("late").contains("\"data\" is being deleted"));
    cluster.delete_pod("db");
    cluster.settle();
    assert!(keys.iter().all(|key| cluster.api.get(key).is_none()));
    assert_at_rest(&cluster);
}

#[test]
fn ephemeral_volume_pvc_lives_as_long_as_its_pod() {
    let mut cluster = cluster(1);
    cluster.put(volume("v", "", "1Gi"));
    cluster.put(claim("thief-scratch", "none", "1Gi"));
    let scratch = json!([{"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": claim_spec("", "1Gi")}}}]);
    let [build, _] = ["build", "thief"]
        .map(|it| cluster.make_with(objects::pod(it, it, 100), json!({"volumes": scratch})));
    cluster.settle();
    assert_eq!([cluster.binding("build-scratch"), cluster.hosts().join(",")], ["Bound v", ",n1"]);
    assert!(cluster.verdict("thief").contains("was not created for this pod"));
    cluster.delete(&build, Propagation::Foreground);
    cluster.settle();
    assert_eq!([cluster.names(&CLAIMS), cluster.active()], [["thief-scratch"], ["thief"]]);
    assert_at_rest(&cluster);
}

/// Creates the StatefulSet `db` with two pods, each with its own PVC.
fn database(policy: Value) -> (Cluster, podium_types::ObjectKey) {
    let mut cluster = cluster(2);
    (0..3).for_each(|index| cluster.put(volume(&format!("v{index}"), "", "1Gi")));
    let templates = json!([{"metadata": {"name": "data"}, "spec": claim_spec("", "1Gi")}]);
    let spec = json!({"replicas": 2, "volumeClaimTemplates": templates, "persistentVolumeClaimRetentionPolicy": policy});
    let set = cluster.make_with(objects::workload("StatefulSet", "db"), spec);
    cluster.settle();
    (cluster, set)
}

#[test]
fn recreated_stateful_pod_reuses_its_pvc() {
    let (mut cluster, _) = database(json!({}));
    cluster.delete_pod("db-1");
    cluster.settle();
    let claimed = "/spec/volumes/0/persistentVolumeClaim/claimName";
    assert_eq!(cluster.of_active(claimed), ["data-db-0", "data-db-1"]);
    assert_eq!(cluster.binding("data-db-1"), "Bound v1");
    cluster.delete(&claim_key("data-db-1"), Propagation::Background);
    cluster.delete_pod("db-1");
    cluster.settle();
    assert_eq!((cluster.binding("data-db-1"), cluster.active().len()), ("Bound v2".to_owned(), 2));
    assert_at_rest(&cluster);
}

#[test]
fn stateful_set_pvcs_follow_retention_policy() {
    for (scaled, deleted, left) in [
        ("Retain", "Retain", [2, 2]),
        ("Delete", "Retain", [1, 1]),
        ("Retain", "Delete", [2, 0]),
        ("Delete", "Delete", [1, 0]),
    ] {
        let (mut cluster, set) = database(json!({"whenScaled": scaled, "whenDeleted": deleted}));
        cluster.delete_pod("db-0");
        cluster.respec(&set, json!({"replicas": 1}));
        cluster.scramble(|_| {});
        let after_scaling = cluster.names(&CLAIMS).len();
        assert_eq!(cluster.binding("data-db-0"), "Bound v0");
        cluster.delete(&set, Propagation::Background);
        cluster.settle();
        assert_eq!([after_scaling, cluster.names(&CLAIMS).len()], left, "{scaled} {deleted}");
        assert_at_rest(&cluster);
    }
}

#[test]
fn stateful_set_controls_its_pvcs_unless_they_have_another_controller() {
    let (mut cluster, set) = database(json!({"whenDeleted": "Delete"}));
    let key = claim_key("data-db-0");
    let owners =
        |cluster: &Cluster| cluster.api.get(&key).unwrap()["metadata"]["ownerReferences"].clone();
    let mut ours = owners(&cluster)[0].clone();
    assert_eq!((&ours["kind"], &ours["controller"]), (&json!("StatefulSet"), &json!(true)));

    cluster.put(volume("other", "", "1Mi"));
    let uid = cluster.api.get(&volume_key("other")).unwrap()["metadata"]["uid"].clone();
    let other = json!({"apiVersion": "v1", "kind": "PersistentVolume", "name": "other", "uid": uid, "controller": true});
    ours["controller"] = json!(false);
    cluster.patch(&key, None, json!({"metadata": {"ownerReferences": [ours, other]}}));
    cluster.settle();
    assert_eq!(owners(&cluster), json!([other]));
    cluster.delete(&set, Propagation::Background);
    cluster.settle();
    assert_eq!(cluster.names(&CLAIMS), ["data-db-0"]);
}

#[test]
fn reverted_retention_policy_keeps_pvcs_of_removed_pods() {
    let (mut cluster, set) = database(json!({"whenDeleted": "Delete"}));
    for change in [
        json!({"replicas": 1}),
        json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Retain"}}),
    ] {
        cluster.respec(&set, change);
        cluster.settle();
    }
    cluster.delete(&set, Propagation::Background);
    cluster.settle();
    assert_eq!(cluster.names(&CLAIMS), ["data-db-0", "data-db-1"]);
}

#[test]
fn namespace_deletion_removes_pvcs_and_keeps_pvs() {
    let mut cluster = cluster(1);
    cluster.put(objects::namespace("shop"));
    cluster.put(volume("v", "", "1Gi"));
    cluster.settle();
    [claim("data", "", "1Gi"), user("db", "data")]
        .into_iter()
        .for_each(|it| cluster.put(objects::within("shop", it)));
    cluster.settle();
    cluster.delete(&namespace_key("shop"), Propagation::Background);
    cluster.settle_for(Duration::from_secs(5));
    assert_eq!(cluster.api.get(&namespace_key("shop")), None);
    assert_eq!(cluster.api.list(&VOLUMES)[0].1["status"]["phase"], "Released");
    assert_at_rest(&cluster);
}
