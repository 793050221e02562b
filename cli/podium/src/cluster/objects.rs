//! The parts of API objects that commands read, with one type for each kind.
//!
//! A cluster may run an older or a newer release, and the source of an import may be any Kubernetes cluster. Every field
//! is therefore optional, and enumerations are strings. These types are never written back: a command that updates an
//! object changes its JSON, which keeps the unknown fields. [`WithJson`] holds both forms.

mod condition;
mod container;
mod machine;
mod metadata;
mod node;
mod pod;
mod service;
mod storage;
mod trouble;
mod with_json;
mod workload;

use serde::Deserialize;

use crate::connect::Api;

pub(crate) use condition::{Condition, Conditions};
pub(crate) use container::{Container, ContainerStatus};
pub(crate) use machine::Machine;
pub(crate) use metadata::{Metadata, Reference};
pub(crate) use node::{Node, Resources};
pub(crate) use pod::{Pod, PodState};
pub(crate) use service::{Service, ServicePort};
pub(crate) use storage::{Claim, ClaimSpec, Storage, StorageClass};
pub(crate) use trouble::{Log, Subject, Trouble};
pub(crate) use with_json::WithJson;
pub(crate) use workload::Workload;

/// API path of the Machine collection.
pub(crate) const MACHINES: &str = "/apis/podium.dev/v1/machines";
/// API path of the Node collection.
pub(crate) const NODES: &str = "/api/v1/nodes";
const LEADER: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/podium-leader";

/// An object of any kind, of which only the metadata is read.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PartialObject {
    pub(crate) metadata: Metadata,
}

/// One page of a list.
#[derive(Deserialize)]
pub(crate) struct Page<T> {
    #[serde(default)]
    pub(crate) metadata: ListMetadata,
    #[serde(default = "Vec::new")]
    pub(crate) items: Vec<T>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ListMetadata {
    pub(crate) remaining_item_count: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Lease {
    spec: LeaseSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LeaseSpec {
    holder_identity: String,
}

pub(crate) fn list_machines(api: &Api) -> anyhow::Result<Vec<Machine>> {
    api.items_as(MACHINES)
}

pub(crate) fn list_nodes(api: &Api) -> anyhow::Result<Vec<Node>> {
    api.items_as(NODES)
}

/// Returns the holder of the leader Lease, if any.
pub(crate) fn find_leader(api: &Api) -> Option<String> {
    let lease: Lease = api.read_as(LEADER).ok()?;
    Some(lease.spec.holder_identity).filter(|leader| !leader.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::connect::api::decode;

    #[test]
    fn machine_tolerates_absent_null_and_unknown_fields() {
        let machine: Machine = decode(&json!({
            "metadata": {"name": "n1", "labels": null},
            "spec": {"voting": "AddedLater", "addedLater": 1},
            "status": {"os": null, "version": null, "conditions": [{"type": "Ready", "status": "True"}]},
        }))
        .unwrap();
        assert_eq!(machine.name(), "n1");
        assert_eq!(machine.spec.voting.as_deref(), Some("AddedLater"));
        assert_eq!(machine.status.version, "");
        assert!(machine.is_ready() && !machine.is_voter());
    }

    #[test]
    fn claim_tolerates_a_numeric_size() {
        let claim =
            json!({"spec": {"volumeName": "v", "resources": {"requests": {"storage": 1024}}}});
        assert_eq!(decode::<Claim>(&claim).unwrap().spec.volume_name.as_deref(), Some("v"));
    }

    #[test]
    fn field_of_another_type_is_an_error() {
        assert!(decode::<Machine>(&json!({"status": {"voter": "yes"}})).is_err());
    }
}
