//! Finds the addresses to publish in the status of Ingresses and Gateways: the node addresses, or the addresses of a
//! LoadBalancer Service in front of the nodes.
//!
//! Such a Service is in `kube-system`, has the label [`SERVES`] and has no selector. Its endpoints are the Ready nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use podium_types::gateway::CONTROLLER;
use podium_types::kind::resources::{ENDPOINT_SLICES, NODES, SERVICES};
use podium_types::object::{self, list_at};
use podium_types::{ObjectKey, Step, namespace};
use podium_views::{
    Address, Conditions, Endpoint, EndpointSlice, PortRef, ServicePort, ServiceSpec, ServiceStatus,
};
use serde_json::{Value, json};

use crate::Cluster;
use crate::decode::decode_built_in;

const SERVES: &str = "gateway.podium.dev/serves";
/// Maximum number of addresses in a Gateway's status.
const ADDRESSES_MAX: usize = 16;
/// Maximum number of endpoints in an EndpointSlice.
const ENDPOINTS_MAX: usize = 1000;

/// Which of a node's addresses is its endpoint.
#[derive(Clone, Copy)]
pub(crate) enum Network {
    Machines,
    Pods,
}

/// A Ready node.
pub(crate) struct Node {
    name: String,
    addresses: Vec<Address>,
    pod_cidrs: Vec<String>,
}

impl Node {
    /// Returns `None` unless the node is Ready.
    fn decode_if_ready(node: &Value) -> Option<Self> {
        let conditions: Conditions = decode_built_in(node, &["status", "conditions"]);
        conditions.ready().is_true().then(|| Self {
            name: object::name(node).to_owned(),
            addresses: decode_built_in(node, &["status", "addresses"]),
            pod_cidrs: decode_built_in(node, &["spec", "podCIDRs"]),
        })
    }

    fn list_addresses(&self, address_type: &str) -> impl Iterator<Item = &String> {
        self.addresses
            .iter()
            .filter(move |entry| entry.r#type == address_type)
            .map(|entry| &entry.address)
    }

    fn list_ips(&self, network: Network) -> Vec<IpAddr> {
        match network {
            Network::Machines => self
                .list_addresses("InternalIP")
                .filter_map(|address| address.parse().ok())
                .collect(),
            Network::Pods => {
                self.pod_cidrs.iter().filter_map(|range| find_first_address(range)).collect()
            }
        }
    }
}

/// A Service whose endpoints are the nodes.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) object: Value,
    pub(crate) spec: ServiceSpec,
    pub(crate) status: ServiceStatus,
}

impl Service {
    pub(crate) fn decode(object: Value) -> Self {
        let spec = decode_built_in(&object, &["spec"]);
        let status = decode_built_in(&object, &["status"]);
        Self { object, spec, status }
    }

    /// Returns the IP addresses or hostnames of the Service's load balancer.
    pub(crate) fn list_load_balancer_addresses(&self) -> Vec<String> {
        let entries = self.status.load_balancer.ingress.iter();
        let addresses = entries.filter_map(|entry| {
            [&entry.ip, &entry.hostname].into_iter().find(|text| !text.is_empty())
        });
        addresses.take(ADDRESSES_MAX).cloned().collect()
    }
}

/// Returns the first address of a pod CIDR, which is the node's own.
fn find_first_address(range: &str) -> Option<IpAddr> {
    let range: IpNet = range.parse().ok()?;
    range.hosts().find(|address| *address != range.network())
}

/// Reads the endpoints that [`plan_slices`] has given a Service.
pub(crate) fn read_endpoints(cluster: &dyn Cluster, service: &str) -> BTreeSet<IpAddr> {
    let slices = ["IPv4", "IPv6"].map(|family| {
        cluster.get(&ObjectKey::new(
            ENDPOINT_SLICES,
            namespace::SYSTEM,
            format_slice_name(service, family),
        ))
    });
    let slices = slices.iter().flatten().map(|slice| decode_built_in::<EndpointSlice>(slice, &[]));
    let endpoints: Vec<Endpoint> = slices.flat_map(|slice| slice.endpoints).collect();
    endpoints.iter().filter_map(Endpoint::ip).collect()
}

