//! Support for Gateways that have their own address instead of sharing the node addresses. Each such Gateway gets a Service, which maps its
//! listener ports to ports on the nodes that no other Gateway uses.
//!
//! The Service's `targetPort`s record which ports are allocated. The Service is in `kube-system`, so that a Gateway's owner cannot take
//! other ports.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use podium_types::gateway::GATEWAY_CLASSES;
use podium_types::kind::resources::SERVICES;
use podium_types::{ObjectKey, Propagation, Step, namespace, object};
use serde_json::{Value, json};

use crate::builder::{RouteProblem, items, route_name, text};
use crate::gateway::Gateway;
use crate::{Cluster, addresses};

/// GatewayClass annotation with the type of Service that each Gateway gets.
const SERVICE_TYPE: &str = "gateway.podium.dev/service-type";
/// Service annotation that names its Gateway.
const CREATED_FOR: &str = "gateway.podium.dev/created-for";
/// The ports above Linux's ephemeral range.
const NODE_PORTS: RangeInclusive<u16> = 61_000..=65_535;

/// The observed Service of a Gateway.
#[derive(Debug)]
pub(crate) struct Dedicated {
    service_type: &'static str,
    service: Option<Value>,
    /// The port on the nodes, by listener port and whether that is a UDP port.
    pub(crate) node_ports: BTreeMap<(u16, bool), u16>,
}

impl Dedicated {
    pub(crate) fn addresses(&self) -> Vec<String> {
        let Some(service) = &self.service else { return Vec::new() };
        if self.service_type == "LoadBalancer" {
            return addresses::load_balancer_addresses(service).map(str::to_owned).collect();
        }
        let cluster_ips = items(&service["spec"], "clusterIPs").iter();
        cluster_ips.filter_map(Value::as_str).map(str::to_owned).collect()
    }
}

/// Returns the Service type of a GatewayClass, or `None` if its Gateways share the node addresses.
pub(crate) fn service_type(class: &Value) -> Result<Option<&'static str>, RouteProblem> {
    let Some(value) = object::annotation(class, SERVICE_TYPE) else { return Ok(None) };
    let known = ["LoadBalancer", "ClusterIP"].into_iter().find(|it| *it == value);
    let why = || format!("the annotation {SERVICE_TYPE} must be LoadBalancer or ClusterIP");
    known.map(Some).ok_or_else(|| ("InvalidParameters", why()))
}

/// Reads the Service of each Gateway. If two have the same target port, the first keeps it.
pub(crate) fn read_all(cluster: &dyn Cluster, gateways: &[Value]) -> Vec<Option<Dedicated>> {
    let mut used = BTreeSet::new();
    let read = |gateway: &Value| {
        let class = ObjectKey::new(GATEWAY_CLASSES, "", text(&gateway["spec"], "gatewayClassName"));
        let service_type = service_type(&cluster.get(&class)?).ok()??;
        let service = cluster.get(&service_key(gateway));
        let mapping = |port: &Value| {
            let number = |field: &str| u16::try_from(port[field].as_u64()?).ok();
            let target =
                number("targetPort").filter(|it| NODE_PORTS.contains(it) && used.insert(*it));
            Some(((number("port")?, port["protocol"] == "UDP"), target?))
        };
        let ports = service.iter().flat_map(|it| items(&it["spec"], "ports"));
        let node_ports = ports.filter_map(mapping).collect();
        Some(Dedicated { service_type, service, node_ports })
    };
    gateways.iter().map(read).collect()
}

/// Adds the steps that create, update and delete the Gateways' Services.
pub(crate) fn plan(cluster: &dyn Cluster, gateways: &[Gateway], steps: &mut Vec<Step>) {
    let allocated =
        gateways.iter().flat_map(|it| &it.dedicated).flat_map(|it| it.node_ports.values());
    let listened = gateways.iter().flat_map(|it| &it.listeners).map(|it| &it.port);
    let mut used: BTreeSet<u16> = allocated.chain(listened).copied().collect();
    let (mut wanted, mut nodes) = (BTreeSet::new(), None);
    for gateway in gateways {
        let Some(dedicated) = &gateway.dedicated else { continue };
        wanted.insert(service_key(&gateway.object));
        steps.extend(write_service(gateway, dedicated, &mut used));
        if let Some(service) = &dedicated.service {
            let nodes = nodes.get_or_insert_with(|| addresses::ready_nodes(cluster));
            addresses::plan_slices(cluster, service, nodes, steps);
        }
    }
    for service in cluster.list(&SERVICES, Some(namespace::SYSTEM)) {
        let (key, uid) = (object::key_of(SERVICES, &service), object::uid(&service).to_owned());
        let is_orphan =
            object::annotation(&service, CREATED_FOR).is_some() && !wanted.contains(&key);
        if is_orphan && object::deletion_timestamp(&service).is_none() {
            steps.push(Step::Delete {
                key,
                uid,
                grace_seconds: None,
                propagation: Propagation::Background,
            });
        }
    }
}

/// A Gateway without an accepted listener keeps its Service unchanged, so that a mistake does not release its address.
fn write_service(
    gateway: &Gateway,
    dedicated: &Dedicated,
    used: &mut BTreeSet<u16>,
) -> Option<Step> {
    let accepted = gateway.listeners.iter().filter(|it| it.rejection.is_none());
    let wanted: BTreeSet<_> = accepted.map(|it| (it.port, it.is_udp)).collect();
    let has_type =
        dedicated.service.as_ref().is_some_and(|it| it["spec"]["type"] == dedicated.service_type);
    let is_current = has_type && wanted.iter().eq(dedicated.node_ports.keys());
    if is_current || wanted.is_empty() || gateway.rejection.is_some() {
        return None;
    }
    let key = service_key(&gateway.object);
    // Each Gateway starts its search elsewhere, so that a released port is rarely reused while a node still has its old routes.
    let start = key.name.bytes().fold(0, |sum, it| (sum * 31 + usize::from(it)) % NODE_PORTS.len());
    let mut free = NODE_PORTS.skip(start).chain(NODE_PORTS).filter(|it| used.insert(*it));
    let port = |(port, is_udp): (u16, bool)| {
        let target = dedicated.node_ports.get(&(port, is_udp)).copied().or_else(|| free.next())?;
        let protocol = if is_udp { "UDP" } else { "TCP" };
        let name = format!("{}-{port}", protocol.to_lowercase());
        Some(json!({"name": name, "port": port, "protocol": protocol, "targetPort": target}))
    };
    let ports: Value = wanted.into_iter().map(port).collect::<Option<_>>()?;
    let traffic_policy = (dedicated.service_type == "LoadBalancer").then_some("Local");
    let mut service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": key.name, "namespace": key.namespace, "annotations": {CREATED_FOR: route_name("Gateway", &gateway.object)}},
        "spec": {"type": dedicated.service_type, "externalTrafficPolicy": traffic_policy, "ports": ports},
    });
    let Some(present) = &dedicated.service else {
        return Some(Step::Create { resource: SERVICES, object: service });
    };
    service["metadata"]["uid"] = object::uid(present).into();
    service["metadata"]["resourceVersion"] = object::resource_version(present).into();
    Some(Step::Patch { key, subresource: None, patch: service })
}

fn service_key(gateway: &Value) -> ObjectKey {
    ObjectKey::new(SERVICES, namespace::SYSTEM, format!("gateway-{}", object::uid(gateway)))
}
