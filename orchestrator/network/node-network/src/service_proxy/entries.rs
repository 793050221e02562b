//! Computes the forwarding entries of one Service on this node: for its cluster IPs, NodePorts, external IPs and load
//! balancer IPs.
//!
//! As in kube-proxy, externalTrafficPolicy does not apply to traffic from pods and nodes. Those clients reach every
//! endpoint, since they could use the cluster IP anyway.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use podium_dataplane::{Endpoint, Protocol, ServiceAddress, ServiceRow, node_address};
use podium_link::Cidr;
use podium_types::backends::{self, Backend, NodeTopology};
use podium_types::k8s::api::core::v1::{Service, ServicePort, ServiceSpec};
use podium_types::k8s::api::discovery::v1::EndpointSlice;
use podium_types::kinds::core::service::{SOURCE_RANGES, source_range};
use podium_types::names::special_address;
use podium_types::stack_annotations::{self, ALL_PORTS};
use podium_uplink::informer::Id;

use super::health_check_node_port::Check;
use super::port_conflicts::{AddressKind, Reservation};
use crate::ip_families::ClusterCidrs;

/// Maximum total of service table entries, endpoints and source ranges per Service. The total grows as ports times
/// pods, so a small object could otherwise exhaust every node's memory or overflow the kernel transaction that all
/// Services share.
const ELEMENTS_MAX: usize = 100_000;

/// The properties of the local node that affect Service routing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ThisNode {
    /// The node name, used to identify local endpoints.
    pub(super) name: String,
    pub(super) zone: Option<String>,
    /// The addresses that serve NodePorts. Excludes 127.0.0.1.
    pub(super) addresses: Vec<IpAddr>,
    /// The API port. Local pods reach the API on the node's own address in the pod network.
    api_port: u16,
    /// AddressPool addresses on which the API is exposed to all clients, also on `api_port`.
    pub(super) api_addresses: BTreeMap<Id, IpAddr>,
    /// The API servers that local pods use while the node's own cannot serve.
    pub(super) api_failover: Vec<IpAddr>,
    pod_network_addresses: Vec<IpAddr>,
    /// The cluster's ranges for pods and Services.
    cluster_ranges: Vec<Cidr>,
}

impl ThisNode {
    /// Creates a node with no addresses, zone or ranges yet.
    pub fn new(name: String, api_port: u16) -> Self {
        Self { name, api_port, ..Self::default() }
    }

    pub(super) fn set_ranges(&mut self, families: &ClusterCidrs) {
        self.pod_network_addresses = families.node_pods.iter().copied().map(node_address).collect();
        self.cluster_ranges = [&families.cluster_pods[..], &families.services[..]].concat();
    }

    pub(super) fn api_reservations(&self) -> Vec<Reservation> {
        let claim = |address: &IpAddr| Reservation {
            address: ServiceAddress {
                address: *address,
                protocol: Protocol::Tcp,
                port: self.api_port,
            },
            kind: AddressKind::ClusterIp,
            since: None,
            row: self.api(&self.pod_network_addresses, address.is_ipv6()),
        };
        self.api_addresses.values().map(claim).collect()
    }

    fn api_for_pods(&self, ipv6: bool) -> ServiceRow {
        let has_failover = self.api_failover.iter().any(|address| address.is_ipv6() == ipv6);
        self.api(if has_failover { &self.api_failover } else { &self.pod_network_addresses }, ipv6)
    }

    fn api(&self, addresses: &[IpAddr], ipv6: bool) -> ServiceRow {
        let of_family = addresses.iter().filter(|address| address.is_ipv6() == ipv6);
        of_family.map(|address| Endpoint { address: *address, port: self.api_port }).collect()
    }
}

/// A Service with all the inputs that determine its entries in the node's service table.
pub(super) struct ServiceEntries<'a> {
    pub(super) id: &'a Id,
    pub(super) service: &'a Service,
    pub(super) spec: &'a ServiceSpec,
    pub(super) slices: &'a [EndpointSlice],
    pub(super) this_node: &'a ThisNode,
    /// The addresses of all nodes.
    pub(super) nodes: &'a BTreeMap<Id, Vec<IpAddr>>,
}

