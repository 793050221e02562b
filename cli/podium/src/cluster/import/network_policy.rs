//! A NetworkPolicy, as an import reads it.
//!
//! An invalid selector is a decoding error, which the import reports: that policy may be the one that restricts access.

use podium_types::LabelSelector;
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::cluster::objects::Metadata;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct NetworkPolicy {
    pub(super) metadata: Metadata,
    pub(super) spec: NetworkPolicySpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct NetworkPolicySpec {
    pub(super) pod_selector: Selector,
    pub(super) policy_types: Vec<String>,
    pub(super) ingress: Vec<IngressRule>,
}

/// A valid label selector. The default matches everything.
#[derive(Deserialize)]
#[serde(try_from = "Map<String, Value>")]
pub(super) struct Selector(LabelSelector);

/// An empty list matches all peers or ports.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct IngressRule {
    pub(super) from: Vec<Peer>,
    pub(super) ports: Vec<PolicyPort>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Peer {
    pub(super) ip_block: IpBlock,
    pub(super) namespace_selector: Option<Selector>,
    pub(super) pod_selector: Option<Selector>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct IpBlock {
    pub(super) cidr: String,
    pub(super) except: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct PolicyPort {
    pub(super) port: Option<IntOrString>,
    protocol: Option<String>,
}

impl PolicyPort {
    pub(super) fn is_tcp(&self) -> bool {
        self.protocol.as_deref().is_none_or(|protocol| protocol == "TCP")
    }
}

impl Selector {
    pub(super) fn matches(&self, object: &Value) -> bool {
        self.0.matches(object)
    }
}

impl Default for Selector {
    fn default() -> Self {
        Self(LabelSelector::everything())
    }
}

impl TryFrom<Map<String, Value>> for Selector {
    type Error = podium_types::selector::SelectorError;

    fn try_from(fields: Map<String, Value>) -> Result<Self, Self::Error> {
        LabelSelector::from_object(&fields.into()).map(Self)
    }
}
