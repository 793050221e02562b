//! Chooses the IP addresses for a LoadBalancer Service from the AddressPools. Error messages never name another
//! Service, because it may belong to another tenant.

use std::collections::BTreeSet;
use std::net::IpAddr;

use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::{Node, Service};
use podium_types::kinds::podium::address_pool::{AddressPool, AddressRange};
use podium_types::kinds::podium::announcement::Announcement;
use podium_types::trash::PREVIOUS_ADDRESSES;

use super::request::{AddressRequest, Family, list_requested_addresses};
use super::sharing::{can_share, is_sharing};
use super::{is_load_balancer, key_of, pool_of, status_addresses};
use crate::cache::Cache;

/// An address allocation failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AllocationFailure {
    /// The condition reason.
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// Reason: no pool offers the Service an address of the IP family.
pub(super) const NO_POOL: &str = "NoPool";
/// Reason: the requested address is unavailable.
pub(super) const NOT_AVAILABLE: &str = "AddressNotAvailable";

/// The addresses of all nodes.
pub(super) fn list_node_addresses(cache: &Cache) -> impl Iterator<Item = IpAddr> {
    let statuses = cache.all::<Node>().flat_map(|(_, node)| &node.status);
    let addresses = statuses.flat_map(|status| status.addresses.iter().flatten());
    addresses.filter_map(|entry| entry.address.parse().ok())
}

/// Chooses an address of this IP family for the Service at `key`.
pub(super) fn choose(
    cache: &Cache,
    key: &ObjectKey,
    request: &AddressRequest<'_>,
    family: Family,
) -> Result<IpAddr, AllocationFailure> {
    if let Some(address) = request.address(family) {
        return check_requested_address(cache, key, request, address);
    }
    let pools = request.pools(cache, family);
    let family_name = family.name();
    if pools.is_empty() {
        let named = request.pool.map(|name| format!(" named {name}")).unwrap_or_default();
        return Err(AllocationFailure {
            reason: NO_POOL,
            message: format!("no AddressPool{named} has {family_name} addresses for this Service"),
        });
    }
    let ranges = pools.iter().flat_map(|pool| pool.spec.spans());
    let ranges: Vec<AddressRange> =
        ranges.filter(|range| Family::of(range.first()) == family).collect();
    find_free_address(cache, key, &ranges).ok_or_else(|| AllocationFailure {
        reason: "PoolExhausted",
        message: format!("all {family_name} addresses in this Service's pools are in use"),
    })
}

/// Returns the address that the Service at `key` requests, if the Service may have it.
fn check_requested_address(
    cache: &Cache,
    key: &ObjectKey,
    request: &AddressRequest<'_>,
    address: IpAddr,
) -> Result<IpAddr, AllocationFailure> {
    let message = match pool_of(cache, address) {
        None => format!("{address} is not in any AddressPool"),
        Some((name, _)) if request.pool.is_some_and(|requested| requested != name) => {
            format!("{address} is not in the requested AddressPool")
        }
        Some((name, pool)) if !request.is_selected_by(pool) => {
            format!("{address} is in the AddressPool {name}, which does not select this Service")
        }
        Some(_) if collect_taken_addresses(cache, key).contains(&address) => {
            format!("{address} is in use")
        }
        Some(_) => return Ok(address),
    };
    Err(AllocationFailure { reason: NOT_AVAILABLE, message })
}

