//! Defines which objects a node needs and may read (the counterpart of the graph in Kubernetes' Node authorizer): every
//! object of certain resources, the pods bound to the node, and the objects that those pods reference.
//!
//! Shared by the authorizer (for Secret access), the API server's watch stream to worker nodes, and the node agent. To
//! support another kind that pods reference, add a field to [`References`]. Objects reached through a PVC are in
//! [`pvcs`].

pub mod pvcs;

use std::collections::BTreeSet;

use serde_json::Value;

use crate::kinds::resources;
use crate::object::str_at;
use crate::{GroupResource, ObjectKey};

/// Resources of which every node receives all objects.
pub const CLUSTER_WIDE: [GroupResource; 28] = [
    resources::NAMESPACES,
    resources::NODES,
    resources::MACHINES,
    resources::SERVICES,
    resources::ENDPOINT_SLICES,
    resources::SERVICE_CIDRS,
    resources::POD_NETWORKS,
    resources::CLUSTER_TRUST_BUNDLES,
    resources::NETWORK_POLICIES,
    resources::POD_ROSTERS,
    resources::STUB_DOMAINS,
    resources::ANNOUNCEMENTS,
    resources::BGP_PEERS,
    resources::TELEMETRY_EXPORTS,
    resources::CSI_DRIVERS,
    resources::RUNTIME_CLASSES,
    resources::INGRESS_CLASSES,
    resources::INGRESSES,
    resources::ACCESS_POLICIES,
    crate::gateway::GATEWAY_CLASSES,
    crate::gateway::GATEWAYS,
    crate::gateway::HTTP_ROUTES,
    crate::gateway::GRPC_ROUTES,
    crate::gateway::TLS_ROUTES,
    crate::gateway::TCP_ROUTES,
    crate::gateway::UDP_ROUTES,
    crate::gateway::BACKEND_TLS_POLICIES,
    crate::gateway::REFERENCE_GRANTS,
];

/// Whether a pod is bound to the node of this name.
#[must_use]
pub fn is_bound_to(pod: &Value, node: &str) -> bool {
    str_at(pod, &["spec", "nodeName"]) == Some(node)
}

/// The names of the objects that a pod spec references, all in the pod's namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct References {
    pub config_maps: BTreeSet<String>,
    /// The names of the referenced Secrets, including image pull Secrets.
    pub secrets: BTreeSet<String>,
    /// Whether the pod uses ClusterTrustBundles. They are not listed, because a pod can select them by label and every
    /// node has all of them.
    pub trust_bundles: bool,
}

/// Fields that contain a ConfigMap reference.
const CONFIG_MAP_FIELDS: [&str; 3] = ["configMap", "configMapRef", "configMapKeyRef"];
/// Fields that contain a Secret reference.
const SECRET_FIELDS: [&str; 5] =
    ["secret", "secretRef", "secretKeyRef", "imagePullSecrets", "nodePublishSecretRef"];

impl References {
    /// Collects the references anywhere in a pod's `spec`.
    #[must_use]
    pub fn from_pod_spec(spec: &Value) -> Self {
        let mut references = Self::default();
        references.walk(spec);
        references
    }

    /// Rewrites all references to one ConfigMap in a pod's `spec`.
    pub fn rename_config_map(spec: &mut Value, from: &str, to: &str) {
        match spec {
            Value::Object(map) => {
                for (field, child) in map {
                    if CONFIG_MAP_FIELDS.contains(&field.as_str()) && child["name"] == from {
                        child["name"] = to.into();
                    }
                    Self::rename_config_map(child, from, to);
                }
            }
            Value::Array(list) => {
                list.iter_mut().for_each(|item| Self::rename_config_map(item, from, to));
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }

    /// Iterates over the resource and name of each reference.
    pub fn iter(&self) -> impl Iterator<Item = (GroupResource, &String)> {
        let config_maps = self.config_maps.iter().map(|name| (resources::CONFIG_MAPS, name));
        config_maps.chain(self.secrets.iter().map(|name| (resources::SECRETS, name)))
    }

    /// The storage keys of the referenced objects, for a pod in `namespace`.
    #[must_use]
    pub fn keys(&self, namespace: &str) -> BTreeSet<String> {
        let key = |(resource, name): (GroupResource, &String)| {
            ObjectKey::new(resource, namespace, name.clone()).storage_key()
        };
        self.iter().map(key).collect()
    }

    /// Whether the given object is referenced.
    #[must_use]
    pub fn include(&self, resource: &GroupResource, name: &str) -> bool {
        self.iter()
            .any(|(other_resource, other_name)| other_resource == *resource && other_name == name)
    }

    /// Whether a pod spec can reference objects of this resource.
    #[must_use]
    pub fn may_include(resource: &GroupResource) -> bool {
        [resources::CONFIG_MAPS, resources::SECRETS].contains(resource)
    }

    /// Adds the references in a value and in everything nested in it.
    fn walk(&mut self, value: &Value) {
        match value {
            Value::Object(map) => {
                for (field, child) in map {
                    if CONFIG_MAP_FIELDS.contains(&field.as_str()) {
                        self.config_maps.extend(names(child, "name"));
                    }
                    if SECRET_FIELDS.contains(&field.as_str()) {
                        self.secrets.extend(names(child, "name"));
                        self.secrets.extend(names(child, "secretName"));
                    }
                    self.trust_bundles |= field == "clusterTrustBundle";
                    self.walk(child);
                }
            }
            Value::Array(list) => list.iter().for_each(|child| self.walk(child)),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }
}

/// Returns the string in `field` of a reference, or of each reference in a list.
fn names(reference: &Value, field: &str) -> Vec<String> {
    let name =
        |value: &Value| value[field].as_str().filter(|name| !name.is_empty()).map(str::to_owned);
    match reference {
        Value::Array(list) => list.iter().filter_map(name).collect(),
        single => name(single).into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_config_map_and_secret_references_are_found() {
        let spec = json!({
            "imagePullSecrets": [{"name": "registry"}, {"name": ""}],
            "volumes": [
                {"name": "a", "configMap": {"name": "volume"}},
                {"name": "b", "secret": {"secretName": "volume"}},
                {"name": "c", "projected": {"sources": [{"configMap": {"name": "part"}}, {"secret": {"name": "part"}}]}},
                {"name": "d", "projected": {"sources": [{"clusterTrustBundle": {"name": "roots"}}]}},
            ],
            "containers": [{
                "name": "configMap",
                "envFrom": [{"configMapRef": {"name": "all"}}, {"secretRef": {"name": "all"}}],
                "env": [{"name": "X", "valueFrom": {"configMapKeyRef": {"name": "one", "key": "k"}}},
                        {"name": "Y", "valueFrom": {"secretKeyRef": {"name": "one", "key": "k"}}}],
            }],
        });
        let of = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let References { config_maps, secrets, trust_bundles } = References::from_pod_spec(&spec);
        assert!(trust_bundles);
        assert_eq!(config_maps, of(&["volume", "part", "all", "one"]));
        assert_eq!(secrets, of(&["registry", "volume", "part", "all", "one"]));
    }

    #[test]
    fn spec_without_references_yields_none() {
        assert_eq!(
            References::from_pod_spec(&json!({"containers": [{"name": "secret"}]})),
            References::default()
        );
    }
}
