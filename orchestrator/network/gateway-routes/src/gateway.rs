//! Gateway and listener validation (Gateway API): acceptance, TLS certificates and allowed routes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use podium_gateway_table::TlsMode;
use podium_types::gateway::{GATEWAYS, GROUP, target, to_class_key};
use podium_types::{LabelSelector, ObjectKey, object};
use podium_views::gateway::{AllowedNamespaces, ClassSpec, GatewaySpec, ListenerSpec, RouteKind};
use serde_json::Value;

use crate::Cluster;
use crate::builder::{RouteProblem, TableBuilder};
use crate::class_address::validate_gateway_class;
use crate::decode::decode_field;
use crate::dedicated::request::ServiceRequest;
use crate::dedicated::{Dedicated, Services};
use crate::host_ownership::HostClaim;
use crate::virtual_hosts::{self, Owner};

/// The Ingress ports and their protocols. A Gateway cannot override this.
pub(crate) const INGRESS_PORTS: [(u16, PortProtocol); 2] =
    [(80, PortProtocol::Http), (443, PortProtocol::Tls)];
/// Ports that a listener cannot have although a pod can: DNS and the NodePort range.
const RESERVED_PORTS: [RangeInclusive<u16>; 3] = [0..=0, 53..=53, 30_000..=32_767];
/// The same for the UDP ports of network boot.
const RESERVED_UDP_PORTS: [u16; 3] = [67, 69, 4011];

const PARAMETERS_REMEDY: &str = "remove it, and state the Service's type, address and source ranges with the annotations \
    gateway.podium.dev/service-type, podium.dev/addresses and gateway.podium.dev/source-ranges";

/// The protocol that the proxy expects on a port.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortProtocol {
    Http,
    Tls,
    Tcp,
    Udp,
}

/// A TCP or UDP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TransportPort {
    pub(crate) number: u16,
    pub(crate) is_udp: bool,
}

impl TransportPort {
    pub(crate) fn tcp(number: u16) -> Self {
        Self { number, is_udp: false }
    }

    pub(crate) fn protocol(self) -> &'static str {
        if self.is_udp { "UDP" } else { "TCP" }
    }
}

/// The protocol of each port in use.
type UsedPorts = BTreeMap<TransportPort, PortProtocol>;

impl PortProtocol {
    fn from_listener(listener: &ListenerSpec) -> Self {
        match listener.protocol.as_str() {
            "HTTP" => Self::Http,
            "TCP" => Self::Tcp,
            "UDP" => Self::Udp,
            _ => Self::Tls,
        }
    }

    /// Returns whether clients send a hostname, which lets listeners share a port.
    fn has_hostnames(self) -> bool {
        matches!(self, Self::Http | Self::Tls)
    }
}

/// A Gateway whose GatewayClass is handled by Podium.
#[derive(Debug)]
pub(crate) struct Gateway {
    pub(crate) object: Value,
    pub(crate) spec: GatewaySpec,
    /// The reason the entire Gateway is rejected, if any.
    pub(crate) rejection: Option<RouteProblem>,
    pub(crate) listeners: Vec<Listener>,
    /// The Gateway's own Service, if it does not share the node addresses.
    pub(crate) dedicated: Option<Dedicated>,
    /// What that Service must look like. `None` if the Gateway is rejected.
    pub(crate) request: Option<ServiceRequest>,
}

/// One of `spec.listeners`.
#[derive(Debug, Default)]
pub(crate) struct Listener {
    pub(crate) name: String,
    pub(crate) port: u16,
    pub(crate) host: String,
    /// The route kinds that may attach.
    pub(crate) kinds: Vec<&'static str>,
    /// The namespaces whose routes may attach (`allowedRoutes.namespaces`).
    allowed_namespaces: AllowedNamespaces,
    /// The reason the listener is not accepted, if any.
    pub(crate) rejection: Option<RouteProblem>,
    /// The problem to report in the listener's ResolvedRefs condition.
    pub(crate) unresolved: Option<RouteProblem>,
    pub(crate) is_udp: bool,
    /// The port on the nodes, if the listener is served.
    pub(crate) node_port: Option<u16>,
    pub(crate) attached: usize,
    /// The hostnames of the attached routes.
    pub(crate) route_hosts: BTreeSet<String>,
    /// Whether it rejects all requests, because an access rule cannot be applied. `unresolved` says why.
    pub(crate) is_closed: bool,
}

