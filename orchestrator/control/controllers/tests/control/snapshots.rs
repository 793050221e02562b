use podium_controllers::volumes::volume_snapshot::{CLASSES, CONTENTS, SNAPSHOTS};
use podium_types::kind::resources::{ALLOTMENTS, PERSISTENT_VOLUME_CLAIMS};
use podium_types::storage::SELECTED_NODE;
use podium_types::{GroupResource, ObjectKey, Propagation, Step};
use serde_json::{Value, json};

use super::volume_drivers::{claim, run_nodes, with_disks};
use crate::assert_at_rest;
use crate::support::cluster::Cluster;

const DEFINITIONS: &str =
    include_str!("../../../../api/server/src/builtin_objects/snapshot.storage.k8s.io.json");

/// A cluster with the bound PVC `data` and a default VolumeSnapshotClass with this deletion policy.
fn with_snapshots(policy: &str) -> (Cluster, ObjectKey) {
    let mut cluster = with_disks();
    with_kinds_of_snapshots(&mut cluster);
    let metadata = json!({"name": "local", "annotations": {"snapshot.storage.kubernetes.io/is-default-class": "true"}});
    let class = json!({"kind": "VolumeSnapshotClass", "metadata": metadata, "driver": "local.podium.dev", "deletionPolicy": policy});
    make(&mut cluster, CLASSES, class);
    let data = claim(&mut cluster, "data", "now", &json!({}));
    run_nodes(&mut cluster);
    (cluster, data)
}

pub(super) fn with_kinds_of_snapshots(cluster: &mut Cluster) {
    let definitions = serde_json::from_str::<Vec<Value>>(DEFINITIONS).expect("JSON");
    definitions.into_iter().for_each(|it| cluster.put(it));
    cluster.settle();
}

pub(super) fn make(cluster: &mut Cluster, resource: GroupResource, mut object: Value) {
    object["apiVersion"] = json!("snapshot.storage.k8s.io/v1");
    cluster.call(Step::Create { resource, object }).expect("the API takes it");
    cluster.settle();
}

fn snapshot(cluster: &mut Cluster, name: &str, source: &Value) -> ObjectKey {
    let metadata = json!({"name": name, "namespace": "default"});
    make(
        cluster,
        SNAPSHOTS,
        json!({"kind": "VolumeSnapshot", "metadata": metadata, "spec": {"source": source}}),
    );
    ObjectKey::new(SNAPSHOTS, "default", name)
}

pub(super) fn of_data(cluster: &mut Cluster) -> ObjectKey {
    snapshot(cluster, "monday", &json!({"persistentVolumeClaimName": "data"}))
}

pub(super) fn from_monday() -> Value {
    json!({"dataSource": {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "monday"}})
}

#[test]
fn snapshot_protects_source_pvc_and_is_kept_during_restore() {
    let (mut cluster, data) = with_snapshots("Delete");
    let monday = of_data(&mut cluster);
    assert_eq!(cluster.status(&monday)["readyToUse"], false);
    cluster.delete(&data, Propagation::Background);
    cluster.settle();
    assert_eq!(cluster.names(&PERSISTENT_VOLUME_CLAIMS), ["data"]);
    run_nodes(&mut cluster);
    assert!(cluster.names(&PERSISTENT_VOLUME_CLAIMS).is_empty());
    let status = cluster.status(&monday);
    assert_eq!((&status["readyToUse"], &status["restoreSize"]), (&json!(true), &json!("1Gi")));

    let restored = claim(&mut cluster, "restored", "local", &from_monday());
    cluster.delete(&monday, Propagation::Background);
    cluster.settle_for(std::time::Duration::from_secs(6));
    assert!(cluster.api.list(&ALLOTMENTS).iter().all(|(_, it)| it["spec"]["erase"] != true));
    run_nodes(&mut cluster);
    assert_eq!(cluster.status(&restored)["phase"], "Bound");
    assert!(cluster.names(&SNAPSHOTS).is_empty() && cluster.names(&CONTENTS).is_empty());
    let [(_, left)] = cluster.api.list(&ALLOTMENTS).try_into().expect("one Allotment");
    assert!(left["spec"]["nodeName"] == "n2" && left["spec"]["source"].is_string());
    assert_at_rest(&cluster);
}

#[test]
fn retained_content_rebinds_only_to_the_snapshot_it_names() {
    let (mut cluster, _) = with_snapshots("Retain");
    let monday = of_data(&mut cluster);
    run_nodes(&mut cluster);
    cluster.delete(&monday, Propagation::Background);
    run_nodes(&mut cluster);
    let [(key, content)] = cluster.api.list(&CONTENTS).try_into().expect("it is retained");
    let thief = snapshot(&mut cluster, "monday", &json!({"volumeSnapshotContentName": key.name}));
    assert_eq!(cluster.status(&thief)["readyToUse"], false);
    cluster.delete(&key, Propagation::Background);
    run_nodes(&mut cluster);
    assert_eq!((cluster.names(&CONTENTS).len(), cluster.names(&ALLOTMENTS).len()), (0, 2));

    let again = snapshot(&mut cluster, "again", &json!({"volumeSnapshotContentName": "found"}));
    let spec = json!({
        "driver": "local.podium.dev", "deletionPolicy": "Delete", "source": {"snapshotHandle": content["status"]["snapshotHandle"]},
        "volumeSnapshotRef": {"namespace": "default", "name": "again"},
    });
    make(
        &mut cluster,
        CONTENTS,
        json!({"kind": "VolumeSnapshotContent", "metadata": {"name": "found"}, "spec": spec}),
    );
    let status = cluster.status(&again);
    assert!(status["readyToUse"] == true && status["error"].is_null(), "{status}");
    cluster.delete(&again, Propagation::Background);
    run_nodes(&mut cluster);
    assert_eq!(cluster.names(&ALLOTMENTS).len(), 1);
    assert_at_rest(&cluster);
}

