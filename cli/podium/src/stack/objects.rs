//! An object of a stack, of any kind. `podium_views::stack` has the accessors that apply only to stacks.

use podium_compose::names;
use podium_types::stack_annotations::DNS_PEERS;
use serde::Deserialize;
use serde_json::Value;

use crate::cluster::objects::{Claim, Metadata, PartialObject, Pod, Service, Workload};
use crate::connect::api::decode;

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

impl TryFrom<Value> for Object {
    type Error = anyhow::Error;

    fn try_from(json: Value) -> anyhow::Result<Self> {
        let read = || {
            let PartialObject { kind, metadata, .. } = decode(&json)?;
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

    /// Whether a deployment of the stack has created the object. Its label is not enough: owned objects inherit that, and
    /// `kubectl expose` copies it.
    pub(super) fn belongs_to(&self, stack: &str) -> bool {
        let metadata = &self.metadata;
        if metadata.stack() != stack || !metadata.owner_references.is_empty() {
            return false;
        }
        if let Some(name) = metadata.annotation(names::OBJECT) {
            return name == self.name();
        }
        // The objects of 0.4.0 and of printed manifests lack the annotation.
        match self.kind.as_str() {
            CLAIM => !metadata.source().is_empty(),
            "AddressPool" => true,
            "Ingress" => false,
            "Secret" if self.name() == super::registry::SECRET => true,
            "Service" if metadata.annotation(DNS_PEERS).is_some() => true,
            _ => names::is_generated(self.name(), metadata.service()),
        }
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
    fn copy_of_a_stacks_labels_or_annotations_does_not_belong_to_it() {
        let belongs = |kind: &str, name: &str, annotations: Value| {
            let labels = json!({names::STACK: "shop", names::SERVICE: "web"});
            let object = json!({"kind": kind, "metadata": {"name": name, "labels": labels, "annotations": annotations}});
            Object::try_from(object).unwrap().belongs_to("shop")
        };
        assert!(belongs("Ingress", "web", json!({names::OBJECT: "web"})));
        assert!(!belongs("Deployment", "web-copy", json!({names::OBJECT: "web"})));
        assert!(belongs("Service", "web", json!({})) && belongs("Service", "web-ports", json!({})));
        assert!(
            !belongs("Service", "web-public", json!({})) && !belongs("Ingress", "web", json!({}))
        );
    }

    #[test]
    fn field_of_another_type_is_an_error_with_its_cause() {
        let error = decode::<Object>(&json!({"kind": "Job", "status": {"conditions": 7}}));
        assert_eq!(
            format!("{:#}", error.unwrap_err()),
            "cannot decode the API response: status.conditions: invalid type: integer `7`, expected a sequence"
        );
    }
}
