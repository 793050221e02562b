//! Gateway and listener validation (Gateway API): acceptance, TLS certificates and allowed routes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use podium_gateway::table::TlsMode;
use podium_types::gateway::{GATEWAY_CLASSES, GATEWAYS, GROUP, target};
use podium_types::{LabelSelector, ObjectKey, object};
use serde_json::Value;

use crate::Cluster;
use crate::builder::{RouteProblem, TableBuilder, items, text};
use crate::dedicated::{self, Dedicated};
use crate::host_ownership::HostClaim;
use crate::virtual_hosts::{self, Owner};

/// The Ingress ports and their protocols. A Gateway cannot override this.
pub(crate) const INGRESS_PORTS: [(u16, PortProtocol); 2] =
    [(80, PortProtocol::Http), (443, PortProtocol::Tls)];
/// Ports that a listener cannot have although a pod can: DNS and the NodePort range.
const RESERVED_PORTS: [RangeInclusive<u16>; 3] = [0..=0, 53..=53, 30_000..=32_767];
/// The same for the UDP ports of network boot.
const RESERVED_UDP_PORTS: [u16; 3] = [67, 69, 4011];

/// The protocol that the proxy expects on a port.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PortProtocol {
    Http,
    Tls,
    Tcp,
    Udp,
}

/// The protocol of each port in use. The key is the port number and whether it is a UDP port.
type UsedPorts = BTreeMap<(u16, bool), PortProtocol>;

