//! Simulated CSI drivers and node volume mounting. They follow the API protocols and store no data.
//!
//! They poll the simulator's record of the store's history and send requests over the faulty network, so like real sidecars they are slow,
//! stale and repetitive.

use std::collections::BTreeSet;

use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::LOCAL_DRIVER;
use podium_types::object::{annotation, finalizers, list_at, uid};
use podium_types::storage::{self, PROVISIONED_BY, PROVISIONER, SELECTED_NODE};
use serde_json::{Value, json};

use crate::agent::disks::LOCAL;
use crate::agent::drawn;
use crate::api_client::{ApiClient, Outcome, Request};
use crate::cluster::Cluster;
use crate::executor;
use crate::invariants::{Invariants, is_deleting, is_over, text};
use crate::runtime::Sleep;

/// A driver whose volumes need attachment and are reachable from all nodes.
pub(crate) const FAR: &str = "far.sim";
/// A driver whose volumes need no attachment.
pub(crate) const NEAR: &str = "near.sim";

/// Provisioner and attacher of both drivers.
pub(crate) async fn serve(cluster: Cluster, access: ApiClient) {
    loop {
        Sleep::after(drawn(200, 2_000)).await;
        let requests: Vec<Request> = {
            let rules = cluster.rules();
            let claims = rules
                .of("persistentvolumeclaims")
                .filter_map(|(key, it)| provision(&rules, key, it));
            let volumes = rules.of("persistentvolumes").filter_map(|(key, it)| delete(key, it));
            let attachments = rules.of("volumeattachments").filter_map(|(key, it)| attach(key, it));
            claims.chain(volumes).chain(attachments).collect()
        };
        for request in requests {
            access.call(request).await;
        }
    }
}

/// Builds a single-writer PersistentVolume.
pub(crate) fn volume(name: &str, driver: &str, class: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "storageClassName": class,
            "csi": {"driver": driver, "volumeHandle": name},
        },
    })
}

