//! Invariants of API objects, checked at every revision of the simulated store's history.
//!
//! Submodules cover object lifecycle, bindings, replicas, workloads, addresses, storage and quotas. Controllers may act on a stale cache,
//! so bounds that a user can lower (replicas, surge) use their maximum within [`MEMORY`].

mod address;
mod binding;
pub(crate) mod load_balancer;
mod object_lifecycle;
mod quota;
mod replicas;
pub(crate) mod storage;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_store::{Record, View};
use podium_types::ObjectKey;
use serde_json::Value;

use crate::consistency::{KeyChange, Violation};

/// Maximum age of a controller's decision: the request timeout plus the driver's fence.
pub(crate) const MEMORY: Duration = Duration::from_secs(45);

/// One change of one object.
pub(crate) struct Change<'a> {
    pub(crate) key: &'a ObjectKey,
    pub(crate) before: Option<&'a Value>,
    pub(crate) after: Option<&'a Value>,
    pub(crate) at: Duration,
}

/// All objects at one revision, and what the rules remember of the past.
#[derive(Default)]
pub struct Invariants {
    objects: BTreeMap<ObjectKey, Value>,
    bindings: binding::Bindings,
    replicas: replicas::Replicas,
    addresses: address::Addresses,
    quotas: quota::Quotas,
    storage: storage::Storage,
    pub(crate) workloads: workloads::Workloads,
}

impl Invariants {
    /// Starts from a recovery survivor's view, without checking it.
    pub(crate) fn of_survivor(view: &View) -> Self {
        let object = |record: &Arc<Record>| {
            let value: Value = serde_json::from_slice(&record.value).ok()?;
            Some((ObjectKey::parse(&record.key)?, value))
        };
        Self { objects: view.range("").filter_map(object).collect(), ..Self::default() }
    }

    /// Applies one revision at virtual time `at`, and returns the first violated invariant.
    pub fn deliver(
        &mut self,
        revision: u64,
        facts: &[KeyChange],
        at: Duration,
    ) -> Result<(), Violation> {
        let mut namespaces = BTreeSet::new();
        for fact in facts {
            let Some(key) = ObjectKey::parse(&fact.key) else { continue };
            let after: Option<Value> = match &fact.value {
                None => None,
                Some(bytes) => match serde_json::from_slice(bytes) {
                    Ok(value) => Some(value),
                    Err(error) => {
                        return Err(rule(revision, format!("{key:?} is not JSON: {error}")));
                    }
                },
            };
            let before = match after {
                Some(after) => self.objects.insert(key.clone(), after),
                None => self.objects.remove(&key),
            };
            self.judge(&key, before.as_ref(), at).map_err(|what| rule(revision, what))?;
            namespaces.insert(key.namespace);
        }
        self.quotas.judge(&namespaces, &self.objects).map_err(|what| rule(revision, what))
    }

    fn judge(
        &mut self,
        key: &ObjectKey,
        before: Option<&Value>,
        at: Duration,
    ) -> Result<(), String> {
        let change = &Change { key, before, after: self.objects.get(key), at };
        object_lifecycle::judge(change, &self.objects)?;
        load_balancer::judge(change, &self.objects)?;
        self.bindings.judge(change, &self.objects)?;
        self.replicas.judge(change)?;
        self.storage.judge(change, &self.objects)?;
        self.workloads.judge(change, &self.objects)?;
        self.addresses.judge(change)
    }

    /// Every object, by key.
    #[must_use]
    pub fn objects(&self) -> &BTreeMap<ObjectKey, Value> {
        &self.objects
    }

    /// All objects of one resource.
    pub fn of<'a>(&'a self, resource: &'a str) -> impl Iterator<Item = (&'a ObjectKey, &'a Value)> {
        self.objects.iter().filter(move |(key, _)| key.resource.resource == resource)
    }
}

fn rule(revision: u64, what: String) -> Violation {
    Violation::Rule(format!("revision {revision}: {what}"))
}

/// The text at a JSON pointer; empty if there is none.
pub(crate) fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// The number at a JSON pointer.
pub(crate) fn number(object: &Value, pointer: &str) -> Option<i64> {
    object.pointer(pointer).and_then(Value::as_i64)
}

/// The uid of the object that controls this one.
pub(crate) fn controller(object: &Value) -> Option<&str> {
    let owners = object.pointer("/metadata/ownerReferences")?.as_array()?;
    owners.iter().find(|owner| owner["controller"] == true).map(|owner| text(owner, "/uid"))
}

/// Whether the object is marked for deletion.
pub(crate) fn is_deleting(object: &Value) -> bool {
    object.pointer("/metadata/deletionTimestamp").is_some_and(|time| !time.is_null())
}

/// Returns whether a pod is in a terminal phase.
pub(crate) fn is_over(pod: &Value) -> bool {
    matches!(text(pod, "/status/phase"), "Succeeded" | "Failed")
}

/// Returns a pod's CPU requests in millicores.
pub(crate) fn milli_cpu_of(pod: &Value) -> u64 {
    let containers = pod.pointer("/spec/containers").and_then(Value::as_array);
    let requests = |container| milli(text(container, "/resources/requests/cpu"));
    containers.into_iter().flatten().map(requests).sum()
}

/// A quantity in thousandths. Only the forms that the workload writes: `250m` and `2`.
pub(crate) fn milli(quantity: &str) -> u64 {
    match quantity.strip_suffix('m') {
        Some(milli) => milli.parse().unwrap_or(0),
        None => quantity.parse::<u64>().unwrap_or(0) * 1_000,
    }
}
