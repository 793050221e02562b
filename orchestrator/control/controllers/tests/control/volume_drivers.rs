use podium_types::kind::resources::{
    ALLOTMENTS, CSI_STORAGE_CAPACITIES, MACHINES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES,
};
use podium_types::storage::SELECTED_NODE;
use podium_types::{ObjectKey, Propagation, object};
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::objects::{self, node_key};
use crate::{assert_at_rest, cluster};

const GIB: u64 = 1 << 30;

/// Creates a cluster in which n1 has 4 GiB free and n2 has 8 GiB. The class `local` is WaitForFirstConsumer; `now` and `kept` are
/// Immediate.
pub(super) fn with_disks() -> Cluster {
    let mut cluster = cluster(2);
    if cluster.api.get(&objects::namespace_key("kube-system")).is_none() {
        cluster.put(objects::namespace("kube-system"));
    }
    for (node, bytes) in [("n1", 4 * GIB), ("n2", 8 * GIB)] {
        cluster.put(json!({"apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": node}, "spec": {}}));
        let room = json!({"status": {"room": [{"bytes": bytes}]}});
        cluster.patch(&ObjectKey::new(MACHINES, "", node), Some("status"), room);
    }
    let spec = json!({"attachRequired": false, "storageCapacity": true});
    cluster.put(storage("CSIDriver", "local.podium.dev", json!({"spec": spec})));
    for (name, mode, policy) in [
        ("local", "WaitForFirstConsumer", "Delete"),
        ("now", "Immediate", "Delete"),
        ("kept", "Immediate", "Retain"),
    ] {
        let class = json!({"provisioner": "local.podium.dev", "volumeBindingMode": mode, "reclaimPolicy": policy, "allowVolumeExpansion": true});
        cluster.put(storage("StorageClass", name, class));
    }
    cluster.settle();
    cluster
}

fn storage(kind: &str, name: &str, mut object: Value) -> Value {
    object["apiVersion"] = json!("storage.k8s.io/v1");
    object["kind"] = json!(kind);
    object["metadata"] = json!({"name": name});
    object
}

/// Creates a 1 GiB ReadWriteOnce PVC, with overrides from `spec`.
pub(super) fn claim(cluster: &mut Cluster, name: &str, class: &str, spec: &Value) -> ObjectKey {
    let mut claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "namespace": "default"},
        "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    for (field, value) in spec.as_object().expect("fields") {
        claim["spec"][field] = value.clone();
    }
    cluster.put(claim);
    cluster.settle();
    ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, "default", name)
}

/// Simulates the nodes creating, expanding and erasing volumes until no Allotment (storage request) has work left.
pub(super) fn run_nodes(cluster: &mut Cluster) {
    loop {
        cluster.settle();
        let answer = |(key, it): (ObjectKey, Value)| {
            let bytes = it["spec"]["bytes"].as_u64().filter(|bytes| *bytes > 0).unwrap_or(GIB);
            let phase = if it["spec"]["erase"] == true { "Erased" } else { "Ready" };
            let is_said = it["status"]["phase"] == phase && it["status"]["bytes"] == bytes;
            (!is_said).then(|| (key, json!({"phase": phase, "bytes": bytes, "message": null})))
        };
        let Some((key, status)) = cluster.api.list(&ALLOTMENTS).into_iter().find_map(answer) else {
            return;
        };
        cluster.patch(&key, Some("status"), json!({"status": status}));
    }
}

fn only_allotment(cluster: &Cluster) -> (ObjectKey, Value) {
    let [only] = cluster.api.list(&ALLOTMENTS).try_into().expect("one Allotment");
    only
}

fn report_status(cluster: &mut Cluster, status: &Value) {
    let (key, _) = only_allotment(cluster);
    cluster.patch(&key, Some("status"), json!({"status": status}));
    cluster.settle();
}

fn conditions(cluster: &Cluster, claim: &ObjectKey) -> Vec<Value> {
    object::list_at(&cluster.status(claim), &["conditions"])
        .iter()
        .map(|it| it["type"].clone())
        .collect()
}

fn pod_with(cluster: &mut Cluster, claim: &str) {
    let mut pod = objects::pod("user", "user", 10);
    pod["spec"]["volumes"] =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
    cluster.put(pod);
    cluster.settle();
}