impl Gateway {
    pub(crate) fn owner(&self) -> Owner {
        Owner::from_gateway(&self.object)
    }
}

impl Listener {
    pub(crate) fn transport_port(&self) -> TransportPort {
        TransportPort { number: self.port, is_udp: self.is_udp }
    }

    /// Returns whether a route of this kind and namespace may attach.
    pub(crate) fn allows_route(
        &self,
        kind: &str,
        namespace: &str,
        gateway_namespace: &str,
        cluster: &dyn Cluster,
    ) -> bool {
        if !self.kinds.contains(&kind) {
            return false;
        }
        match self.allowed_namespaces.from.as_str() {
            "All" => true,
            "Selector" => selects_namespace(&self.allowed_namespaces.selector, namespace, cluster),
            _ => namespace == gateway_namespace,
        }
    }
}

/// A missing or invalid selector selects nothing.
fn selects_namespace(selector: &Value, namespace: &str, cluster: &dyn Cluster) -> bool {
    if !selector.is_object() {
        return false;
    }
    let Ok(selector) = LabelSelector::from_object(selector) else { return false };
    cluster
        .get(&ObjectKey::of_namespace(namespace))
        .is_some_and(|namespace| selector.matches(&namespace))
}

/// Returns the reason to reject a GatewayClass handled by Podium, if any.
pub(crate) fn class_rejection(class: &Value) -> Option<RouteProblem> {
    let spec: ClassSpec = match decode_field(class, &["spec"]) {
        Ok(spec) => spec,
        Err(problem) => return Some(problem),
    };
    if spec.parameters_ref.is_some() {
        return Some(RouteProblem::new(
            "InvalidParameters",
            format!(
                "spec.parametersRef of a GatewayClass is not supported; {PARAMETERS_REMEDY} on the class"
            ),
        ));
    }
    let validated = validate_gateway_class(class);
    validated.err().map(|error| RouteProblem::new("InvalidParameters", error.to_string()))
}

/// Reads all Gateways handled by Podium, oldest first. The oldest Gateway wins a protocol conflict on a port.
pub(crate) fn read_all(builder: &mut TableBuilder<'_>, services: &mut Services) -> Vec<Gateway> {
    let mut objects = builder.list_oldest_first(&GATEWAYS);
    objects.retain(|gateway| builder.scope.serves(&GATEWAYS, gateway));
    let gateways: Vec<Gateway> =
        objects.into_iter().map(|object| decode(builder, object, services)).collect();
    let mut ports =
        UsedPorts::from(INGRESS_PORTS.map(|(port, protocol)| (TransportPort::tcp(port), protocol)));
    for number in builder.port_services.keys().copied() {
        ports.insert(TransportPort::tcp(number), PortProtocol::Tcp);
        ports.insert(TransportPort { number, is_udp: true }, PortProtocol::Udp);
    }
    gateways.into_iter().map(|gateway| add_listeners(builder, gateway, &mut ports)).collect()
}

/// Validates a Gateway apart from its listeners, and finds its Service if it has an address of its own.
fn decode(builder: &mut TableBuilder<'_>, object: Value, services: &mut Services) -> Gateway {
    let class = builder.cluster.get(&to_class_key(&object)).unwrap_or_default();
    let (spec, request) = check(&object, &class);
    let dedicated = ServiceRequest::is_needed(&object, &class)
        .then(|| services.read_for_gateway(builder, &object));
    let (request, rejection) = match request {
        Ok(request) => (Some(request), None),
        Err(problem) => (None, Some(problem)),
    };
    Gateway { object, spec, rejection, listeners: Vec::new(), dedicated, request }
}

/// Returns a Gateway's spec, and the request for its Service or the reason to reject it.
pub(crate) fn check(
    object: &Value,
    class: &Value,
) -> (GatewaySpec, Result<ServiceRequest, RouteProblem>) {
    let spec = match decode_field::<GatewaySpec>(object, &["spec"]) {
        Ok(spec) => spec,
        Err(problem) => {
            return (GatewaySpec::default(), Err(RouteProblem::new("Invalid", problem.message)));
        }
    };
    let request = match find_unsupported(&spec).or_else(|| class_rejection(class)) {
        Some(problem) => Err(problem),
        None => ServiceRequest::for_gateway(object, &spec.addresses, class),
    };
    (spec, request)
}

