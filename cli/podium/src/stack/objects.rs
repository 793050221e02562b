//! The parts of API objects that the stack commands read.
//!
//! Every field is optional and enumerations are strings, because the cluster may run another release. These types are
//! never written back: an update starts from [`Object::json`], which keeps the unknown fields.

mod pod;
mod workload;

use std::collections::BTreeMap;

use podium_compose::names;
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde_json::Value;

use crate::connect::api::decode;
pub(super) use pod::Pod;
pub(super) use workload::Workload;

pub(super) const CLAIM: &str = "PersistentVolumeClaim";
pub(super) const WORKLOADS: [&str; 3] = ["Deployment", "DaemonSet", "Job"];

/// An object of any kind, live or desired.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct Object {
    pub(super) kind: String,
    pub(super) metadata: Metadata,
    /// The complete object, for requests and comparisons.
    pub(super) json: Value,
    view: View,
}

#[derive(Clone, Debug, PartialEq)]
enum View {
    Claim(Box<Claim>),
    Pod(Box<Pod>),
    Service(Box<Service>),
    Workload(Box<Workload>),
    Other,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) uid: String,
    pub(super) generation: u64,
    pub(super) owner_references: Vec<Reference>,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
    deletion_timestamp: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Reference {
    pub(super) kind: String,
    pub(super) name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub(crate) struct Conditions(Vec<Condition>);

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
    reason: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub(super) metadata: Metadata,
    pub(super) spec: ServiceSpec,
    status: ServiceStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct ServiceSpec {
    pub(super) r#type: String,
    pub(super) ports: Vec<ServicePort>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ServicePort {
    pub(super) port: i32,
    pub(super) protocol: String,
    pub(super) node_port: Option<i32>,
    pub(super) target_port: IntOrString,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceStatus {
    load_balancer: LoadBalancerStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct LoadBalancerStatus {
    ingress: Vec<LoadBalancerIngress>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct LoadBalancerIngress {
    ip: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Claim {
    pub(super) metadata: Metadata,
    pub(super) spec: ClaimSpec,
    pub(super) status: ClaimStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClaimSpec {
    pub(super) storage_class_name: String,
    resources: ClaimResources,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct ClaimResources {
    requests: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct ClaimStatus {
    pub(super) phase: String,
}

impl TryFrom<Value> for Object {
    type Error = anyhow::Error;

    fn try_from(json: Value) -> anyhow::Result<Self> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Header {
            kind: String,
            metadata: Metadata,
        }

        let read = || {
            let Header { kind, metadata } = decode(&json)?;
            let view = match kind.as_str() {
                CLAIM => View::Claim(decode(&json)?),
                "Pod" => View::Pod(decode(&json)?),
                "Service" => View::Service(decode(&json)?),
                kind if WORKLOADS.contains(&kind) => View::Workload(decode(&json)?),
                _ => View::Other,
            };
            anyhow::Ok((kind, metadata, view))
        };
        // Serde keeps only the outermost message of this error.
        let (kind, metadata, view) =
            read().map_err(|error| anyhow::anyhow!("{}", error.root_cause()))?;
        Ok(Self { kind, metadata, json, view })
    }
}

impl Object {
    pub(super) fn from_desired(object: &podium_compose::Object) -> anyhow::Result<Self> {
        object.to_json().try_into()
    }

    pub(super) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(super) fn is_one_of(&self, kinds: &[&str]) -> bool {
        kinds.contains(&self.kind.as_str())
    }

    /// Returns `kind/name`, as kubectl writes it.
    pub(super) fn describe(&self) -> String {
        format!("{}/{}", self.kind.to_ascii_lowercase(), self.name())
    }

    pub(super) fn as_claim(&self) -> Option<&Claim> {
        if let View::Claim(claim) = &self.view { Some(claim) } else { None }
    }

    pub(super) fn as_pod(&self) -> Option<&Pod> {
        if let View::Pod(pod) = &self.view { Some(pod) } else { None }
    }

    pub(super) fn as_service(&self) -> Option<&Service> {
        if let View::Service(service) = &self.view { Some(service) } else { None }
    }

    pub(super) fn as_workload(&self) -> Option<&Workload> {
        if let View::Workload(workload) = &self.view { Some(workload) } else { None }
    }
}

impl Metadata {
    /// Returns an annotation's value, or an empty string.
    pub(super) fn annotation(&self, key: &str) -> &str {
        self.annotations.get(key).map_or("", String::as_str)
    }

    /// Returns a label's value, or an empty string.
    pub(super) fn label(&self, key: &str) -> &str {
        self.labels.get(key).map_or("", String::as_str)
    }

    /// Returns the stack whose label the object has, or an empty string.
    pub(super) fn stack(&self) -> &str {
        self.label(names::STACK)
    }

    /// Returns the Compose service whose label the object has, or an empty string.
    pub(super) fn service(&self) -> &str {
        self.label(names::SERVICE)
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    /// Whether the object is part of the stack. One with an owner has only inherited the label.
    pub(super) fn belongs_to(&self, stack: &str) -> bool {
        self.stack() == stack && self.owner_references.is_empty()
    }
}

impl Conditions {
    pub(super) fn is_true(&self, r#type: &str) -> bool {
        self.0.iter().any(|condition| condition.r#type == r#type && condition.status == "True")
    }

    pub(super) fn has_reason(&self, reason: &str) -> bool {
        self.0.iter().any(|condition| condition.reason == reason)
    }
}

impl Service {
    /// Lists the addresses of its load balancer.
    pub(super) fn list_addresses(&self) -> impl Iterator<Item = &str> {
        self.status.load_balancer.ingress.iter().map(|ingress| ingress.ip.as_str())
    }

    pub(super) fn has_address(&self) -> bool {
        !self.status.load_balancer.ingress.is_empty()
    }

    /// Returns the AddressPool that it requests, or an empty string.
    pub(super) fn address_pool(&self) -> &str {
        self.metadata.annotation(names::ADDRESS_POOL)
    }

    /// Whether it has the node port that `port` asks for.
    pub(super) fn holds_node_port(&self, port: &ServicePort) -> bool {
        port.node_port.is_some()
            && self.spec.ports.iter().any(|held| held.node_port == port.node_port)
    }
}

impl Claim {
    /// Returns the requested size, or an empty string.
    pub(super) fn size(&self) -> &str {
        self.spec.resources.requests.get("storage").map_or("", String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn object_keeps_its_null_and_unknown_fields() {
        let json = json!({"kind": "Service", "metadata": {"name": "web", "labels": null},
            "spec": {"type": "AddedLater", "addedLater": null, "ports": null}});
        let object: Object = decode(&json).unwrap();
        assert_eq!(object.json, json);
        assert_eq!(object.as_service().unwrap().spec.r#type, "AddedLater");
    }

    #[test]
    fn field_of_another_type_is_an_error_with_its_cause() {
        let error = decode::<Object>(&json!({"kind": "Job", "status": {"conditions": 7}}));
        assert_eq!(
            format!("{:#}", error.unwrap_err()),
            "cannot decode the API response: invalid type: integer `7`, expected a sequence"
        );
    }
}
