//! The parts of the kinds that an import reads in depth.
//!
//! The imported objects stay JSON trees, because they are of every kind and keep all their fields. The source may be
//! any Kubernetes cluster, so every field here is optional, and enumerations are strings. An object that cannot be
//! decoded is a finding or an error: it may be the one that restricts access.

use std::collections::BTreeMap;

use podium_types::LabelSelector;
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) annotations: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Service {
    pub(super) metadata: Metadata,
    pub(super) spec: ServiceSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ServiceSpec {
    pub(super) r#type: String,
    pub(super) selector: BTreeMap<String, String>,
    pub(super) ports: Vec<ServicePort>,
    #[serde(rename = "externalIPs")]
    pub(super) external_ips: Vec<String>,
    #[serde(rename = "loadBalancerIP")]
    pub(super) load_balancer_ip: Option<String>,
    pub(super) load_balancer_class: Option<String>,
    pub(super) load_balancer_source_ranges: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ServicePort {
    pub(super) port: i32,
}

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

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Container {
    pub(super) ports: Vec<ContainerPort>,
    pub(super) env: Vec<Variable>,
    pub(super) env_from: Vec<IgnoredAny>,
    pub(super) volume_mounts: Vec<VolumeMount>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContainerPort {
    pub(super) name: String,
    pub(super) container_port: i32,
    pub(super) host_port: i32,
    #[serde(rename = "hostIP")]
    pub(super) host_ip: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Variable {
    pub(super) name: String,
    pub(super) value: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct VolumeMount {
    pub(super) mount_path: String,
}

/// A subject of a RoleBinding or ClusterRoleBinding.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Subject {
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) namespace: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Claim {
    pub(super) spec: ClaimSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClaimSpec {
    pub(super) volume_name: Option<String>,
    pub(super) storage_class_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct StorageClass {
    pub(super) provisioner: String,
    pub(super) volume_binding_mode: String,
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

/// Describes an object that cannot be decoded, for a finding.
pub(super) fn describe_undecodable(name: &str, error: &anyhow::Error) -> String {
    format!("{name}, which cannot be decoded ({})", error.root_cause())
}
