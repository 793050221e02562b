//! Services, EndpointSlices, NetworkPolicies and Announcements.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use podium_types::LabelSelector;
use podium_types::k8s::api::networking;
use podium_types::kinds::podium::address_pool::AddressPool;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::decode::{read_map, record};
use crate::{Conditions, Decode, FieldError, Named, Object};

pub type Service = Object<ServiceSpec, ServiceStatus>;
pub type NetworkPolicy = Object<NetworkPolicySpec, IgnoredAny>;
/// A NetworkPolicy with all fields of its spec.
pub type FullNetworkPolicy = Object<networking::v1::NetworkPolicySpec, IgnoredAny>;
/// An address that some nodes announce. Its name is the address.
pub type Announcement = Object<AnnouncementSpec, IgnoredAny>;

/// A port, given by its number or name. It is displayed as in JSON.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub enum PortRef {
    Number(u16),
    Name(String),
    #[default]
    Unset,
}

/// A valid label selector. The default matches everything.
#[derive(Debug, Clone, PartialEq)]
pub struct Selector(pub LabelSelector);

serde_fields!(AddressPool, networking::v1::NetworkPolicySpec);

views! {
    struct ServiceSpec {
        r#type: String,
        selector: BTreeMap<String, String>,
        ports: Vec<ServicePort>,
        cluster_ip as "clusterIP": String,
        cluster_ips as "clusterIPs": Vec<String>,
        ip_families: Vec<String>,
        ip_family_policy: String,
        external_ips as "externalIPs": Vec<String>,
        external_name: String,
        publish_not_ready_addresses: bool,
        internal_traffic_policy: Option<String>,
        external_traffic_policy: String,
        health_check_node_port: Option<u16>,
        load_balancer_ip as "loadBalancerIP": Option<String>,
        load_balancer_class: Option<String>,
        load_balancer_source_ranges: Vec<String>,
    }

    struct ServicePort {
        name: String,
        protocol: String,
        app_protocol: Option<String>,
        port: u16,
        target_port: PortRef,
        node_port: Option<u16>,
    }

    struct ServiceStatus {
        conditions: Conditions,
        load_balancer: LoadBalancerStatus,
    }

    struct LoadBalancerStatus {
        ingress: Vec<LoadBalancerIngress>,
    }

    struct LoadBalancerIngress {
        ip: String,
        hostname: String,
    }

    struct EndpointSlice {
        ports: Vec<EndpointPort>,
        endpoints: Vec<Endpoint>,
    }

    struct EndpointPort {
        name: String,
        protocol: String,
        /// The API does not check its range.
        port: Option<i32>,
    }

    struct Endpoint {
        addresses: Vec<String>,
        conditions: EndpointConditions,
        target_ref: Named,
    }

    struct EndpointConditions {
        ready: Option<bool>,
        serving: bool,
        terminating: bool,
    }

    struct NetworkPolicySpec {
        pod_selector: Selector,
        policy_types: Vec<String>,
        ingress: Vec<PolicyIngressRule>,
    }

    /// An empty list matches all peers or ports.
    struct PolicyIngressRule {
        from: Vec<Peer>,
        ports: Vec<PolicyPort>,
    }

    struct Peer {
        ip_block: IpBlock,
        namespace_selector: Option<Selector>,
        pod_selector: Option<Selector>,
    }

    struct IpBlock {
        cidr: String,
        except: Option<Vec<String>>,
    }

    struct PolicyPort {
        port: PortRef,
        protocol: Option<String>,
    }

    struct AnnouncementSpec {
        /// Absent for the API's own address.
        service: Option<IgnoredAny>,
        announce: String,
        nodes: Vec<String>,
    }
}

impl Service {
    pub fn is_headless(&self) -> bool {
        self.spec.cluster_ip == "None"
    }

    pub fn is_external_name(&self) -> bool {
        self.spec.r#type == "ExternalName"
    }

    /// Returns the pod selector, unless it is absent or empty.
    pub fn selector(&self) -> Option<LabelSelector> {
        let labels = &self.spec.selector;
        (!labels.is_empty()).then(|| LabelSelector::from_map(&json!(labels)))
    }

    /// Finds a port by its own number or name, not by its `targetPort`.
    pub fn find_port(&self, reference: &PortRef) -> Option<&ServicePort> {
        self.spec.ports.iter().find(|port| match reference {
            PortRef::Number(number) => port.port == *number,
            PortRef::Name(name) => port.name == *name,
            PortRef::Unset => port.name.is_empty(),
        })
    }

    /// Lists the IP addresses of its load balancer. That of an entry with only a hostname is empty.
    pub fn list_addresses(&self) -> impl Iterator<Item = &str> {
        self.status.load_balancer.ingress.iter().map(|ingress| ingress.ip.as_str())
    }

    pub fn has_address(&self) -> bool {
        !self.status.load_balancer.ingress.is_empty()
    }

    /// Whether it has the node port that `port` asks for.
    pub fn holds_node_port(&self, port: &ServicePort) -> bool {
        port.node_port.is_some()
            && self.spec.ports.iter().any(|held| held.node_port == port.node_port)
    }
}

impl ServicePort {
    pub fn protocol_or_tcp(&self) -> &str {
        if self.protocol.is_empty() { "TCP" } else { &self.protocol }
    }
}

impl EndpointPort {
    pub fn number(&self) -> Option<u16> {
        u16::try_from(self.port?).ok()
    }
}

impl Endpoint {
    /// Returns the first address, unless it is a domain name.
    pub fn ip(&self) -> Option<IpAddr> {
        self.addresses.first()?.parse().ok()
    }

    pub fn is_ready(&self) -> bool {
        self.conditions.ready != Some(false)
    }

    pub fn is_draining(&self) -> bool {
        self.conditions.serving && self.conditions.terminating
    }
}

impl PolicyPort {
    pub fn is_tcp(&self) -> bool {
        self.protocol.as_deref().is_none_or(|protocol| protocol == "TCP")
    }
}

impl Decode for PortRef {
    fn read(json: &Value, error: &mut Option<FieldError>) -> Option<Self> {
        match json {
            Value::String(name) => Some(Self::Name(name.clone())),
            _ => u16::read(json, error).map(Self::Number),
        }
    }
}

impl fmt::Display for PortRef {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(formatter, "{number}"),
            Self::Name(name) => write!(formatter, "{name:?}"),
            Self::Unset => formatter.write_str("null"),
        }
    }
}

impl Default for Selector {
    fn default() -> Self {
        Self(LabelSelector::everything())
    }
}

impl Decode for Selector {
    fn read(json: &Value, error: &mut Option<FieldError>) -> Option<Self> {
        read_map(json, error)?;
        LabelSelector::from_object(json).map(Self).map_err(|cause| record(&cause, error)).ok()
    }
}
