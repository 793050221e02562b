//! In-memory object store for tests. It applies the writes that the gateway controller plans.

use std::collections::{BTreeMap, BTreeSet};

use podium_gateway_routes::Cluster;
use podium_types::{GroupResource, ObjectKey, Step, object};
use serde_json::{Value, json};

#[derive(Default)]
pub(crate) struct Objects {
    pub(crate) all: BTreeMap<ObjectKey, Value>,
    writes: i64,
}

/// Builds a key from `name` or `namespace/name`. The default namespace is `infra`.
pub(crate) fn key(kind: &str, name: &str) -> ObjectKey {
    let group = match kind {
        "Service" | "ConfigMap" | "Secret" | "Namespace" | "Node" => "",
        "EndpointSlice" => "discovery.k8s.io",
        "Ingress" | "IngressClass" => "networking.k8s.io",
        "AccessPolicy" | "AddressPool" => "podium.dev",
        "SecurityPolicy" | "BackendTrafficPolicy" => "gateway.envoyproxy.io",
        _ => podium_types::gateway::GROUP,
    };
    let plural = format!("{}{}", kind.to_lowercase(), if kind.ends_with('s') { "es" } else { "s" });
    let plural = plural.replace("policys", "policies");
    let is_global = kind.ends_with("Class") || ["Namespace", "Node", "AddressPool"].contains(&kind);
    let (namespace, name) =
        name.split_once('/').unwrap_or((if is_global { "" } else { "infra" }, name));
    ObjectKey::new(GroupResource::named(group, &plural), namespace, name)
}

impl Objects {
    /// Creates or replaces an object as the API server would, one second after the previous write.
    pub(crate) fn put(&mut self, key: ObjectKey, mut new: Value) {
        self.writes += 1;
        let now = jiff::Timestamp::from_second(self.writes).expect("a time");
        let old = self.all.get(&key);
        podium_types::gateway::note_hosts(&mut new, old, now);
        let made = old.and_then(object::creation_timestamp).unwrap_or(now);
        if let Some(status) = old.and_then(|old| old.get("status")) {
            new["status"] = status.clone();
        }
        let given = json!({
            "name": key.name, "namespace": key.namespace, "uid": key.to_string(), "creationTimestamp": made,
            "generation": old.map_or(0, object::generation) + 1, "resourceVersion": self.writes.to_string(),
        });
        object::metadata_mut(&mut new).extend(given.as_object().cloned().expect("fields"));
        self.all.insert(key, new);
    }

    pub(crate) fn take(&mut self, step: Step) {
        match step {
            Step::Create { resource, object } => {
                self.put(object::key_of(resource, &object), object);
            }
            Step::Patch { key, patch, .. } => {
                let present = self.all.get_mut(&key).expect("an object");
                merge(present, patch);
            }
            Step::Delete { key, .. } => drop(self.all.remove(&key)),
            other => panic!("{other:?}"),
        }
    }
}

/// Applies a JSON merge patch.
fn merge(present: &mut Value, patch: Value) {
    let Value::Object(fields) = patch else { return *present = patch };
    for (name, value) in fields {
        if value.is_null() {
            object::ensure_map(present).remove(&name);
        } else {
            merge(object::ensure_map(present).entry(name).or_insert(Value::Null), value);
        }
    }
}

impl Cluster for Objects {
    fn list(&self, resource: &GroupResource, namespace: Option<&str>) -> Vec<Value> {
        let is_meant = |key: &ObjectKey| {
            key.resource == *resource && namespace.is_none_or(|it| it == key.namespace)
        };
        self.all.iter().filter(|(key, _)| is_meant(key)).map(|(_, it)| it.clone()).collect()
    }

    fn get(&self, key: &ObjectKey) -> Option<Value> {
        self.all.get(key).cloned()
    }

    fn list_custom_resources(&self) -> Vec<GroupResource> {
        let resources: BTreeSet<_> = self.all.keys().map(|key| key.resource.clone()).collect();
        resources.into_iter().collect()
    }

    fn slices(&self, service: &ObjectKey) -> Vec<Value> {
        let name = format!("{}/{}", service.namespace, service.name);
        self.get(&key("EndpointSlice", &name)).into_iter().collect()
    }
}