impl PortProtocol {
    fn of(listener: &Value) -> Self {
        match text(listener, "protocol") {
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
    /// The reason the entire Gateway is rejected, if any.
    pub(crate) rejection: Option<RouteProblem>,
    pub(crate) listeners: Vec<Listener>,
    /// The Gateway's own Service, if it does not share the node addresses.
    pub(crate) dedicated: Option<Dedicated>,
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
    from: Value,
    /// The reason the listener is not accepted, if any.
    pub(crate) rejection: Option<RouteProblem>,
    /// The problem to report in the listener's ResolvedRefs condition.
    pub(crate) unresolved: Option<RouteProblem>,
    pub(crate) is_udp: bool,
    /// The port on the nodes, if the listener is served.
    pub(crate) node_port: Option<u16>,
    pub(crate) attached: usize,
}

impl Gateway {
    pub(crate) fn owner(&self) -> Owner {
        (object::namespace(&self.object).to_owned(), object::name(&self.object).to_owned())
    }
}

impl Listener {
    /// Returns whether a route of this kind and namespace may attach. `own` is the Gateway's namespace.
    pub(crate) fn allows_route(
        &self,
        kind: &str,
        namespace: &str,
        own: &str,
        cluster: &dyn Cluster,
    ) -> bool {
        let is_selected = || {
            let selector = LabelSelector::from_object(&self.from["selector"]).ok()?;
            Some(selector.matches(&cluster.get(&ObjectKey::of_namespace(namespace))?))
        };
        self.kinds.contains(&kind)
            && match text(&self.from, "from") {
                "All" => true,
                "Selector" => self.from["selector"].is_object() && is_selected() == Some(true),
                _ => namespace == own,
            }
    }
}

/// Returns the reason to reject a GatewayClass handled by Podium, if any.
pub(crate) fn class_rejection(class: &Value) -> Option<RouteProblem> {
    let why = "spec.parametersRef of a GatewayClass is not supported";
    let parameters =
        class["spec"]["parametersRef"].is_object().then(|| ("InvalidParameters", why.to_owned()));
    parameters.or_else(|| dedicated::service_type(class).err())
}

/// Reads all Gateways handled by Podium, oldest first. The oldest Gateway wins a protocol conflict on a port. `used` has the
/// ports of IngressClasses.
pub(crate) fn read_all(builder: &mut TableBuilder<'_>, mut used: BTreeSet<u16>) -> Vec<Gateway> {
    let mut ports = UsedPorts::from(INGRESS_PORTS.map(|(port, it)| ((port, false), it)));
    ports.extend(used.iter().map(|port| ((*port, false), PortProtocol::Tcp)));
    let mut all = builder.by_age(&GATEWAYS);
    all.retain(|gateway| builder.scope.serves(&GATEWAYS, gateway));
    let dedicated = dedicated::read_all(builder.cluster, &all, &mut used);
    for ((port, is_udp), node_port) in dedicated.iter().flatten().flat_map(|it| &it.node_ports) {
        ports.insert(
            (*node_port, *is_udp),
            if *is_udp { PortProtocol::Udp } else { PortProtocol::Tcp },
        );
        builder.table.public_ports.extend((!is_udp).then_some((*node_port, *port)));
    }
    all.into_iter()
        .zip(dedicated)
        .map(|(object, it)| read(builder, object, it, &mut ports))
        .collect()
}

fn read(
    builder: &mut TableBuilder<'_>,
    object: Value,
    dedicated: Option<Dedicated>,
    ports: &mut UsedPorts,
) -> Gateway {
    let refusal = rejection(&object["spec"], builder.cluster);
    let mut gateway = Gateway { object, rejection: refusal, listeners: Vec::new(), dedicated };
    let (object, owner) = (&gateway.object, gateway.owner());
    let specs = items(&object["spec"], "listeners");
    for spec in specs {
        let (mut listener, protocol) = (listener(spec), PortProtocol::of(spec));
        let tls_mode = tls_mode(builder, spec, &owner.0)
            .map_err(|problem| listener.unresolved = Some(problem));
        listener.rejection = listener.rejection.or_else(|| conflict(spec, specs));
        if listener.rejection.is_none() && gateway.rejection.is_none() {
            let node_port = match &gateway.dedicated {
                Some(it) => Ok(it.node_ports.get(&(listener.port, listener.is_udp)).copied()),
                None => claim_port(ports, listener.port, protocol).map(|()| Some(listener.port)),
            };
            listener.rejection = node_port.clone().err();
            if let Ok(node_port) = node_port {
                builder.host_claims.push(HostClaim::new(object, object, &listener.host));
                listener.node_port = node_port.filter(|_| tls_mode.is_ok());
            }
        }
        if let (Some(port), Ok(tls_mode), true) =
            (listener.node_port, tls_mode, protocol.has_hostnames())
        {
            let (owner, host) = (owner.clone(), listener.host.clone());
            let made = object::creation_timestamp(object);
            builder.listeners.push(virtual_hosts::Listener {
                owner,
                port,
                host,
                tls_mode,
                created: made,
            });
        }
        gateway.listeners.push(listener);
    }
    gateway
}

fn rejection(spec: &Value, cluster: &dyn Cluster) -> Option<RouteProblem> {
    let class = cluster.get(&ObjectKey::new(GATEWAY_CLASSES, "", text(spec, "gatewayClassName")));
    let is_non_empty = |it: &Value| it.as_object().is_some_and(|it| !it.is_empty());
    let unsupported = [
        (!items(spec, "addresses").is_empty(), "UnsupportedAddress", "addresses"),
        (
            is_non_empty(&spec["infrastructure"]["parametersRef"]),
            "InvalidParameters",
            "infrastructure.parametersRef",
        ),
        (is_non_empty(&spec["tls"]["backend"]), "Invalid", "tls.backend"),
    ];
    let first = unsupported.into_iter().find(|(is_set, ..)| *is_set);
    let first = first.map(|(_, reason, field)| (reason, format!("spec.{field} is not supported")));
    first.or_else(|| class_rejection(&class?))
}

fn claim_port(
    ports: &mut UsedPorts,
    port: u16,
    protocol: PortProtocol,
) -> Result<(), RouteProblem> {
    let key @ (_, is_udp) = (port, protocol == PortProtocol::Udp);
    if podium_types::ports::is_reserved(if is_udp { "UDP" } else { "TCP" }, port.into())
        || RESERVED_PORTS.iter().any(|it| it.contains(&port))
        || is_udp && RESERVED_UDP_PORTS.contains(&port)
    {
        let why = format!("port {port} is reserved on the nodes; use another port");
        return Err(("PortUnavailable", why));
    }
    let other = match ports.get(&key).filter(|it| **it != protocol || !it.has_hostnames()) {
        None => {
            ports.insert(key, protocol);
            return Ok(());
        }
        Some(PortProtocol::Http) => "HTTP without TLS",
        Some(PortProtocol::Tls) => "TLS",
        Some(PortProtocol::Tcp) => "a TCP listener",
        Some(PortProtocol::Udp) => "a UDP listener",
    };
    Err(("PortUnavailable", format!("port {port} is already in use on the nodes for {other}")))
}

fn listener(spec: &Value) -> Listener {
    let port = spec["port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or_default();
    let possible: Result<&[&'static str], RouteProblem> =
        match (text(spec, "protocol"), spec["tls"]["mode"] == "Passthrough") {
            ("HTTP", _) | ("HTTPS", false) => Ok(&["HTTPRoute", "GRPCRoute"]),
            ("TLS", true) => Ok(&["TLSRoute"]),
            ("TCP" | "UDP", _) if !text(spec, "hostname").is_empty() || spec["tls"].is_object() => {
                let why = "hostname and tls must not be set for the protocols TCP and UDP";
                Err(("UnsupportedValue", why.to_owned()))
            }
            ("TCP", _) => Ok(&["TCPRoute"]),
            ("UDP", _) => Ok(&["UDPRoute"]),
            ("HTTPS" | "TLS", _) => {
                let why = "tls.mode must be Terminate for HTTPS, and Passthrough for TLS";
                Err(("UnsupportedValue", why.to_owned()))
            }
            (other, _) => {
                Err(("UnsupportedProtocol", format!("protocol {other} is not supported")))
            }
        };
    let mut listener = Listener {
        name: text(spec, "name").to_owned(),
        port,
        host: text(spec, "hostname").to_owned(),
        kinds: possible.clone().unwrap_or_default().to_vec(),
        from: spec["allowedRoutes"]["namespaces"].clone(),
        rejection: possible.err(),
        is_udp: spec["protocol"] == "UDP",
        ..Listener::default()
    };
    let requested = items(&spec["allowedRoutes"], "kinds");
    let is = |it: &Value, kind: &str| {
        it["kind"] == kind && it["group"].as_str().unwrap_or(GROUP) == GROUP
    };
    listener.kinds.retain(|kind| requested.is_empty() || requested.iter().any(|it| is(it, kind)));
    if let Some(odd) = requested.iter().find(|it| !listener.kinds.iter().any(|kind| is(it, kind))) {
        let why =
            format!("allowedRoutes.kinds: {} is not supported by this listener", text(odd, "kind"));
        listener.unresolved = Some(("InvalidRouteKinds", why));
    }
    listener
}

/// Finds a conflict with another listener of the same Gateway. Neither conflicting listener is served.
fn conflict(spec: &Value, all: &[Value]) -> Option<RouteProblem> {
    let has_same_transport = |it: &&Value| (it["protocol"] == "UDP") == (spec["protocol"] == "UDP");
    let others = all.iter().filter(|it| it["port"] == spec["port"] && it["name"] != spec["name"]);
    others.filter(has_same_transport).find_map(|other| {
        let reason = if PortProtocol::of(other) != PortProtocol::of(spec) {
            "ProtocolConflict"
        } else if text(other, "hostname") == text(spec, "hostname") {
            "HostnameConflict"
        } else {
            return None;
        };
        Some((reason, format!("conflicts with listener {} on the same port", text(other, "name"))))
    })
}

fn tls_mode(
    builder: &mut TableBuilder<'_>,
    spec: &Value,
    namespace: &str,
) -> Result<TlsMode, RouteProblem> {
    const INVALID: &str = "InvalidCertificateRef";
    match text(spec, "protocol") {
        "HTTPS" => {}
        "TLS" => return Ok(TlsMode::Pass),
        _ => return Ok(TlsMode::Plain),
    }
    let mut certificates = Vec::new();
    for reference in items(&spec["tls"], "certificateRefs") {
        let key = target(reference, "Secret", namespace);
        let key =
            key.ok_or((INVALID, "tls.certificateRefs may only refer to Secrets".to_owned()))?;
        if !builder.scope.allows("Gateway", namespace, &key) {
            return Err(not_granted(&key));
        }
        certificates.push(builder.certificate(&key).map_err(|why| (INVALID, why))?);
    }
    if certificates.is_empty() {
        return Err((
            INVALID,
            "tls.certificateRefs must contain at least one certificate".to_owned(),
        ));
    }
    Ok(TlsMode::Terminate(certificates))
}

/// The error for a missing ReferenceGrant. It does not reveal whether the referenced object exists.
pub(crate) fn not_granted(key: &ObjectKey) -> RouteProblem {
    (
        "RefNotPermitted",
        format!("no ReferenceGrant in namespace {} allows the reference to {key}", key.namespace),
    )
}