fn provision(rules: &Invariants, key: &ObjectKey, claim: &Value) -> Option<Request> {
    let (driver, name) = (annotation(claim, PROVISIONER)?, format!("pvc-{}", uid(claim)));
    let is_made =
        rules.objects().contains_key(&ObjectKey::new(resources::PERSISTENT_VOLUMES, "", &name));
    if driver == LOCAL_DRIVER || is_made || !text(claim, "/spec/volumeName").is_empty() {
        return None;
    }
    let mut object = volume(&name, driver, storage::class_of(claim));
    object["metadata"]["annotations"] = json!({PROVISIONED_BY: driver});
    object["spec"]["persistentVolumeReclaimPolicy"] = json!("Delete");
    object["spec"]["claimRef"] =
        json!({"namespace": key.namespace, "name": key.name, "uid": uid(claim)});
    if driver == NEAR {
        let node = annotation(claim, SELECTED_NODE)?;
        if executor::with(|core| core.one_in(4)) {
            let patch =
                json!({"metadata": {"uid": uid(claim), "annotations": {SELECTED_NODE: null}}});
            return Some(Request::Patch { key: key.clone(), part: None, patch });
        }
        let term =
            json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
        object["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
    }
    Some(Request::Create { resource: resources::PERSISTENT_VOLUMES, object })
}

/// Deletes a released volume, as its driver or an administrator would. The built-in driver handles its own.
fn delete(key: &ObjectKey, volume: &Value) -> Option<Request> {
    let goes = text(volume, "/status/phase") == "Released"
        && !is_deleting(volume)
        && text(volume, "/spec/csi/driver") != LOCAL_DRIVER;
    goes.then(|| Request::Delete {
        key: key.clone(),
        uid: Some(uid(volume).to_owned()),
        grace_seconds: None,
        propagation: None,
    })
}

fn attach(key: &ObjectKey, attachment: &Value) -> Option<Request> {
    let (part, mut patch) = match (is_deleting(attachment), finalizers(attachment).next()) {
        (true, _) => (None, json!({"metadata": {"finalizers": null}})),
        (false, None) => (None, json!({"metadata": {"finalizers": ["far.sim/attached"]}})),
        (false, Some(_)) if attachment["status"]["attached"] == true => return None,
        (false, Some(_)) => (Some("status"), json!({"status": {"attached": true}})),
    };
    patch["metadata"]["uid"] = json!(uid(attachment));
    Some(Request::Patch { key: key.clone(), part, patch })
}

/// Maintains a node's list of volumes in use.
pub(crate) async fn open(cluster: Cluster, node: String, access: ApiClient) {
    let key = ObjectKey::new(resources::NODES, "", &node);
    loop {
        Sleep::after(drawn(500, 4_000)).await;
        let (wanted, said) = {
            let rules = cluster.rules();
            (needed(&rules, &node), rules.objects().get(&key).map(in_use))
        };
        if said.is_none_or(|said| said == wanted) {
            continue;
        }
        let Outcome::Done { object, .. } = access.call(Request::Get { key: key.clone() }).await
        else {
            continue;
        };
        let patch = json!({
            "metadata": {"resourceVersion": object["metadata"]["resourceVersion"]}, "status": {"volumesInUse": wanted},
        });
        access.call(Request::Patch { key: key.clone(), part: Some("status"), patch }).await;
    }
}

fn in_use(node: &Value) -> BTreeSet<String> {
    list_at(node, &["status", "volumesInUse"])
        .iter()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

/// The unique names of the volumes of a node's pods.
fn needed(rules: &Invariants, node: &str) -> BTreeSet<String> {
    let get = |resource, namespace: &str, name: &str| {
        rules.objects().get(&ObjectKey::new(resource, namespace, name))
    };
    let volume = |namespace: &str, claim: &str| {
        let claim = get(resources::PERSISTENT_VOLUME_CLAIMS, namespace, claim)?;
        storage::unique_name(get(
            resources::PERSISTENT_VOLUMES,
            "",
            text(claim, "/spec/volumeName"),
        )?)
    };
    let pods =
        rules.of("pods").filter(|(_, pod)| text(pod, "/spec/nodeName") == node && !is_over(pod));
    let claims = pods
        .flat_map(|(key, pod)| storage::claims_of(pod).into_iter().map(move |claim| (key, claim)));
    claims.filter_map(|(pod, claim)| volume(&pod.namespace, &claim)).collect()
}

/// Returns the first unconverged volume state. Every PVC must be bound or await a consumer, no volume may leak, and each node must have
/// exactly the volumes that its pods need.
pub(crate) fn unrest(rules: &Invariants) -> Option<String> {
    let is_needed =
        |name: &String| rules.of("pods").any(|(_, pod)| storage::claims_of(pod).contains(name));
    let unbound = rules.of("persistentvolumeclaims").find(|(key, claim)| {
        text(claim, "/status/phase") != "Bound"
            && (!["late", LOCAL].contains(&storage::class_of(claim)) || is_needed(&key.name))
    });
    let left = || {
        rules
            .of("persistentvolumes")
            .find(|(_, it)| !matches!(text(it, "/status/phase"), "Available" | "Bound"))
    };
    if let Some((key, object)) = unbound.or_else(left) {
        return Some(format!("{key} is not bound: {object}"));
    }
    rules.of("nodes").find_map(|(key, node)| {
        let listed = list_at(node, &["status", "volumesAttached"]).iter();
        let listed: BTreeSet<String> = listed.map(|it| text(it, "/name").to_owned()).collect();
        let attached = rules
            .of("volumeattachments")
            .filter(|(_, it)| it["spec"]["nodeName"] == *key.name)
            .count();
        let wanted = needed(rules, &key.name);
        let is_right =
            listed == wanted && attached == wanted.iter().filter(|it| it.contains(FAR)).count();
        (!is_right).then(|| {
            format!("{key} needs {wanted:?}, may open {listed:?}, and has {attached} attachments")
        })
    })
}
