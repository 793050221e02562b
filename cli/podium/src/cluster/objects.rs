//! The API objects that commands read, as the views of [`podium_views`].
//!
//! A view is never written back: a command that updates an object changes its JSON, which keeps the unknown fields.
//! [`WithJson`] holds both forms.

mod with_json;

use podium_views::Lease;
use serde::Deserialize;

use crate::connect::Api;

pub(crate) use podium_views::{
    Claim, ClaimSpec, Condition, Log, Machine, Metadata, Node, PartialObject, Pod, PodState,
    Resources, Service, ServicePort, Storage, StorageClass, Subject, Trouble, Workload,
};
pub(crate) use with_json::WithJson;

/// API path of the Machine collection.
pub(crate) const MACHINES: &str = "/apis/podium.dev/v1/machines";
/// API path of the Node collection.
pub(crate) const NODES: &str = "/api/v1/nodes";
const LEADER: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/podium-leader";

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