#[test]
fn local_volume_goes_to_node_with_space_and_is_erased_before_its_pv_is_removed() {
    let mut cluster = with_disks();
    assert_eq!(cluster.names(&CSI_STORAGE_CAPACITIES).len(), 6);
    let key = claim(
        &mut cluster,
        "data",
        "local",
        &json!({"resources": {"requests": {"storage": "6Gi"}}}),
    );
    assert!(cluster.names(&ALLOTMENTS).is_empty(), "it waits for a pod");
    pod_with(&mut cluster, "data");
    assert!(cluster.names(&PERSISTENT_VOLUMES).is_empty(), "the node has not answered");
    run_nodes(&mut cluster);
    assert_eq!(cluster.status(&key)["capacity"]["storage"], "6Gi");
    assert_eq!(cluster.pod("user")["spec"]["nodeName"], "n2");

    cluster.delete_pod("user");
    cluster.delete(&key, Propagation::Background);
    cluster.settle();
    assert_eq!(only_allotment(&cluster).1["spec"]["erase"], true);
    assert_eq!(cluster.names(&PERSISTENT_VOLUMES).len(), 1);
    run_nodes(&mut cluster);
    assert!(cluster.names(&PERSISTENT_VOLUMES).is_empty() && cluster.names(&ALLOTMENTS).is_empty());
    assert_at_rest(&cluster);
}

#[test]
fn pvc_is_rescheduled_when_node_lacks_space() {
    let mut cluster = with_disks();
    let key = claim(&mut cluster, "data", "local", &json!({}));
    pod_with(&mut cluster, "data");
    let first = only_allotment(&cluster).1["spec"]["nodeName"].clone();
    report_status(&mut cluster, &json!({"phase": "Refused", "message": "no room"}));
    assert_ne!(
        cluster.api.get(&key).expect("the claim")["metadata"]["annotations"][SELECTED_NODE],
        first
    );
    assert_eq!(cluster.event_messages("ProvisioningFailed").len(), 1);
    cluster.settle_for(std::time::Duration::from_secs(5));
    run_nodes(&mut cluster);
    assert_eq!(cluster.status(&key)["phase"], "Bound");
    assert_ne!(only_allotment(&cluster).1["spec"]["nodeName"], first);
    assert_at_rest(&cluster);
}

#[test]
fn volume_data_is_erased_only_on_request_and_when_no_pv_uses_it() {
    let mut cluster = with_disks();
    let key = claim(&mut cluster, "data", "kept", &json!({}));
    run_nodes(&mut cluster);
    let (allotment, _) = only_allotment(&cluster);
    cluster.delete(&key, Propagation::Background);
    cluster.delete(
        &ObjectKey::new(PERSISTENT_VOLUMES, "", allotment.name.clone()),
        Propagation::Background,
    );
    run_nodes(&mut cluster);
    assert!(cluster.names(&PERSISTENT_VOLUMES).is_empty());
    assert_eq!(cluster.status(&allotment)["phase"], "Ready", "it is retained");
    cluster.delete(&allotment, Propagation::Background);
    run_nodes(&mut cluster);
    assert!(cluster.names(&ALLOTMENTS).is_empty());

    claim(&mut cluster, "used", "now", &json!({}));
    run_nodes(&mut cluster);
    cluster.delete(&only_allotment(&cluster).0, Propagation::Background);
    cluster.settle();
    report_status(&mut cluster, &json!({"phase": "Erased"}));
    assert_ne!(only_allotment(&cluster).1["spec"]["erase"], true, "its volume holds it");
    assert_at_rest(&cluster);
}

#[test]
fn pvc_deleted_before_binding_leaks_nothing() {
    let mut cluster = with_disks();
    let key = claim(&mut cluster, "data", "kept", &json!({}));
    only_allotment(&cluster);
    cluster.delete(&key, Propagation::Background);
    run_nodes(&mut cluster);
    assert!(cluster.names(&PERSISTENT_VOLUMES).is_empty() && cluster.names(&ALLOTMENTS).is_empty());
    assert_at_rest(&cluster);
}

#[test]
fn pvc_capacity_grows_after_node_expansion() {
    let mut cluster = with_disks();
    let key = claim(&mut cluster, "data", "now", &json!({}));
    run_nodes(&mut cluster);
    cluster.respec(&key, json!({"resources": {"requests": {"storage": "2Gi"}}}));
    cluster.settle();
    assert_eq!(conditions(&cluster, &key), ["Resizing"]);
    report_status(&mut cluster, &json!({"message": "no room"}));
    assert_eq!(conditions(&cluster, &key), ["ControllerResizeError"]);
    assert_eq!(cluster.status(&key)["capacity"]["storage"], "1Gi");
    run_nodes(&mut cluster);
    assert_eq!(cluster.status(&key)["capacity"]["storage"], "2Gi");
    assert!(conditions(&cluster, &key).is_empty());
    assert_at_rest(&cluster);
}

