//! Support for Gateways that have their own address instead of sharing the node addresses. Each such Gateway gets a
//! Service, which maps its listener ports to ports on the nodes that no other Gateway uses.
//!
//! The Service's `targetPort`s record which ports are allocated. The Service is in `kube-system`, so that a Gateway's
//! owner cannot take other ports.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use podium_types::gateway::class::{CREATED_FOR, SERVICE_TYPE};
use podium_types::k8s::api::core::v1::ServicePort;
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use podium_types::kind::resources::SERVICES;
use podium_types::{ObjectKey, Propagation, Step, namespace, object};
use serde_json::{Value, json};

use crate::addresses::{Network, Service};
use crate::builder::{RouteProblem, route_name};
use crate::class_address::ClassAddresses;
use crate::gateway::{Gateway, Listener, TransportPort, to_class_key};
use crate::status::has_fields;
use crate::{Cluster, addresses};

/// The node ports available to Gateways with their own Service: those above Linux's ephemeral range.
const NODE_PORTS: RangeInclusive<u16> = 61_000..=65_535;

/// The current state of the Service of a Gateway or an IngressClass.
#[derive(Debug)]
pub(crate) struct Dedicated {
    pub(crate) key: ObjectKey,
    pub(crate) service_type: &'static str,
    service: Option<Service>,
    /// The port on the nodes for each listener's port.
    pub(crate) node_ports: BTreeMap<TransportPort, u16>,
}

impl Dedicated {
    /// A target port that is in `used` belongs to another Service.
    pub(crate) fn read(
        cluster: &dyn Cluster,
        key: ObjectKey,
        service_type: &'static str,
        used: &mut BTreeSet<u16>,
    ) -> Self {
        let service = cluster.get(&key).map(Service::decode);
        let ports = service.iter().flat_map(|service| service.spec.ports.iter().flatten());
        let node_ports = ports.filter_map(|port| read_port_mapping(port, used)).collect();
        Self { key, service_type, service, node_ports }
    }

    /// Returns the API write that gives the Service these fields and ports, unless it has them. Each port targets a
    /// port on the nodes: the one it already has, or a free one, which is added to `used`. Also returns `None` if none
    /// is free.
    pub(crate) fn write(
        &self,
        mut service: Value,
        listener_ports: &BTreeSet<TransportPort>,
        used: &mut BTreeSet<u16>,
    ) -> Option<Step> {
        service["spec"]["type"] = json!(self.service_type);
        let is_current =
            self.service.as_ref().is_some_and(|present| has_fields(&present.object, &service));
        if is_current && listener_ports.iter().eq(self.node_ports.keys()) {
            return None;
        }
        let key = self.key.clone();
        // Each Service starts its search elsewhere, so that a released port is rarely reused while a node still has its
        // old routes.
        let start =
            key.name.bytes().fold(0, |sum, byte| (sum * 31 + usize::from(byte)) % NODE_PORTS.len());
        let mut free = NODE_PORTS.skip(start).chain(NODE_PORTS).filter(|port| used.insert(*port));
        let mut ports = Vec::new();
        for port in listener_ports {
            let target = self.node_ports.get(port).copied().or_else(|| free.next())?;
            let protocol = port.protocol();
            let name = format!("{}-{}", protocol.to_lowercase(), port.number);
            ports.push(json!({"name": name, "port": port.number, "protocol": protocol, "targetPort": target}));
        }
        service["spec"]["ports"] = Value::Array(ports);
        service["spec"]["externalTrafficPolicy"] =
            json!((self.service_type == "LoadBalancer").then_some("Local"));
        service["apiVersion"] = json!("v1");
        service["kind"] = json!("Service");
        service["metadata"]["name"] = json!(key.name);
        service["metadata"]["namespace"] = json!(key.namespace);
        let Some(Service { object: present, .. }) = &self.service else {
            object::ensure_map(&mut service["metadata"]["annotations"])
                .retain(|_, value| !value.is_null());
            return Some(Step::Create { resource: SERVICES, object: service });
        };
        service["metadata"]["uid"] = object::uid(present).into();
        service["metadata"]["resourceVersion"] = object::resource_version(present).into();
        Some(Step::Patch { key, subresource: None, patch: service })
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        let Some(service) = &self.service else { return Vec::new() };
        if self.service_type == "LoadBalancer" {
            return service.list_load_balancer_addresses();
        }
        service.spec.cluster_ips.clone().unwrap_or_default()
    }
}