/// Adds a Gateway's accepted listeners to the table, claiming their hostnames for its namespace. With a Service of its
/// own, a listener is bound to the node port behind that Service. Otherwise it reserves its port number in `ports`.
fn add_listeners(
    builder: &mut TableBuilder<'_>,
    mut gateway: Gateway,
    ports: &mut UsedPorts,
) -> Gateway {
    let object = &gateway.object;
    let owner = gateway.owner();
    let specs = &gateway.spec.listeners;
    for spec in specs {
        let mut listener = read_listener(spec);
        let protocol = PortProtocol::from_listener(spec);
        let (tls_mode, unresolved) = read_tls_mode(builder, spec, &owner.namespace);
        listener.unresolved = unresolved.or(listener.unresolved);
        listener.rejection = listener.rejection.or_else(|| find_conflict(spec, specs));
        if listener.rejection.is_none() && gateway.rejection.is_none() {
            let node_port = match &gateway.dedicated {
                Some(service) => Ok(service.node_ports.get(&listener.transport_port()).copied()),
                None => claim_port(ports, listener.transport_port(), protocol)
                    .map(|()| Some(listener.port)),
            };
            match node_port {
                Ok(node_port) => {
                    builder.host_claims.push(HostClaim::new(object, &listener.host));
                    if tls_mode.is_some() {
                        listener.node_port = node_port;
                    }
                }
                Err(problem) => listener.rejection = Some(problem),
            }
        }
        if let Some(port) = listener.node_port
            && let Some(tls_mode) = tls_mode
            && protocol.has_hostnames()
        {
            builder.listeners.push(virtual_hosts::Listener {
                owner: owner.clone(),
                port,
                host: listener.host.clone(),
                tls_mode,
                created: object::creation_timestamp(object),
            });
        }
        gateway.listeners.push(listener);
    }
    gateway
}

/// Returns the reason to reject a Gateway that uses a feature that Podium lacks.
fn find_unsupported(spec: &GatewaySpec) -> Option<RouteProblem> {
    if !spec.infrastructure.parameters_ref.is_empty() {
        return Some(RouteProblem::new(
            "InvalidParameters",
            format!(
                "spec.infrastructure.parametersRef is not supported; {PARAMETERS_REMEDY} in spec.infrastructure"
            ),
        ));
    }
    if !spec.tls.backend.is_empty() {
        return Some(RouteProblem::new("Invalid", "spec.tls.backend is not supported"));
    }
    None
}

/// Reserves a port on the nodes for a listener. Listeners can share a port only if they have the same protocol, and it
/// tells them apart by hostname.
fn claim_port(
    ports: &mut UsedPorts,
    key: TransportPort,
    protocol: PortProtocol,
) -> Result<(), RouteProblem> {
    let port = key.number;
    if podium_types::ports::is_reserved(key.protocol(), port.into())
        || RESERVED_PORTS.iter().any(|range| range.contains(&port))
        || key.is_udp && RESERVED_UDP_PORTS.contains(&port)
    {
        let message = format!("port {port} is reserved on the nodes; use another port");
        return Err(RouteProblem::new("PortUnavailable", message));
    }
    let conflicting =
        ports.get(&key).filter(|current| **current != protocol || !current.has_hostnames());
    let current_use = match conflicting {
        None => {
            ports.insert(key, protocol);
            return Ok(());
        }
        Some(PortProtocol::Http) => "HTTP without TLS",
        Some(PortProtocol::Tls) => "TLS",
        Some(PortProtocol::Tcp) => "a TCP listener",
        Some(PortProtocol::Udp) => "a UDP listener",
    };
    Err(RouteProblem::new(
        "PortUnavailable",
        format!("port {port} is already in use on the nodes for {current_use}"),
    ))
}

