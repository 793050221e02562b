//! The names that a running or interrupted restore has reserved in a namespace.
//!
//! Only a restore may create an object with a reserved name, and a new pod that uses one gets a scheduling gate. So no
//! controller recreates a claim while it is replaced, and no pod starts on incomplete data.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::kind::resources;
use crate::object::{self, list_at};
use crate::{GroupResource, ObjectKey};

/// The annotation of the Namespace, and the name of the scheduling gate.
pub const NAME: &str = "podium.dev/restoring";

/// The UID of the object that is being replaced, by reserved name. It is empty if the name was free.
pub type Reservations = BTreeMap<ObjectKey, String>;

/// Reads the annotation, which has a line `RESOURCE/NAME=UID` for each name. Only core resources are reserved.
#[must_use]
pub fn read(namespace: &Value) -> Reservations {
    let parse = |line: &str| {
        let (resource, rest) = line.split_once('/')?;
        let (name, uid) = rest.split_once('=')?;
        Some((
            ObjectKey::new(GroupResource::named("", resource), object::name(namespace), name),
            uid.to_owned(),
        ))
    };
    object::annotation(namespace, NAME).unwrap_or_default().lines().filter_map(parse).collect()
}

/// Returns the value of the annotation, or `None` if nothing is reserved.
#[must_use]
pub fn format(reservations: &Reservations) -> Option<String> {
    let lines: Vec<String> = reservations
        .iter()
        .map(|(key, uid)| format!("{}/{}={uid}", key.resource.resource, key.name))
        .collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

/// Returns the claims, Secrets and ConfigMaps that the containers of a pod spec read.
#[must_use]
pub fn list_inputs(namespace: &str, spec: &Value) -> BTreeSet<ObjectKey> {
    let containers =
        list_at(spec, &["initContainers"]).iter().chain(list_at(spec, &["containers"]));
    let volumes = list_at(spec, &["volumes"]).iter();
    let projections = volumes.clone().flat_map(|volume| list_at(volume, &["projected", "sources"]));
    let variables = containers
        .clone()
        .flat_map(|container| list_at(container, &["env"]))
        .map(|variable| &variable["valueFrom"]);
    let imports = containers.flat_map(|container| list_at(container, &["envFrom"]));
    let sources = volumes.chain(projections).chain(variables).chain(imports);
    sources
        .filter_map(Value::as_object)
        .flatten()
        .filter_map(|(field, reference)| resolve_input(namespace, field, reference))
        .collect()
}

/// Returns the object that a field of a volume or a variable source refers to, if it is a claim, a Secret or a
/// ConfigMap.
fn resolve_input(namespace: &str, field: &str, reference: &Value) -> Option<ObjectKey> {
    let resource = match field {
        "configMap" | "configMapKeyRef" | "configMapRef" => resources::CONFIG_MAPS,
        "secret" | "secretKeyRef" | "secretRef" => resources::SECRETS,
        "persistentVolumeClaim" => resources::PERSISTENT_VOLUME_CLAIMS,
        _ => return None,
    };
    let name =
        ["name", "secretName", "claimName"].iter().find_map(|field| reference[field].as_str())?;
    Some(ObjectKey::new(resource, namespace, name))
}

/// Finds a reserved name that a pod uses.
#[must_use]
pub fn find_awaited(pod: &Value, reservations: &Reservations) -> Option<ObjectKey> {
    list_inputs(object::namespace(pod), &pod["spec"])
        .into_iter()
        .find(|key| reservations.contains_key(key))
}

#[must_use]
pub fn is_gated(pod: &Value) -> bool {
    list_at(pod, &["spec", "schedulingGates"]).iter().any(|gate| gate["name"] == NAME)
}

/// Keeps a pod from being scheduled.
pub fn gate(pod: &mut Value) {
    if !is_gated(pod) {
        let mut gates = list_at(pod, &["spec", "schedulingGates"]).to_vec();
        gates.push(json!({"name": NAME}));
        pod["spec"]["schedulingGates"] = gates.into();
    }
}

/// Returns the merge patch that removes a pod's gate, if it no longer uses a reserved name.
#[must_use]
pub fn ungate(pod: &Value, reservations: &Reservations) -> Option<Value> {
    if !is_gated(pod) || find_awaited(pod, reservations).is_some() {
        return None;
    }
    let others: Vec<&Value> = list_at(pod, &["spec", "schedulingGates"])
        .iter()
        .filter(|gate| gate["name"] != NAME)
        .collect();
    Some(json!({"metadata": {"uid": object::uid(pod)}, "spec": {"schedulingGates": others}}))
}