/// Returns a Service's port and its target port, which is added to `used`. Returns `None` if the target port is
/// not available.
fn read_port_mapping(port: &ServicePort, used: &mut BTreeSet<u16>) -> Option<(TransportPort, u16)> {
    let Some(IntOrString::Int(target)) = port.target_port else { return None };
    let target = u16::try_from(target).ok()?;
    if !NODE_PORTS.contains(&target) || !used.insert(target) {
        return None;
    }
    let number = u16::try_from(port.port).ok()?;
    Some((TransportPort { number, is_udp: port.protocol.as_deref() == Some("UDP") }, target))
}

/// Returns the Service type of a GatewayClass, or `None` if its Gateways share the node addresses.
pub(crate) fn service_type(class: &Value) -> Result<Option<&'static str>, RouteProblem> {
    let Some(value) = object::annotation(class, SERVICE_TYPE) else { return Ok(None) };
    match value {
        "LoadBalancer" => Ok(Some("LoadBalancer")),
        "ClusterIP" => Ok(Some("ClusterIP")),
        _ => Err(RouteProblem::new(
            "InvalidParameters",
            format!("the annotation {SERVICE_TYPE} must be LoadBalancer or ClusterIP"),
        )),
    }
}

/// Reads the Service of each Gateway. If two have the same target port, the first keeps it.
pub(crate) fn read_all(
    cluster: &dyn Cluster,
    gateways: &[Value],
    used: &mut BTreeSet<u16>,
) -> Vec<Option<Dedicated>> {
    let read = |gateway: &Value| {
        let service_type = service_type(&cluster.get(&to_class_key(gateway))?).ok()??;
        Some(Dedicated::read(cluster, service_key(gateway), service_type, used))
    };
    gateways.iter().map(read).collect()
}

/// Adds the API writes that create, update and delete the Services of Gateways and IngressClasses.
pub(crate) fn plan(
    cluster: &dyn Cluster,
    gateways: &[Gateway],
    classes: &ClassAddresses,
    steps: &mut Vec<Step>,
) {
    let of_gateways = gateways
        .iter()
        .flat_map(|gateway| &gateway.dedicated)
        .map(|dedicated| (dedicated, Network::Machines));
    let services =
        of_gateways.chain(classes.values().map(|class| (&class.dedicated, Network::Pods)));
    let allocated = services.clone().flat_map(|(dedicated, _)| dedicated.node_ports.values());
    let listened =
        gateways.iter().flat_map(|gateway| &gateway.listeners).map(|listener| &listener.port);
    let mut used: BTreeSet<u16> = allocated.chain(listened).copied().collect();
    steps.extend(gateways.iter().filter_map(|gateway| write_service(gateway, &mut used)));
    steps.extend(classes.values().filter_map(|class| class.write_service(&mut used)));
    let mut owned_keys = BTreeSet::new();
    let mut nodes = None;
    for (dedicated, network) in services {
        owned_keys.insert(&dedicated.key);
        if let Some(service) = &dedicated.service {
            let nodes = nodes.get_or_insert_with(|| addresses::list_ready_nodes(cluster));
            addresses::plan_slices(cluster, service, nodes, network, steps);
        }
    }
    for service in cluster.list(&SERVICES, Some(namespace::SYSTEM)) {
        let key = object::key_of(SERVICES, &service);
        let is_orphan =
            object::annotation(&service, CREATED_FOR).is_some() && !owned_keys.contains(&key);
        if is_orphan && object::deletion_timestamp(&service).is_none() {
            steps.push(Step::Delete {
                key,
                uid: object::uid(&service).to_owned(),
                grace_seconds: None,
                propagation: Propagation::Background,
            });
        }
    }
}

/// Adds the API write for a Gateway's Service. If the Gateway has no accepted listener, its Service stays unchanged, so
/// that a mistake does not release its address.
fn write_service(gateway: &Gateway, used: &mut BTreeSet<u16>) -> Option<Step> {
    let accepted = gateway.listeners.iter().filter(|listener| listener.rejection.is_none());
    let ports: BTreeSet<_> = accepted.map(Listener::transport_port).collect();
    if ports.is_empty() || gateway.rejection.is_some() {
        return None;
    }
    let service =
        json!({"metadata": {"annotations": {CREATED_FOR: route_name("Gateway", &gateway.object)}}});
    gateway.dedicated.as_ref()?.write(service, &ports, used)
}

fn service_key(gateway: &Value) -> ObjectKey {
    ObjectKey::new(SERVICES, namespace::SYSTEM, format!("gateway-{}", object::uid(gateway)))
}
