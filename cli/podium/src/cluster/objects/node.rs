//! A Node, as commands read it.

use podium_types::k8s::api::core::v1::Taint;
use podium_types::kinds::core::node::WITNESS;
use serde::Deserialize;
use serde_json::Value;

use super::machine::Address;
use super::{Conditions, Metadata};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Node {
    pub(crate) metadata: Metadata,
    pub(crate) spec: NodeSpec,
    pub(crate) status: NodeStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeSpec {
    pub(crate) unschedulable: bool,
    pub(crate) taints: Vec<Taint>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct NodeStatus {
    pub(crate) capacity: Resources,
    pub(crate) allocatable: Resources,
    pub(crate) addresses: Vec<Address>,
    pub(crate) node_info: NodeInfo,
    conditions: Conditions,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NodeInfo {
    #[serde(rename = "bootID")]
    pub(crate) boot_id: String,
}

/// Quantities, each a string or a number.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Resources {
    pub(crate) cpu: Value,
    pub(crate) memory: Value,
}

impl Node {
    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.spec.taints.iter().any(|taint| taint.key == WITNESS)
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.status.conditions.is_true("Ready")
    }
}
