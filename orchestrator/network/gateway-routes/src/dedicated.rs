//! Gateways and IngressClasses that have their own address instead of sharing the node addresses. Each gets a Service,
//! which maps its ports to ports on the nodes that nothing else uses.
//!
//! The Service's `targetPort`s record which ports are allocated. The Service is in `kube-system`, so that a Gateway's
//! owner cannot take other ports. Its endpoints are the nodes' addresses on the pod network, which outside hosts cannot
//! reach, and the gateway refuses those ports on any other address.

pub(crate) mod request;
pub(crate) mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use podium_types::gateway::address::{to_service_name, to_uid_service_name};
use podium_types::gateway::class::{self, CREATED_FOR, CREATED_FOR_CLASS, UNUSED_SINCE};
use podium_types::kind::resources::{ADDRESS_POOLS, SERVICES};
use podium_types::kinds::podium::address_pool::{ADDRESS_ASSIGNED, AddressPool};
use podium_types::{ObjectKey, namespace, object};
use podium_views::{PortRef, ServicePort};
use serde_json::Value;

use self::request::ServiceRequest;
use crate::Cluster;
use crate::addresses::{self, Service};
use crate::builder::{TableBuilder, route_name};
use crate::decode::decode_built_in;
use crate::gateway::TransportPort;

pub(crate) use writes::plan;

/// The node ports behind these Services: those above Linux's ephemeral range.
const NODE_PORTS: RangeInclusive<u16> = 61_000..=65_535;

/// Finds the Services of Gateways and IngressClasses.
#[derive(Default)]
pub(crate) struct Services {
    /// By the owner that they name. Read at the first use.
    by_owner: Option<BTreeMap<String, Vec<Value>>>,
    /// If two Services have the same target port, the first keeps it.
    used_ports: BTreeSet<u16>,
}

/// The current state of the Service of a Gateway or an IngressClass.
#[derive(Debug)]
pub(crate) struct Dedicated {
    pub(crate) key: ObjectKey,
    /// The value of its annotation [`CREATED_FOR`].
    owner: String,
    service: Option<Service>,
    /// The port on the nodes for each listener's port.
    pub(crate) node_ports: BTreeMap<TransportPort, u16>,
}

impl Services {
    /// A Service that an earlier release named after the Gateway's UID keeps that name.
    pub(crate) fn read_for_gateway(
        &mut self,
        builder: &mut TableBuilder<'_>,
        gateway: &Value,
    ) -> Dedicated {
        let names = [to_uid_service_name(gateway), to_service_name(gateway)];
        self.read(builder, route_name("Gateway", gateway), names)
    }

    pub(crate) fn read_for_class(
        &mut self,
        builder: &mut TableBuilder<'_>,
        class: &Value,
    ) -> Dedicated {
        let name = class::to_service_key(class).name;
        self.read(
            builder,
            format!("{CREATED_FOR_CLASS}{}", object::name(class)),
            [name.clone(), name],
        )
    }

    /// Finds the Service of an owner, or of an earlier one with the same name, and adds its ports to the table.
    fn read(
        &mut self,
        builder: &mut TableBuilder<'_>,
        owner: String,
        [preferred_name, new_name]: [String; 2],
    ) -> Dedicated {
        let by_owner = self.by_owner.get_or_insert_with(|| list_by_owner(builder.cluster));
        let candidates = by_owner.remove(&owner).unwrap_or_default().into_iter();
        let found = candidates.min_by_key(|service| {
            (
                object::name(service) != preferred_name,
                object::annotation(service, UNUSED_SINCE).is_some(),
            )
        });
        let name = found.as_ref().map_or(new_name, |service| object::name(service).to_owned());
        let key = ObjectKey::new(SERVICES, namespace::SYSTEM, name);
        let service = found.or_else(|| builder.cluster.get(&key)).map(Service::decode);
        let ports = service.iter().flat_map(|service| &service.spec.ports);
        let node_ports: BTreeMap<_, _> =
            ports.filter_map(|port| read_port_mapping(port, &mut self.used_ports)).collect();
        let endpoints = addresses::read_endpoints(builder.cluster, &key.name);
        for (port, node_port) in &node_ports {
            builder.table.public_ports.insert(*node_port, port.number);
            builder.table.private_ports.insert(*node_port, endpoints.clone());
            builder.port_services.insert(*node_port, key.name.clone());
        }
        Dedicated { key, owner, service, node_ports }
    }
}

fn list_by_owner(cluster: &dyn Cluster) -> BTreeMap<String, Vec<Value>> {
    let mut by_owner = BTreeMap::<String, Vec<Value>>::new();
    for service in cluster.list(&SERVICES, Some(namespace::SYSTEM)) {
        if let Some(owner) = object::annotation(&service, CREATED_FOR) {
            by_owner.entry(owner.to_owned()).or_default().push(service);
        }
    }
    by_owner
}

impl Dedicated {
    pub(crate) fn addresses(&self) -> Vec<String> {
        let in_use = self
            .service
            .as_ref()
            .filter(|service| object::annotation(&service.object, UNUSED_SINCE).is_none());
        let Some(service) = in_use else { return Vec::new() };
        if service.spec.r#type == "LoadBalancer" {
            return service.list_load_balancer_addresses();
        }
        service.spec.cluster_ips.clone()
    }

    /// Returns why a Service without an address will not get the one that it requests, if that is known.
    pub(crate) fn find_allocation_failure(
        &self,
        request: &ServiceRequest,
        cluster: &dyn Cluster,
    ) -> Option<String> {
        let assignment = self.service.as_ref()?.status.conditions.get(ADDRESS_ASSIGNED);
        if assignment.is_false() {
            return Some(assignment.message.clone());
        }
        let pools: Vec<AddressPool> = cluster
            .list(&ADDRESS_POOLS, None)
            .iter()
            .map(|pool| decode_built_in(pool, &[]))
            .collect();
        let is_pooled = |address| {
            pools.iter().flat_map(|pool| pool.spec.spans()).any(|span| span.contains(address))
        };
        let address = request.list_addresses().into_iter().find(|address| !is_pooled(*address))?;
        Some(format!("{address} is not in any AddressPool"))
    }
}

/// Returns a Service's port and its target port, which is added to `used`. Returns `None` if the target port is
/// not available.
fn read_port_mapping(port: &ServicePort, used: &mut BTreeSet<u16>) -> Option<(TransportPort, u16)> {
    let PortRef::Number(target) = port.target_port else { return None };
    if !NODE_PORTS.contains(&target) || !used.insert(target) {
        return None;
    }
    Some((TransportPort { number: port.port, is_udp: port.protocol == "UDP" }, target))
}