impl ServiceEntries<'_> {
    /// Returns the entries for each IP family in which the Service has a cluster IP, for as many ports as fit in
    /// [`ELEMENTS_MAX`].
    pub(super) fn reservations(&self) -> Vec<Reservation> {
        let mut reservations = Vec::new();
        let mut elements = 0;
        for cluster_ip in self.cluster_ips() {
            reservations.extend(self.reserve_any_port(cluster_ip));
            for port in self.spec.ports.iter().flatten() {
                let port_start = reservations.len();
                self.add_port(cluster_ip, port, &mut reservations);
                elements += reservations.iter().skip(port_start).map(elements_of).sum::<usize>();
                if elements > ELEMENTS_MAX {
                    let (namespace, name) = self.id;
                    tracing::warn!(%namespace, %name, port = port.port, "Service has too many ports and endpoints; this port and later ports are not served");
                    reservations.truncate(port_start);
                    return reservations;
                }
            }
        }
        reservations
    }

    /// Returns the healthCheckNodePort state, if any. Terminating endpoints are not counted, so that the load balancer
    /// drains the node while they still serve.
    pub(super) fn check(&self) -> Option<Check> {
        let port =
            u16::try_from(self.spec.health_check_node_port?).ok().filter(|port| *port > 0)?;
        let ipv6 = self.cluster_ips().first()?.is_ipv6();
        let ports = self.spec.ports.iter().flatten();
        let backends = ports.flat_map(|port| backends::for_port(self.slices.iter(), port, ipv6));
        let local =
            backends.filter(|backend| backend.is_ready() && backend.is_on(&self.this_node.name));
        Some(Check {
            port,
            endpoints: local.map(|backend| backend.address).collect::<BTreeSet<_>>().len(),
        })
    }

    /// Returns whether the Service has external or load balancer IPs.
    pub(super) fn is_external(&self) -> bool {
        self.external().next().is_some()
    }

    fn cluster_ips(&self) -> BTreeSet<IpAddr> {
        let listed = self.spec.cluster_ips.iter().flatten().chain(&self.spec.cluster_ip);
        listed.filter_map(|address| address.parse().ok()).collect()
    }

    /// Returns the entry for the ports that a Service with [`ALL_PORTS`] does not list. It leads to the endpoints of the
    /// first port that it does list.
    fn reserve_any_port(&self, cluster_ip: IpAddr) -> Option<Reservation> {
        if !stack_annotations::is_true(&self.service.metadata, ALL_PORTS) {
            return None;
        }
        let is_ipv6 = cluster_ip.is_ipv6();
        let port = self.spec.ports.as_ref()?.first()?;
        let backends = backends::for_port(self.slices.iter(), port, is_ipv6);
        let listed =
            self.build_row(&backends, self.spec.internal_traffic_policy.as_deref(), is_ipv6);
        let endpoints = listed.endpoints.into_iter();
        Some(Reservation {
            address: ServiceAddress::any_port(cluster_ip),
            kind: AddressKind::ClusterIp,
            since: None,
            row: endpoints.map(|endpoint| Endpoint { port: 0, ..endpoint }).collect(),
        })
    }

    /// Appends the service table entries of one Service port in the family of `cluster_ip`: for the cluster IP, the
    /// node port on each local address, and the external and load balancer IPs.
    fn add_port(
        &self,
        cluster_ip: IpAddr,
        port: &ServicePort,
        reservations: &mut Vec<Reservation>,
    ) {
        let Some(protocol) = protocol_of(port.protocol.as_deref()) else { return };
        let is_ipv6 = cluster_ip.is_ipv6();
        let since = self.service.metadata.creation_timestamp.as_ref().map(|time| time.0);
        let mut reserve = |kind, address: IpAddr, number: i32, row| {
            // Zero stands for an unset node port.
            if let Ok(port @ 1..) = u16::try_from(number) {
                reservations.push(Reservation {
                    address: ServiceAddress { address, protocol, port },
                    kind,
                    since,
                    row,
                });
            }
        };
        let backends = backends::for_port(self.slices.iter(), port, is_ipv6);
        reserve(
            AddressKind::ClusterIp,
            cluster_ip,
            port.port,
            self.build_row(&backends, self.spec.internal_traffic_policy.as_deref(), is_ipv6),
        );
        if port.node_port.is_none() && !self.is_external() {
            return;
        }
        let mut row = self.build_row(&backends, None, is_ipv6);
        if self.spec.external_traffic_policy.as_deref() == Some("Local")
            && !row.endpoints.is_empty()
        {
            // Clients outside the cluster reach only the local endpoints.
            row.external_endpoints =
                Some(self.build_row(&backends, Some("Local"), is_ipv6).endpoints);
        }
        for address in
            self.this_node.addresses.iter().filter(|address| address.is_ipv6() == is_ipv6)
        {
            reserve(
                AddressKind::NodePort,
                *address,
                port.node_port.unwrap_or_default(),
                row.clone(),
            );
        }
        for (kind, address) in self.external().filter(|(_, address)| address.is_ipv6() == is_ipv6) {
            if self.may_use(address, port) {
                let sources = if kind == AddressKind::Balancer { self.sources() } else { None };
                reserve(kind, address, port.port, ServiceRow { sources, ..row.clone() });
            }
        }
    }

    fn build_row(
        &self,
        candidates: &[Backend<'_>],
        policy: Option<&str>,
        ipv6: bool,
    ) -> ServiceRow {
        if self.id.0 == "default" && self.id.1 == "kubernetes" {
            return self.this_node.api_for_pods(ipv6);
        }
        let topology =
            NodeTopology { node: &self.this_node.name, zone: self.this_node.zone.as_deref() };
        let chosen = backends::select(candidates, policy, topology).0.into_iter();
        let row = chosen
            .map(|backend| Endpoint { address: backend.address, port: backend.port })
            .collect();
        ServiceRow { affinity: self.affinity(), ..row }
    }

    fn affinity(&self) -> Option<Duration> {
        let config = self.spec.session_affinity_config.as_ref()?.client_ip.as_ref()?;
        let seconds = u64::try_from(config.timeout_seconds?).ok()?;
        (self.spec.session_affinity.as_deref() == Some("ClientIP"))
            .then(|| Duration::from_secs(seconds))
    }

    /// Returns the external and load balancer IPs. Those in `Proxy` mode are routed normally, because that load
    /// balancer opens its own connections.
    fn external(&self) -> impl Iterator<Item = (AddressKind, IpAddr)> {
        let is_balancer = self.spec.type_.as_deref() == Some("LoadBalancer");
        let status = if is_balancer { self.service.status.as_ref() } else { None };
        let balancer = status.and_then(|status| status.load_balancer.as_ref());
        let ingresses = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
        let ingresses = ingresses.filter(|ingress| ingress.ip_mode.as_deref() != Some("Proxy"));
        let balancer_ips =
            ingresses.filter_map(|ingress| Some((AddressKind::Balancer, ingress.ip.as_ref()?)));
        let external_ips = self
            .spec
            .external_ips
            .iter()
            .flatten()
            .map(|address| (AddressKind::ExternalIp, address));
        balancer_ips
            .chain(external_ips)
            .filter_map(|(kind, address)| Some((kind, address.parse().ok()?)))
    }

    /// Whether the Service may use this address and port. Those needed by pods, other Services or the machines are
    /// refused, regardless of who set them.
    fn may_use(&self, address: IpAddr, port: &ServicePort) -> bool {
        let is_in_cluster =
            self.this_node.cluster_ranges.iter().any(|range| range.contains(address));
        let is_special = special_address(address).is_some() || address.is_multicast();
        let is_machine_port =
            podium_types::ports::is_reserved(port.protocol.as_deref().unwrap_or("TCP"), port.port)
                && self
                    .nodes
                    .values()
                    .chain([&self.this_node.addresses])
                    .any(|node| node.contains(&address));
        let is_refused = is_in_cluster || is_special || is_machine_port;
        if is_refused {
            let (namespace, name) = self.id;
            tracing::warn!(%namespace, %name, %address, port = port.port, "ignoring Service address: the address or port is reserved for the cluster");
        }
        !is_refused
    }

    fn sources(&self) -> Option<BTreeSet<Cidr>> {
        let mut ranges: Vec<&str> =
            self.spec.load_balancer_source_ranges.iter().flatten().map(String::as_str).collect();
        if ranges.is_empty() {
            let annotation = self.service.metadata.annotations.as_ref()?.get(SOURCE_RANGES)?;
            ranges.extend(annotation.split(',').filter(|range| !range.trim().is_empty()));
        }
        let parsed = ranges.iter().filter_map(|range| source_range(range));
        (!ranges.is_empty())
            .then(|| parsed.map(|(address, length)| Cidr::new(address, length).network()).collect())
    }
}

pub(super) fn protocol_of(name: Option<&str>) -> Option<Protocol> {
    match name {
        None | Some("TCP") => Some(Protocol::Tcp),
        Some("UDP") => Some(Protocol::Udp),
        Some("SCTP") => Some(Protocol::Sctp),
        Some(_) => None,
    }
}

fn elements_of(claim: &Reservation) -> usize {
    let ServiceRow { endpoints, external_endpoints: outside, sources, .. } = &claim.row;
    1 + endpoints.len()
        + outside.as_ref().map_or(0, BTreeSet::len)
        + sources.as_ref().map_or(0, BTreeSet::len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_use_another_api_server_only_during_failover() {
        let (own, leader) = (IpAddr::from([10, 244, 0, 1]), IpAddr::from([192, 0, 2, 2]));
        let mut node =
            ThisNode { pod_network_addresses: vec![own], ..ThisNode::new("n1".to_owned(), 6443) };
        let row = |address| ServiceRow::from_iter([Endpoint { address, port: 6443 }]);
        assert_eq!(node.api_for_pods(false), row(own));
        node.api_failover = vec![leader];
        assert_eq!(node.api_for_pods(false), row(leader));
    }
}