fn format_slice_name(service: &str, family: &str) -> String {
    format!("{service}-nodes-{}", family.to_lowercase())
}

/// Returns the IP addresses or hostnames to publish, and adds the API writes that point the gateway's Services at the
/// nodes.
pub(crate) fn plan(cluster: &dyn Cluster, steps: &mut Vec<Step>) -> Vec<String> {
    let nodes = list_ready_nodes(cluster);
    let mut services = cluster.list(&SERVICES, Some(namespace::SYSTEM));
    services.retain(|service| object::label(service, SERVES) == Some("true"));
    let mut published = Vec::new();
    for service in services.into_iter().map(Service::decode) {
        if service.spec.selector.is_empty() {
            plan_slices(cluster, &service, &nodes, Network::Machines, steps);
            published.extend(service.list_load_balancer_addresses());
        }
    }
    // Without a load balancer address, publish the nodes' external addresses, or else their internal ones.
    for address_type in ["ExternalIP", "InternalIP"] {
        if published.is_empty() {
            let addresses = nodes.iter().flat_map(|node| node.list_addresses(address_type));
            published.extend(addresses.take(ADDRESSES_MAX).cloned());
        }
    }
    published.truncate(ADDRESSES_MAX);
    published
}

pub(crate) fn list_ready_nodes(cluster: &dyn Cluster) -> Vec<Node> {
    cluster.list(&NODES, None).iter().filter_map(Node::decode_if_ready).collect()
}

/// Adds the API writes that make the nodes the endpoints of a Service.
pub(crate) fn plan_slices(
    cluster: &dyn Cluster,
    service: &Service,
    nodes: &[Node],
    network: Network,
    steps: &mut Vec<Step>,
) {
    for family in &service.spec.ip_families {
        let slice = build_slice(service, family, nodes, network);
        steps.extend(write_slice(cluster, slice));
    }
}

fn build_slice(service: &Service, family: &str, nodes: &[Node], network: Network) -> Value {
    let endpoints = nodes.iter().filter_map(|node| build_endpoint(node, family, network));
    let name = object::name(&service.object);
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "name": format_slice_name(name, family), "namespace": namespace::SYSTEM,
            "labels": {"kubernetes.io/service-name": name, "endpointslice.kubernetes.io/managed-by": CONTROLLER.replace('/', "-")},
            "ownerReferences": [{"apiVersion": "v1", "kind": "Service", "name": name, "uid": object::uid(&service.object), "controller": true}],
        },
        "addressType": family,
        "endpoints": endpoints.take(ENDPOINTS_MAX).collect::<Vec<_>>(),
        "ports": service.spec.ports.iter().map(build_slice_port).collect::<Vec<_>>(),
    })
}

fn build_endpoint(node: &Node, family: &str, network: Network) -> Option<Value> {
    let is_of_family = |address: &IpAddr| address.is_ipv4() == (family == "IPv4");
    let address = node.list_ips(network).into_iter().find(is_of_family)?;
    Some(json!({"addresses": [address], "conditions": {"ready": true}, "nodeName": node.name}))
}

fn build_slice_port(port: &ServicePort) -> Value {
    let number = if let PortRef::Number(target) = port.target_port { target } else { port.port };
    json!({"name": port.name, "port": number, "protocol": port.protocol_or_tcp()})
}

/// Returns the API write that creates or updates an EndpointSlice, unless it is current.
fn write_slice(cluster: &dyn Cluster, mut slice: Value) -> Option<Step> {
    let key: ObjectKey = object::key_of(ENDPOINT_SLICES, &slice);
    let Some(present) = cluster.get(&key) else {
        return Some(Step::Create { resource: ENDPOINT_SLICES, object: slice });
    };
    let differs = ["endpoints", "ports"]
        .iter()
        .any(|field| list_at(&present, &[field]) != list_at(&slice, &[field]));
    slice["metadata"]["uid"] = object::uid(&present).into();
    differs.then_some(Step::Patch { key, subresource: None, patch: slice })
}
