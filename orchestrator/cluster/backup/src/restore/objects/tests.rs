use podium_types::GroupResource;
use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, LOCAL_DRIVER};
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;

use super::*;

/// Rewrites an object for a backup whose volumes `local` and `mirrored` move from n1 to m7.
fn moved(resource: GroupResource, name: &str, mut object: Value) -> Vec<Value> {
    let volume = |handle: &str, sort| Volume {
        handle: handle.into(),
        node: "n1".into(),
        sort,
        bytes: 64,
        ..Volume::default()
    };
    let volumes =
        vec![volume("local", VolumeKind::Local), volume("mirrored", VolumeKind::Replicated)];
    let (root, places) = (
        BackupManifest { volumes, ..BackupManifest::default() },
        [("n1".into(), "m7".into())].into(),
    );
    object["metadata"]["name"] = json!(name);
    let key = ObjectKey::new(resource, "", name).storage_key();
    let records = ObjectRewriter::new(&root, &places, FirstReplica::Cloned)
        .rewrite(key, object.to_string().into())
        .expect("an object");
    let read = |(key, value): &(String, Bytes)| {
        let object: Value = serde_json::from_slice(value).expect("JSON");
        assert!(key.ends_with(&format!("/{}", object::name(&object))), "{key}");
        object
    };
    records.iter().map(read).collect()
}

#[test]
fn running_pod_becomes_pending_and_finished_pod_is_kept() {
    let pod = |phase: &str, owner: &str| {
        let owners = json!([{"apiVersion": "apps/v1", "kind": owner, "name": "o", "uid": "u", "controller": true}]);
        let status = json!({"phase": phase, "podIP": "10.244.0.2", "qosClass": "BestEffort"});
        let pod = json!({"metadata": {"ownerReferences": owners}, "spec": {"nodeName": "n1"}, "status": status});
        moved(resources::PODS, "a", pod).remove(0)
    };
    let waiting = pod("Running", "ReplicaSet");
    assert_eq!(waiting["spec"], json!({}));
    assert_eq!(waiting["status"], json!({"phase": "Pending", "qosClass": "BestEffort"}));
    assert_eq!(object::deletion_timestamp(&waiting), None);
    assert!(object::deletion_timestamp(&pod("Running", "DaemonSet")).is_some());
    assert_eq!(pod("Succeeded", "Job")["status"]["phase"], "Succeeded");
}

#[test]
fn restored_volume_moves_to_its_target_machine_or_is_lost_without_data() {
    let allotment = |name: &str, status: Value| -> Option<Allotment> {
        let before = json!({"kind": "Allotment", "spec": {"nodeName": "n1"}, "status": status});
        serde_json::from_value(moved(resources::ALLOTMENTS, name, before).pop()?).ok()
    };
    let ready = json!({"phase": "Ready", "bytes": 32});
    let there = allotment("local", ready.clone()).expect("kept");
    assert_eq!((&*there.spec.node_name, there.status.bytes), ("m7", 64));
    assert_eq!(allotment("other", ready).expect("kept").status.phase, Some(AllotmentPhase::Lost));
    assert_eq!(allotment("other", json!({"phase": "Refused"})), None);
    let volume = json!({"spec": {"csi": {"driver": LOCAL_DRIVER, "volumeHandle": "local"}}});
    let volume = moved(resources::PERSISTENT_VOLUMES, "pv", volume).remove(0);
    assert!(volume["spec"]["nodeAffinity"].to_string().contains(r#"["m7"]"#), "{volume}");
}

#[test]
fn replicated_volume_is_restored_as_clone_and_never_empty() {
    let record = json!({
        "metadata": {"uid": "abc"},
        "spec": {"replicas": 2, "lastCopy": 3, "copies": [{"id": 2, "nodeName": "n1"}, {"id": 3, "nodeName": "n2"}]},
        "status": {"inSync": [2, 3], "writer": 2, "open": true, "bytes": 64},
    });
    let made = moved(resources::REPLICATED_VOLUMES, "mirrored", record.clone());
    let source: Allotment = serde_json::from_value(made[0].clone()).expect("an Allotment");
    let volume: ReplicatedVolume = serde_json::from_value(made[1].clone()).expect("a record");
    assert_eq!(source.metadata.name.as_ref(), Some(&volume.spec.source));
    assert_eq!((&*source.spec.node_name, &*source.spec.made_for), ("m7", "abc"));
    assert_eq!(volume.spec.copy_on("m7").map(|it| it.id), Some(FIRST_COPY));
    assert!(volume.is_initially_in_sync(FIRST_COPY, 64) && volume.spec.copies.len() == 1);
    let lost = moved(resources::REPLICATED_VOLUMES, "other", record).remove(0);
    let lost: ReplicatedVolume = serde_json::from_value(lost).expect("a record");
    assert!(
        lost.in_sync().next().is_none()
            && lost.writer().is_none()
            && !lost.is_initially_in_sync(2, 64)
    );
}

#[test]
fn restored_backup_plan_is_suspended() {
    let plan =
        moved(resources::BACKUP_PLANS, "cluster", json!({"spec": {}, "status": {"writing": true}}));
    assert_eq!((&plan[0]["spec"]["suspend"], &plan[0]["status"]), (&json!(true), &json!({})));
}

#[test]
fn restored_volume_keeps_a_failed_repair_and_loses_its_repair_request() {
    for (resource, name) in
        [(resources::ALLOTMENTS, "local"), (resources::REPLICATED_VOLUMES, "mirrored")]
    {
        let status = json!({"phase": "Ready", "repair": {"request": "1", "failed": true}});
        let before = json!({"metadata": {"annotations": {REPAIR_REQUEST: "2"}}, "spec": {}, "status": status});
        let after = moved(resource, name, before).pop().unwrap();
        assert_eq!(object::annotation(&after, REPAIR_REQUEST), None);
        assert_eq!(after["status"]["repair"]["failed"], true);
    }
}

#[test]
fn deletion_of_a_claim_in_use_is_cancelled() {
    let claim = json!({"metadata": {"deletionTimestamp": "2027-01-01T00:00:00Z"}, "spec": {}});
    assert_eq!(
        object::deletion_timestamp(&moved(resources::PERSISTENT_VOLUME_CLAIMS, "data", claim)[0]),
        None
    );
}

#[test]
fn rewritten_objects_keep_unknown_fields_and_tolerate_nulls() {
    for (resource, name) in [
        (resources::PODS, "a"),
        (resources::PERSISTENT_VOLUMES, "a"),
        (resources::ALLOTMENTS, "local"),
        (resources::REPLICATED_VOLUMES, "mirrored"),
        (resources::REPLICATED_VOLUMES, "other"),
    ] {
        let spec = json!({"future": [1], "csi": null, "nfs": null, "copies": null, "claim": null});
        let before = json!({"spec": spec, "status": {"phase": "Ready", "inSync": null}});
        assert_eq!(moved(resource, name, before).pop().unwrap()["spec"]["future"], json!([1]));
    }
}
