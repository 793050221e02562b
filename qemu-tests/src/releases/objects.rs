//! A listing of all stored API objects, for comparison before and after an upgrade.

use std::collections::BTreeMap;

use anyhow::ensure;
use serde_json::Value;

use crate::scenario::Rig;

/// Resources whose objects expire or are computed on request.
const TRANSIENT: [&str; 4] = ["events", "leases", "troubles", "componentstatuses"];
/// Resources whose objects are replaced when pods move.
pub const PER_POD: [&str; 5] =
    ["pods", "endpoints", "endpointslices", "podrosters", "volumeattachments"];

/// Objects by URL path.
pub struct Objects(pub BTreeMap<String, Value>);

impl Objects {
    /// Lists every resource in the discovery documents.
    pub fn list(rig: &mut Rig) -> anyhow::Result<Self> {
        rig.until("a listing of all objects", |rig| Self::try_list(rig).map(Some))
    }

    fn try_list(rig: &mut Rig) -> anyhow::Result<Self> {
        let api = rig.cluster.api()?;
        let get = |path: &str| -> anyhow::Result<Value> { api.get(path)?.json() };
        let groups = get("/apis")?;
        let groups = items(&groups["groups"]).filter(|it| it["name"] != "metrics.k8s.io");
        let prefixes =
            groups.map(|it| format!("/apis/{}", string(&it["preferredVersion"]["groupVersion"])));
        let mut objects = BTreeMap::new();
        for prefix in prefixes.chain(["/api/v1".to_owned()]) {
            for resource in items(&get(&prefix)?["resources"]) {
                let plural = string(&resource["name"]);
                if TRANSIENT.contains(&plural) || !items(&resource["verbs"]).any(|it| it == "list")
                {
                    continue;
                }
                for object in items(&get(&format!("{prefix}/{plural}"))?["items"]) {
                    let name = string(&object["metadata"]["name"]);
                    let path = match object["metadata"]["namespace"].as_str() {
                        Some(namespace) => {
                            format!("{prefix}/namespaces/{namespace}/{plural}/{name}")
                        }
                        None => format!("{prefix}/{plural}/{name}"),
                    };
                    objects.insert(path, object.clone());
                }
            }
        }
        Ok(Self(objects))
    }

    pub fn without(mut self, resources: &[&str]) -> Self {
        self.0.retain(|path, _| !resources.contains(&resource(path)));
        self
    }

    /// Checks that every object still exists with its UID, and that the application's objects have kept all their fields.
    pub fn verify(&self, rig: &mut Rig) -> anyhow::Result<()> {
        let current = Self::list(rig)?;
        let mut problems = Vec::new();
        for (path, before) in &self.0 {
            let Some(after) = current.0.get(path) else {
                problems.push(format!("{path} is missing"));
                continue;
            };
            let mut fields = vec!["/metadata/uid"];
            if path.contains("/namespaces/default/") || path.ends_with(".example.org") {
                fields.extend(["/metadata/labels", "/spec", "/data", "/binaryData", "/type"]);
            }
            for field in fields {
                let [old, new] =
                    [before, after].map(|it| it.pointer(field).unwrap_or(&Value::Null));
                if !contains(new, old) {
                    problems.push(format!("{path}: {field} changed from {old} to {new}"));
                }
            }
        }
        ensure!(problems.is_empty(), "{}", problems.join("\n"));
        println!("all {} objects are intact", self.0.len());
        Ok(())
    }
}

/// Equality, except that a newer release may add fields with defaults.
fn contains(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (_, Value::Null) => true,
        (Value::Object(_), Value::Object(old)) => {
            old.iter().all(|(key, it)| contains(&new[key], it))
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| contains(new, old))
        }
        _ => new == old,
    }
}

fn resource(path: &str) -> &str {
    path.rsplit('/').nth(1).unwrap_or_default()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
