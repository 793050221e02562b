//! A Service, as commands read it.

use std::collections::BTreeMap;

use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use serde::Deserialize;

use super::Metadata;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Service {
    pub(crate) metadata: Metadata,
    pub(crate) spec: ServiceSpec,
    status: ServiceStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServiceSpec {
    pub(crate) r#type: String,
    pub(crate) selector: BTreeMap<String, String>,
    pub(crate) ports: Vec<ServicePort>,
    #[serde(rename = "clusterIP")]
    pub(crate) cluster_ip: String,
    #[serde(rename = "clusterIPs")]
    pub(crate) cluster_ips: Vec<String>,
    #[serde(rename = "externalIPs")]
    pub(crate) external_ips: Vec<String>,
    #[serde(rename = "loadBalancerIP")]
    pub(crate) load_balancer_ip: Option<String>,
    pub(crate) load_balancer_class: Option<String>,
    pub(crate) load_balancer_source_ranges: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ServicePort {
    pub(crate) port: i32,
    pub(crate) protocol: String,
    pub(crate) node_port: Option<i32>,
    pub(crate) target_port: IntOrString,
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

impl Service {
    /// Lists the addresses of its load balancer.
    pub(crate) fn list_addresses(&self) -> impl Iterator<Item = &str> {
        self.status.load_balancer.ingress.iter().map(|ingress| ingress.ip.as_str())
    }

    pub(crate) fn is_headless(&self) -> bool {
        self.spec.cluster_ip == "None"
    }

    pub(crate) fn has_address(&self) -> bool {
        !self.status.load_balancer.ingress.is_empty()
    }

    /// Whether it has the node port that `port` asks for.
    pub(crate) fn holds_node_port(&self, port: &ServicePort) -> bool {
        port.node_port.is_some()
            && self.spec.ports.iter().any(|held| held.node_port == port.node_port)
    }
}