/// Finds the best address in `ranges` that is free for the Service at `key`. Addresses that other Services had are used last,
/// and those that they request not at all.
fn find_free_address(cache: &Cache, key: &ObjectKey, ranges: &[AddressRange]) -> Option<IpAddr> {
    // Prefer an address already in the status, as after migrating from another load balancer: clients know it.
    let service = cache.get::<Service>(key);
    let sharing_partners = cache
        .all::<Service>()
        .map(|(_, other)| other)
        .filter(|other| service.is_some_and(|service| can_share(service, other)));
    let published = service
        .into_iter()
        .chain(sharing_partners)
        .flat_map(|service| status_addresses(service))
        .flatten();
    let previous = service.into_iter().flat_map(|service| list_previous_addresses(service));
    let preferred = published
        .chain(previous)
        .filter(|address| ranges.iter().any(|range| range.contains(*address)));

    let mut taken = collect_taken_addresses(cache, key);
    taken.extend(list_reserved_addresses(cache, key));
    let held_before_restore: BTreeSet<IpAddr> =
        cache.all::<Service>().flat_map(|(_, service)| list_previous_addresses(service)).collect();
    let list_pool_addresses = || ranges.iter().flat_map(|range| range.addresses());
    let mut candidates = preferred
        .chain(list_pool_addresses().filter(|address| !held_before_restore.contains(address)))
        .chain(list_pool_addresses());
    candidates.find(|address| !taken.contains(address))
}

/// Lists the addresses that other Services request and may have. One that the Service at `key` publishes stays its own.
fn list_reserved_addresses(cache: &Cache, key: &ObjectKey) -> Vec<IpAddr> {
    let requester = cache.get::<Service>(key);
    let mut reserved = Vec::new();
    for (other_key, other) in cache.all::<Service>().filter(|(_, other)| is_load_balancer(other)) {
        let is_partner = requester.is_some_and(|service| can_share(service, other));
        if **other_key == *key || is_partner || list_requested_addresses(other).next().is_none() {
            continue;
        }
        let request = cache
            .object(other_key)
            .and_then(|object| AddressRequest::from_service(cache, object, other));
        let Some(request) = request else { continue };
        let addresses = request.families.iter().filter_map(|family| request.address(*family));
        reserved.extend(addresses.filter(|address| {
            pool_of(cache, *address).is_some_and(|(_, pool)| request.is_selected_by(pool))
        }));
    }
    let published: Vec<IpAddr> =
        requester.into_iter().flat_map(|service| status_addresses(service)).flatten().collect();
    reserved.retain(|address| !published.contains(address));
    reserved
}

/// Returns the addresses that a restored Service had, at most one for each IP family.
fn list_previous_addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    let annotation = service
        .metadata
        .annotations
        .as_ref()
        .and_then(|annotations| annotations.get(PREVIOUS_ADDRESSES));
    annotation
        .into_iter()
        .flat_map(|text| text.split(','))
        .take(2)
        .filter_map(|address| address.parse().ok())
}

/// Addresses that are allocated, reserved for the API server, used by a node, or in the status of a Service that `key`
/// cannot share with.
fn collect_taken_addresses(cache: &Cache, key: &ObjectKey) -> BTreeSet<IpAddr> {
    let requester = cache.get::<Service>(key);
    let is_partner = |other: &Service| requester.is_some_and(|service| can_share(service, other));
    // The holder's status decides, so that a Service keeps a shared address while the Announcement of a holder that has
    // left is replaced.
    let is_shared = |announcement: &Announcement| {
        let holder = announcement.spec.service.as_ref();
        let holder = holder.and_then(|holder| cache.get::<Service>(&key_of(holder)));
        holder.is_some_and(|holder| is_partner(holder))
            || requester.is_some_and(|service| {
                is_sharing(service)
                    && status_addresses(service).any(|address| address == announcement.address())
            })
    };
    let allocated = cache
        .all::<Announcement>()
        .filter(|(_, announcement)| !is_shared(announcement))
        .filter_map(|(_, announcement)| announcement.address());
    let api_addresses = cache.all::<AddressPool>().filter_map(|(_, pool)| pool.spec.api_address);
    let others =
        cache.all::<Service>().filter(|(other, service)| ***other != *key && !is_partner(service));
    let published = others.flat_map(|(_, service)| status_addresses(service)).flatten();
    allocated.chain(api_addresses).chain(list_node_addresses(cache)).chain(published).collect()
}