/// Reads a listener, and determines the route kinds that its protocol and `allowedRoutes` permit.
fn read_listener(spec: &ListenerSpec) -> Listener {
    let is_passthrough = spec.tls.as_ref().is_some_and(|tls| tls.mode == "Passthrough");
    let route_kinds: Result<&[&'static str], RouteProblem> =
        match (spec.protocol.as_str(), is_passthrough) {
            ("HTTP", _) | ("HTTPS", false) => Ok(&["HTTPRoute", "GRPCRoute"]),
            ("TLS", true) => Ok(&["TLSRoute"]),
            ("TCP" | "UDP", _) if !spec.hostname.is_empty() || spec.tls.is_some() => {
                let message = "hostname and tls must not be set for the protocols TCP and UDP";
                Err(RouteProblem::new("UnsupportedValue", message))
            }
            ("TCP", _) => Ok(&["TCPRoute"]),
            ("UDP", _) => Ok(&["UDPRoute"]),
            ("HTTPS" | "TLS", _) => {
                let message = "tls.mode must be Terminate for HTTPS, and Passthrough for TLS";
                Err(RouteProblem::new("UnsupportedValue", message))
            }
            (other, _) => Err(RouteProblem::new(
                "UnsupportedProtocol",
                format!("protocol {other} is not supported"),
            )),
        };
    let mut listener = Listener {
        name: spec.name.clone(),
        port: spec.port,
        host: spec.hostname.clone(),
        kinds: route_kinds.clone().unwrap_or_default().to_vec(),
        allowed_namespaces: spec.allowed_routes.namespaces.clone(),
        rejection: route_kinds.err(),
        is_udp: spec.is_udp(),
        ..Listener::default()
    };
    let requested = &spec.allowed_routes.kinds;
    listener.kinds.retain(|kind| {
        requested.is_empty() || requested.iter().any(|entry| is_route_kind(entry, kind))
    });
    let is_supported =
        |entry: &RouteKind| listener.kinds.iter().any(|kind| is_route_kind(entry, kind));
    if let Some(entry) = requested.iter().find(|entry| !is_supported(entry)) {
        let message =
            format!("allowedRoutes.kinds: {} is not supported by this listener", entry.kind);
        listener.unresolved = Some(RouteProblem::new("InvalidRouteKinds", message));
    }
    listener
}

/// Whether an entry of `allowedRoutes.kinds` names this kind of Gateway API.
fn is_route_kind(entry: &RouteKind, kind: &str) -> bool {
    entry.kind == kind && entry.group.as_deref().unwrap_or(GROUP) == GROUP
}

/// Finds a conflict with another listener of the same Gateway. Neither conflicting listener is served.
fn find_conflict(spec: &ListenerSpec, listeners: &[ListenerSpec]) -> Option<RouteProblem> {
    let mut on_same_port = listeners.iter().filter(|other| {
        other.port == spec.port && other.is_udp() == spec.is_udp() && other.name != spec.name
    });
    on_same_port.find_map(|other| {
        let reason = if PortProtocol::from_listener(other) != PortProtocol::from_listener(spec) {
            "ProtocolConflict"
        } else if other.hostname == spec.hostname {
            "HostnameConflict"
        } else {
            return None;
        };
        Some(RouteProblem::new(
            reason,
            format!("conflicts with listener {} on the same port", other.name),
        ))
    })
}

/// Returns a listener's TLS mode, and the first certificate that cannot be used. It has no mode if none can.
fn read_tls_mode(
    builder: &mut TableBuilder<'_>,
    spec: &ListenerSpec,
    namespace: &str,
) -> (Option<TlsMode>, Option<RouteProblem>) {
    const INVALID: &str = "InvalidCertificateRef";
    match spec.protocol.as_str() {
        "HTTPS" => {}
        "TLS" => return (Some(TlsMode::Pass), None),
        _ => return (Some(TlsMode::Plain), None),
    }
    let mut certificates = Vec::new();
    let mut problem = None;
    for reference in spec.certificate_refs() {
        let index = match target(reference, "Secret", namespace) {
            None => {
                Err(RouteProblem::new(INVALID, "tls.certificateRefs may only refer to Secrets"))
            }
            Some(key) if !builder.scope.allows("Gateway", namespace, &key) => {
                Err(not_granted(&key))
            }
            Some(key) => builder.certificate(&key).map_err(RouteProblem::from),
        };
        match index {
            Ok(index) => certificates.push(index),
            Err(unresolved) => problem = problem.or(Some(unresolved)),
        }
    }
    if certificates.is_empty() {
        let missing =
            RouteProblem::new(INVALID, "tls.certificateRefs must contain at least one certificate");
        return (None, problem.or(Some(missing)));
    }
    (Some(TlsMode::Terminate(certificates)), problem)
}

/// The error for a missing ReferenceGrant. It does not reveal whether the referenced object exists.
pub(crate) fn not_granted(key: &ObjectKey) -> RouteProblem {
    RouteProblem::new(
        "RefNotPermitted",
        format!("no ReferenceGrant in namespace {} allows the reference to {key}", key.namespace),
    )
}