#[test]
fn clone_retains_source_data_and_must_not_be_smaller() {
    let (mut cluster, data) = with_snapshots("Delete");
    let mut spec = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "data"}});
    let clone = claim(&mut cluster, "clone", "local", &spec);
    spec["resources"] = json!({"requests": {"storage": "100Mi"}});
    claim(&mut cluster, "small", "local", &spec);
    assert!(cluster.event_messages("ProvisioningFailed")[0].to_string().contains("requests less"));
    cluster.delete(&data, Propagation::Background);
    cluster.settle();
    let all = cluster.api.list(&ALLOTMENTS);
    assert!(all.len() == 2 && all.iter().all(|(_, it)| it["spec"]["erase"] != true));
    run_nodes(&mut cluster);
    assert_eq!(cluster.status(&clone)["phase"], "Bound");
    assert_eq!(cluster.names(&ALLOTMENTS).len(), 1);
}

#[test]
fn clone_for_another_machine_is_made_from_a_temporary_copy_there() {
    let of_claim = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "data"}});
    for source in [from_monday(), of_claim] {
        let (mut cluster, _) = with_snapshots("Delete");
        of_data(&mut cluster);
        run_nodes(&mut cluster);
        let mut spec = source;
        spec["storageClassName"] = json!("local");
        spec["accessModes"] = json!(["ReadWriteOnce"]);
        spec["resources"] = json!({"requests": {"storage": "1Gi"}});
        let metadata =
            json!({"name": "clone", "namespace": "default", "annotations": {SELECTED_NODE: "n1"}});
        cluster.put(json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}));
        run_nodes(&mut cluster);
        let allotments =
            cluster.api.list(&ALLOTMENTS).into_iter().map(|(_, it)| it["spec"].clone());
        let [clone] = Vec::from_iter(allotments.filter(|spec| spec["claim"] == "default/clone"))
            .try_into()
            .expect("no temporary one");
        assert!(
            clone["nodeName"] == "n1" && clone["source"].as_str().unwrap().starts_with("copy-"),
            "{clone}"
        );
        assert_at_rest(&cluster);
    }
}

#[test]
fn snapshot_says_that_it_is_lost_and_so_does_a_claim_that_needs_it() {
    let (mut cluster, _) = with_snapshots("Delete");
    let monday = of_data(&mut cluster);
    run_nodes(&mut cluster);
    let (key, _) = cluster
        .api
        .list(&ALLOTMENTS)
        .into_iter()
        .find(|(_, it)| it["spec"]["snapshot"] == true)
        .unwrap();
    cluster.patch(
        &key,
        Some("status"),
        json!({"status": {"phase": "Lost", "message": "its disk is gone"}}),
    );
    claim(&mut cluster, "restored", "local", &from_monday());
    let status = cluster.status(&monday);
    assert!(
        status["readyToUse"] == false && status["error"]["message"].to_string().contains("is lost"),
        "{status}"
    );
    assert!(
        cluster.event_messages("ProvisioningFailed")[0]
            .to_string()
            .contains("monday has lost its data")
    );
}

#[test]
fn third_party_driver_manages_its_snapshot_content() {
    let (mut cluster, _) = with_snapshots("Delete");
    let parameters =
        json!({"csi.storage.k8s.io/snapshotter-secret-name": "${volumesnapshot.namespace}-key"});
    let metadata = json!({"name": "other", "annotations": {"snapshot.storage.kubernetes.io/is-default-class": "true"}});
    let class = json!({"kind": "VolumeSnapshotClass", "metadata": metadata, "driver": "csi.example.org", "deletionPolicy": "Delete", "parameters": parameters});
    make(&mut cluster, CLASSES, class);
    let monday = snapshot(&mut cluster, "monday", &json!({"persistentVolumeClaimName": "theirs"}));
    assert_eq!(cluster.status(&monday)["error"]["message"], "the claim theirs does not exist");
    cluster.put(json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "theirs"},
        "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "csi": {"driver": "csi.example.org", "volumeHandle": "v1"}},
    }));
    claim(&mut cluster, "theirs", "", &json!({}));
    let [(key, content)] = cluster.api.list(&CONTENTS).try_into().expect("one content");
    assert_eq!(content["spec"]["source"], json!({"volumeHandle": "v1"}));
    assert_eq!(
        content["metadata"]["annotations"]["snapshot.storage.kubernetes.io/deletion-secret-name"],
        "default-key"
    );
    let taken =
        json!({"snapshotHandle": "s1", "readyToUse": true, "creationTime": 60_000_000_001_i64});
    cluster.patch(&key, Some("status"), json!({"status": taken}));
    cluster.settle();
    assert_eq!(cluster.status(&monday)["creationTime"], "1970-01-01T00:01:00Z");

    cluster.delete(&monday, Propagation::Background);
    cluster.settle();
    assert_eq!(cluster.names(&SNAPSHOTS), ["monday"]);
    cluster.patch(&key, None, json!({"metadata": {"finalizers": null}}));
    cluster.settle();
    assert!(cluster.names(&SNAPSHOTS).is_empty() && cluster.names(&CONTENTS).is_empty());
    assert_at_rest(&cluster);
}