#[test]
fn pvc_on_lost_machine_reports_loss_and_is_not_reprovisioned() {
    let mut cluster = with_disks();
    let key = claim(&mut cluster, "data", "now", &json!({}));
    run_nodes(&mut cluster);
    report_status(&mut cluster, &json!({"phase": "Lost"}));
    assert_eq!(conditions(&cluster, &key), ["VolumeLost"]);
    report_status(&mut cluster, &json!({"phase": "Ready"}));
    assert!(conditions(&cluster, &key).is_empty());
    cluster.delete(&node_key("n2"), Propagation::Background);
    cluster.delete(&ObjectKey::new(MACHINES, "", "n2"), Propagation::Background);
    cluster.settle();
    assert_eq!(conditions(&cluster, &key), ["VolumeLost"]);
    assert_eq!(only_allotment(&cluster).1["spec"]["nodeName"], "n2");
    assert_eq!(cluster.names(&CSI_STORAGE_CAPACITIES).len(), 3);

    cluster.delete(&key, Propagation::Background);
    cluster.settle();
    assert!(cluster.names(&PERSISTENT_VOLUMES).is_empty() && cluster.names(&ALLOTMENTS).is_empty());
    assert_at_rest(&cluster);
}

#[test]
fn unsupported_pvc_field_is_reported() {
    let mut cluster = with_disks();
    claim(&mut cluster, "shared", "now", &json!({"accessModes": ["ReadWriteMany"]}));
    assert!(cluster.names(&ALLOTMENTS).is_empty());
    assert!(
        cluster.event_messages("ProvisioningFailed")[0].to_string().contains("spec.accessModes")
    );
}

#[test]
fn unsupported_pvc_reserves_no_capacity() {
    let mut cluster = with_disks();
    let selected = |cluster: &Cluster, key: &ObjectKey| {
        cluster.api.get(key).expect("the claim")["metadata"]["annotations"][SELECTED_NODE].clone()
    };
    let large = json!({"resources": {"requests": {"storage": "6Gi"}}});
    let mut many = large.clone();
    many["accessModes"] = json!(["ReadWriteMany"]);
    let shared = claim(&mut cluster, "shared", "local", &many);
    let mut pod = objects::pod("sharer", "sharer", 10);
    pod["spec"]["volumes"] =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": "shared"}}]);
    cluster.put(pod);
    cluster.settle();
    assert!(selected(&cluster, &shared).is_null());
    assert!(
        cluster.event_messages("ProvisioningFailed")[0].to_string().contains("spec.accessModes")
    );

    // Select a node, as a third-party scheduler would.
    cluster.patch(&shared, None, json!({"metadata": {"annotations": {SELECTED_NODE: "n2"}}}));
    cluster.settle_for(std::time::Duration::from_secs(5));
    assert!(selected(&cluster, &shared).is_null());

    let data = claim(&mut cluster, "data", "local", &large);
    pod_with(&mut cluster, "data");
    run_nodes(&mut cluster);
    assert_eq!(cluster.status(&data)["phase"], "Bound", "n2 has room for one of the two");
}

#[test]
fn nfs_volume_under_a_restore_hold_is_neither_used_nor_erased() {
    let mut cluster = with_disks();
    let parameters = json!({"server": "files.example.org", "share": "/export"});
    let class = json!({"provisioner": "nfs.podium.dev", "parameters": parameters});
    cluster.put(storage("StorageClass", "nfs", class));
    let data = claim(&mut cluster, "data", "nfs", &json!({}));
    run_nodes(&mut cluster);
    let [volume, allotment] = [PERSISTENT_VOLUMES, ALLOTMENTS].map(|resource| {
        let (key, mut object) = cluster.api.list(&resource).remove(0);
        podium_types::restore_hold::hold(&resource, &mut object);
        cluster.patch(&key, None, object);
        key
    });
    pod_with(&mut cluster, "data");
    let pod = ObjectKey::new(podium_types::kind::resources::PODS, "default", "user");
    let status = cluster.status(&pod).to_string();
    assert!(status.contains("podium backup take-over"), "{status}");
    // No node responds from here on, so an erase request would keep the Allotment.
    for key in [pod, data, volume, allotment] {
        cluster.delete(&key, Propagation::Background);
        cluster.settle();
    }
    assert!(cluster.names(&ALLOTMENTS).is_empty());
}

