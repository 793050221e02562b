//! Computes independently, from the store's history, what a simulated worker's watch cache must contain.
//!
//! At its revision the cache must have all cluster-wide objects, its node's pods, and trimmed versions of other Nodes and Machines. It must
//! have exactly the objects that those pods reference, at that revision or a later one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use podium_store::{Record, View};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use serde_json::Value;

use crate::consistency::{History, KeyState, same_record};

/// The result of checking a cache.
pub(super) enum Verdict {
    /// The cache is correct.
    Sound,
    /// An object is missing, which a deletion not yet in the history may explain.
    Unexplained(String),
    /// The cache is incorrect.
    Broken(String),
}

/// The expected contents of a worker's cache.
struct Expected<'a> {
    exactly: BTreeMap<&'a Arc<str>, &'a KeyState>,
    referred: BTreeSet<String>,
}

/// Checks a node's cache against the history, which must have reached the cache's revision.
pub(super) fn judge(view: &View, name: &str, history: &History) -> Verdict {
    let revision = view.revision().0;
    let Expected { mut exactly, mut referred } = expected(name, revision, history);
    for record in view.range("") {
        let fine = match exactly.remove(&record.key) {
            Some(known) if is_of_another(&record.key, name) => is_digest(record, known),
            Some(known) => same_record(record, known),
            None => referred.remove(&*record.key) && was_or_became(record, revision, history),
        };
        if !fine {
            let known = history.at(&record.key, revision);
            return Verdict::Broken(format!("has {record:?} at {revision}, where it is {known:?}"));
        }
    }
    if let Some((key, known)) = exactly.first_key_value() {
        return Verdict::Broken(format!("lacks {key} at {revision}: {known:?}"));
    }
    let lost = |key: &&String| {
        let later = history.moments(key, revision, history.end());
        later.into_iter().all(|at| history.at(key, at).is_some())
    };
    match referred.iter().find(lost) {
        None => Verdict::Sound,
        Some(key) => Verdict::Unexplained(format!("lacks {key} at {revision}")),
    }
}

/// Returns whether this node caches only a trimmed object under the key.
pub(super) fn is_of_another(key: &str, name: &str) -> bool {
    ObjectKey::parse(key).is_some_and(|key| {
        [resources::NODES, resources::MACHINES].contains(&key.resource) && key.name != name
    })
}

fn is_digest(record: &Record, known: &KeyState) -> bool {
    let [digest, whole] = [&record.value[..], &known.value[..]]
        .map(|json| serde_json::from_slice::<Value>(json).unwrap_or_default());
    let way = [
        "/metadata/name",
        "/spec/podCIDR",
        "/spec/identityKey",
        "/spec/voting",
        "/status/addresses",
    ];
    let field = |object: &Value, path| object.pointer(path).cloned().unwrap_or_default();
    way.into_iter().all(|path| field(&digest, path) == field(&whole, path))
        && digest.pointer("/status/conditions").is_none()
}

fn was_or_became(record: &Record, revision: u64, history: &History) -> bool {
    let at = record.mod_revision.0.max(revision);
    history.at(&record.key, at).is_some_and(|known| same_record(record, known))
}

fn expected<'a>(name: &str, revision: u64, history: &'a History) -> Expected<'a> {
    let common = ["namespaces", "nodes", "machines", "services", "endpointslices"];
    let here = format!("\"nodeName\":\"{name}\"");
    let mut expected = Expected { exactly: BTreeMap::new(), referred: BTreeSet::new() };
    for (key, known) in history.state(revision) {
        let Some(object) = ObjectKey::parse(key) else { continue };
        let resource = &*object.resource.resource;
        if common.contains(&resource) {
            expected.exactly.insert(key, known);
        }
        // Stored JSON is canonical, so a substring check avoids decoding.
        let bound = resource == "pods"
            && std::str::from_utf8(&known.value).is_ok_and(|json| json.contains(&here));
        if bound {
            let pod: Value = serde_json::from_slice(&known.value).unwrap_or_default();
            if pod["spec"]["nodeName"] == name {
                expected.exactly.insert(key, known);
                expected.referred.extend(referred(&object.namespace, &pod));
            }
        }
    }
    expected
}

/// Returns the keys that a pod references through volumes, the only form that the workload uses.
fn referred(namespace: &str, pod: &Value) -> Vec<String> {
    let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    let key = |resource, name: &Value| {
        let name = name.as_str()?.to_owned();
        Some(ObjectKey::new(resource, namespace, name).storage_key())
    };
    volumes
        .filter_map(|volume| {
            key(resources::CONFIG_MAPS, &volume["configMap"]["name"])
                .or_else(|| key(resources::SECRETS, &volume["secret"]["secretName"]))
        })
        .collect()
}
