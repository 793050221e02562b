//! The volumes report of a namespace: reduced copies of the PersistentVolumes and ReplicatedVolumes that are bound to
//! its claims.

use std::collections::BTreeSet;

use podium_store::View;
use podium_types::kind::resources;
use podium_types::object::{self, list_at, str_at};
use podium_types::{ObjectKey, trash};
use serde_json::{Map, Value, json};

use crate::stored_objects::lookup;

/// Builds the report: the bound PersistentVolumes, their ReplicatedVolumes, and which of the replicas' nodes are Ready.
pub(super) fn report(state: &View, namespace: &str) -> Value {
    let mut persistent = Vec::new();
    let mut replicated = Vec::new();
    for claim in super::list(state, &resources::PERSISTENT_VOLUME_CLAIMS, namespace) {
        let Some(volume) = find_bound_volume(state, &claim) else { continue };
        let storage = trash::find_storage(&volume)
            .filter(|key| key.resource == resources::REPLICATED_VOLUMES)
            .and_then(|key| lookup(state)(&key));
        replicated.extend(storage.map(|storage| reduce_replicated(&storage, &claim)));
        persistent.push(json!({
            "metadata": pick(&volume["metadata"], &["name"]),
            "spec": pick(&volume["spec"], &["capacity", "claimRef", "nodeAffinity", "storageClassName"]),
            "status": pick(&volume["status"], &["phase"]),
        }));
    }
    let replicas = replicated.iter().flat_map(|volume| list_at(volume, &["spec", "copies"]));
    let mut ready: BTreeSet<&str> =
        replicas.filter_map(|replica| replica["nodeName"].as_str()).collect();
    ready.retain(|node| is_ready(state, node));
    json!({"persistentVolumes": persistent, "replicatedVolumes": replicated, "readyNodes": ready})
}

/// A claim can name any volume, so only the volume's reference back to this very claim shows that it is bound.
fn find_bound_volume(state: &View, claim: &Value) -> Option<Value> {
    let name = str_at(claim, &["spec", "volumeName"])?;
    let volume = lookup(state)(&ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name))?;
    let is_bound = str_at(&volume, &["spec", "claimRef", "uid"]) == Some(object::uid(claim))
        && str_at(&volume, &["spec", "claimRef", "namespace"]) == Some(object::namespace(claim));
    is_bound.then_some(volume)
}

/// Leaves out the replicas' error messages, which describe a whole disk, and their exports. The stored name of the
/// claim is replaced, because a restore may have moved the volume from another namespace.
fn reduce_replicated(volume: &Value, claim: &Value) -> Value {
    let mut spec = pick(&volume["spec"], &["bytes", "erase", "replicas"]);
    spec["claim"] = json!(format!("{}/{}", object::namespace(claim), object::name(claim)));
    let placements = list_at(volume, &["spec", "copies"]).iter();
    spec["copies"] =
        placements.map(|replica| pick(replica, &["erase", "id", "nodeName"])).collect();
    let mut status =
        pick(&volume["status"], &["bytes", "epoch", "inSync", "open", "serving", "writer"]);
    let replicas = list_at(volume, &["status", "copies"]).iter();
    status["copies"] = replicas
        .map(|replica| pick(replica, &["bytes", "id", "lag", "phase", "wasInSync"]))
        .collect();
    if let Some(rollback) = volume["status"].get("rollback") {
        status["rollback"] = pick(rollback, &["resolved"]);
    }
    json!({"metadata": pick(&volume["metadata"], &["name"]), "spec": spec, "status": status})
}

fn pick(object: &Value, fields: &[&str]) -> Value {
    let present =
        fields.iter().filter_map(|field| Some(((*field).to_owned(), object.get(field)?.clone())));
    Value::Object(present.collect::<Map<_, _>>())
}

fn is_ready(state: &View, node: &str) -> bool {
    let node = lookup(state)(&ObjectKey::new(resources::NODES, "", node)).unwrap_or_default();
    let conditions = list_at(&node, &["status", "conditions"]);
    conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}