#[test]
fn nfs_directory_is_created_and_removed_by_any_ready_node() {
    let mut cluster = with_disks();
    let parameters = json!({"server": "files.example.org", "share": "/export"});
    let class = json!({"provisioner": "nfs.podium.dev", "parameters": parameters, "mountOptions": ["vers=4.1"]});
    cluster.put(storage("StorageClass", "nfs", class));
    let key = claim(&mut cluster, "shared", "nfs", &json!({"accessModes": ["ReadWriteMany"]}));
    run_nodes(&mut cluster);
    let (name, volume) = cluster.api.list(&PERSISTENT_VOLUMES).remove(0);
    assert_eq!(volume["spec"]["csi"]["volumeAttributes"]["subDir"], name.name);
    assert!(
        volume["spec"]["nodeAffinity"].is_null()
            && volume["spec"]["mountOptions"] == json!(["vers=4.1"])
    );
    cluster.delete(&node_key("n1"), Propagation::Background);
    cluster.delete(&key, Propagation::Background);
    cluster.settle();
    let spec = &only_allotment(&cluster).1["spec"];
    assert_eq!((&spec["nodeName"], &spec["erase"]), (&json!("n2"), &json!(true)));
    run_nodes(&mut cluster);
    assert!(cluster.names(&PERSISTENT_VOLUMES).is_empty());
}

#[test]
fn deleted_volume_is_erased_only_after_its_node_has_unmounted_it() {
    let mut cluster = with_disks();
    let key = claim(&mut cluster, "data", "local", &json!({}));
    pod_with(&mut cluster, "data");
    run_nodes(&mut cluster);
    let node = node_key(cluster.pod("user")["spec"]["nodeName"].as_str().expect("scheduled"));
    let name = format!("kubernetes.io/csi/local.podium.dev^{}", only_allotment(&cluster).0.name);
    cluster.patch(&node, Some("status"), json!({"status": {"volumesInUse": [name]}}));

    cluster.delete_pod("user");
    cluster.delete(&key, Propagation::Background);
    cluster.settle();
    assert!(cluster.names(&PERSISTENT_VOLUME_CLAIMS).is_empty());
    assert_ne!(only_allotment(&cluster).1["spec"]["erase"], true);

    cluster.patch(&node, Some("status"), json!({"status": {"volumesInUse": null}}));
    cluster.settle();
    assert_eq!(only_allotment(&cluster).1["spec"]["erase"], true);
}

#[test]
fn volume_in_the_trash_is_kept_until_a_claim_needs_its_space() {
    let mut cluster = with_disks();
    let six = json!({"resources": {"requests": {"storage": "6Gi"}}});
    let report_room = |cluster: &mut Cluster, bytes: u64| {
        cluster.patch(
            &ObjectKey::new(MACHINES, "", "n2"),
            Some("status"),
            json!({"status": {"room": [{"bytes": bytes}]}}),
        );
    };
    let old = claim(&mut cluster, "old", "now", &six);
    run_nodes(&mut cluster);
    report_room(&mut cluster, 2 * GIB);
    let (trashed, _) = only_allotment(&cluster);
    let uid = object::uid(&cluster.api.get(&old).unwrap()).to_owned();
    cluster.patch(
        &trashed,
        None,
        json!({"metadata": {"labels": {podium_types::trash::VOLUME_LABEL: uid}}}),
    );
    cluster.delete(&old, Propagation::Background);
    run_nodes(&mut cluster);
    assert!(cluster.names(&PERSISTENT_VOLUMES).is_empty());
    assert_eq!(cluster.status(&trashed)["phase"], "Ready");

    let imported = claim(&mut cluster, "imported", "now", &six);
    cluster.patch(
        &imported,
        None,
        json!({"metadata": {"labels": {podium_types::trash::EVICTION: "off"}}}),
    );
    let (refused, _) =
        cluster.api.list(&ALLOTMENTS).into_iter().find(|(key, _)| *key != trashed).unwrap();
    cluster.patch(
        &refused,
        Some("status"),
        json!({"status": {"phase": "Refused", "message": "no room"}}),
    );
    cluster.settle();
    assert!(cluster.event_messages("TrashEvicted").is_empty());
    cluster.delete(&imported, Propagation::Background);
    run_nodes(&mut cluster);

    let new = claim(&mut cluster, "new", "now", &six);
    let (wanted, _) =
        cluster.api.list(&ALLOTMENTS).into_iter().find(|(key, _)| *key != trashed).unwrap();
    cluster.patch(
        &wanted,
        Some("status"),
        json!({"status": {"phase": "Refused", "message": "no room"}}),
    );
    cluster.settle();
    assert_eq!(cluster.api.get(&trashed).unwrap()["spec"]["erase"], true);
    report_room(&mut cluster, 8 * GIB);
    run_nodes(&mut cluster);
    cluster.settle_for(std::time::Duration::from_secs(5));
    run_nodes(&mut cluster);
    assert_eq!(cluster.status(&new)["phase"], "Bound");
    assert_eq!(cluster.event_messages("TrashEvicted").len(), 1);
    assert_at_rest(&cluster);
}

