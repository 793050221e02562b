//! Addresses that serve several Services on different ports: those shared by MetalLB's `allow-shared-ip` or Cilium's `sharing-key`, and the
//! nodes' own.

use std::net::IpAddr;

use podium_types::gateway::class::{CREATED_FOR, CREATED_FOR_CLASS, MANAGED};
use podium_types::k8s::api::core::v1::{Node, Service};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::LabelSelector;
use podium_types::kinds::podium::address_pool::{AddressPool, SHARING_ANNOTATIONS};
use podium_types::{ObjectKey, namespace, ports};

use super::announcers::{EXCLUDED, endpoints, is_local};
use super::pools::{AllocationFailure, NOT_AVAILABLE};
use super::request::{Family, find_annotation};
use super::status_addresses;
use crate::cache::Cache;
use crate::machines::node_lifecycle::taint;
use crate::selector::selects;

/// The condition of a Service whose status lists addresses that no Announcement records as its own.
pub(super) const SHARED: &str = "podium.dev/AddressShared";
const NODE_ADDRESSES_MAX: usize = 32;

pub(super) fn is_sharing(service: &Service) -> bool {
    service
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten())
        .any(|condition| condition.type_ == SHARED)
}

pub(super) fn find_sharing_key(service: &Service) -> Option<&str> {
    find_annotation(service, &SHARING_ANNOTATIONS)
}

/// Whether two Services may share an address: they have the same sharing key and no common port. One node announces the
/// address, so under `externalTrafficPolicy: Local` they must also select the same pods.
pub(super) fn can_share(service: &Service, other: &Service) -> bool {
    let local_pod_selector = |service: &Service| {
        is_local(service).then(|| {
            (
                service.metadata.namespace.clone(),
                service.spec.as_ref().map(|spec| spec.selector.clone()),
            )
        })
    };
    find_sharing_key(service).is_some_and(|key| find_sharing_key(other) == Some(key))
        && local_pod_selector(service) == local_pod_selector(other)
        && find_common_port(service, other).is_none()
}

fn list_ports(service: &Service) -> impl Iterator<Item = (&str, i32)> {
    service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten())
        .map(|port| (port.protocol.as_deref().unwrap_or("TCP"), port.port))
}

fn find_common_port(service: &Service, other: &Service) -> Option<i32> {
    list_ports(service)
        .find(|port| list_ports(other).any(|other| other == *port))
        .map(|(_, port)| port)
}

/// Returns the addresses of a node that can receive traffic.
pub(super) fn list_usable_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    let is_usable = !taint::is_dead(node)
        && node.metadata.labels.as_ref().is_none_or(|labels| !labels.contains_key(EXCLUDED));
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    addresses.filter(move |_| is_usable).filter_map(|entry| entry.address.parse().ok())
}

/// Chooses the node addresses on which a Service is exposed, for a pool that offers the nodes' own addresses. Fails if
/// one of its ports is reserved, not allowed by the pool or used by another Service, or if no node can serve it.
pub(super) fn choose_node_addresses(
    cache: &Cache,
    (key, service): (&ObjectKey, &Service),
    pool: &AddressPool,
    families: &[Family],
) -> Result<Vec<IpAddr>, AllocationFailure> {
    let refuse = |message: String| Err(AllocationFailure { reason: NOT_AVAILABLE, message });
    let owner = find_annotation(service, &[CREATED_FOR]);
    if owner.is_some_and(|owner| owner.starts_with(CREATED_FOR_CLASS)) {
        return refuse(
            "an IngressClass with its own address cannot use those of the nodes".to_owned(),
        );
    }
    if owner.is_some() && find_annotation(service, &[MANAGED]).is_some() {
        return refuse(
            "a Gateway that requests its own address cannot use those of the nodes".to_owned(),
        );
    }
    let may_replace_gateway = key.namespace == namespace::SYSTEM
        || pool.spec.namespace_selector != LabelSelector::default();
    for (protocol, port) in list_ports(service) {
        if ports::is_reserved(protocol, port) || (30_000..=32_767).contains(&port) {
            return refuse(format!("port {port} of the nodes is reserved"));
        }
        if !pool.spec.ports.is_empty() && !pool.spec.ports.contains(&port) {
            return refuse(format!("port {port} is not among the ports of the AddressPool"));
        }
        if protocol == "TCP" && [80, 443].contains(&port) && !may_replace_gateway {
            return refuse(format!(
                "port {port} of the nodes serves Ingresses, unless the pool has a namespaceSelector"
            ));
        }
    }
    let mut addresses = Vec::new();
    for (node_key, node) in cache
        .all::<Node>()
        .filter(|(_, node)| selects(&pool.spec.node_selector, node.metadata.labels.as_ref()))
    {
        let is_served = |address: &IpAddr| {
            families.contains(&Family::of(*address))
                && endpoints(cache, key, *address)
                    .is_none_or(|nodes| nodes.contains_key(node_key.name.as_str()))
        };
        addresses.extend(list_usable_addresses(node).filter(is_served));
        if addresses.len() >= NODE_ADDRESSES_MAX {
            break;
        }
    }
    addresses.dedup();
    let mut others = cache.all::<Service>().filter(|(other, service)| {
        ***other != *key
            && status_addresses(service).flatten().any(|address| addresses.contains(&address))
    });
    match others.find_map(|(_, other)| find_common_port(service, other)) {
        Some(port) => refuse(format!("port {port} of the nodes is in use")),
        None if addresses.is_empty() => {
            refuse("no node of the pool can serve the Service".to_owned())
        }
        None => Ok(addresses),
    }
}