#[test]
fn temporary_clone_gives_way_first_and_also_if_eviction_is_off() {
    use podium_types::trash::{CLONE_OF, EVICTION, VOLUME_DELETED_AT, VOLUME_LABEL};
    for (eviction, has_source, erased) in
        [("on", true, "clone"), ("off", true, "clone"), ("on", false, "real"), ("off", false, "")]
    {
        let mut cluster = with_disks();
        let source = claim(&mut cluster, "source", "missing", &json!({}));
        let uid = object::uid(&cluster.api.get(&source).unwrap()).to_owned();
        let six = json!({"resources": {"requests": {"storage": "6Gi"}}});
        claim(&mut cluster, "new", "now", &six);
        let (wanted, _) = only_allotment(&cluster);
        for (name, annotations) in [
            ("real", json!({VOLUME_DELETED_AT: "1"})),
            ("clone", json!({VOLUME_DELETED_AT: "2", CLONE_OF: uid})),
        ] {
            let metadata =
                json!({"name": name, "labels": {VOLUME_LABEL: name}, "annotations": annotations});
            let allotment = json!({"apiVersion": "podium.dev/v1", "kind": "Allotment", "metadata": metadata, "spec": {"nodeName": "n2"}});
            cluster.make_with(allotment, json!({"bytes": 6 * GIB}));
            let key = ObjectKey::new(ALLOTMENTS, "", name);
            cluster.patch(&key, None, json!({"metadata": {"finalizers": ["podium.dev/bytes"]}}));
            cluster.patch(
                &key,
                Some("status"),
                json!({"status": {"phase": "Ready", "bytes": 6 * GIB}}),
            );
        }
        if !has_source {
            cluster.delete(&source, Propagation::Background);
        }
        cluster.make_with(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kube-system", "labels": {EVICTION: eviction}}}), json!({}));
        cluster.patch(
            &ObjectKey::new(MACHINES, "", "n2"),
            Some("status"),
            json!({"status": {"room": [{"bytes": GIB}]}}),
        );
        cluster.patch(
            &wanted,
            Some("status"),
            json!({"status": {"phase": "Refused", "message": "no room"}}),
        );
        cluster.settle();
        let is_erased = |name: &&str| {
            cluster.api.get(&ObjectKey::new(ALLOTMENTS, "", *name)).unwrap()["spec"]["erase"]
                == true
        };
        assert_eq!(
            ["real", "clone"].into_iter().filter(is_erased).collect::<String>(),
            erased,
            "{eviction} {has_source}"
        );
    }
}

#[test]
fn claim_avoids_the_space_of_the_trash_and_waits_if_eviction_is_off() {
    use podium_types::trash::{EVICTION, VOLUME_LABEL};
    for (spare_node, eviction, expected) in [
        ("n1", "on", Some("n1")),
        ("n2", "on", Some("n2")),
        ("", "on", Some("n1")),
        ("", "off", None),
    ] {
        let mut cluster = with_disks();
        for node in ["n1", "n2"] {
            let room = if node == spare_node { 8 * GIB } else { GIB };
            cluster.patch(
                &ObjectKey::new(MACHINES, "", node),
                Some("status"),
                json!({"status": {"room": [{"bytes": room}]}}),
            );
            let metadata = json!({"name": node, "labels": {VOLUME_LABEL: node}});
            cluster.make_with(json!({"apiVersion": "podium.dev/v1", "kind": "Allotment", "metadata": metadata, "spec": {"nodeName": node}}), json!({"bytes": 6 * GIB}));
        }
        run_nodes(&mut cluster);
        cluster.patch(
            &ObjectKey::of_namespace("kube-system"),
            None,
            json!({"metadata": {"labels": {EVICTION: eviction}}}),
        );
        let key = claim(
            &mut cluster,
            "data",
            "local",
            &json!({"resources": {"requests": {"storage": "6Gi"}}}),
        );
        pod_with(&mut cluster, "data");
        cluster.settle();
        assert_eq!(
            object::annotation(
                &cluster.api.get(&key).unwrap(),
                podium_types::storage::SELECTED_NODE
            ),
            expected,
            "{spare_node} {eviction}"
        );
    }
}
