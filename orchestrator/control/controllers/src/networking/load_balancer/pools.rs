//! Chooses the IP addresses for a LoadBalancer Service from the AddressPools. Error messages never name another Service, because it may
//! belong to another tenant.

use std::collections::BTreeSet;
use std::net::IpAddr;

use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::{Node, Service};
use podium_types::kinds::podium::address_pool::{AddressPool, AddressRange};
use podium_types::kinds::podium::announcement::Announcement;
use podium_types::trash::PREVIOUS_ADDRESSES;

use super::request::{AddressRequest, Family};
use super::sharing::{can_share, is_sharing};
use super::{key_of, pool_of, status_addresses};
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
pub(super) fn of_nodes(cache: &Cache) -> impl Iterator<Item = IpAddr> {
    let statuses = cache.all::<Node>().flat_map(|(_, node)| &node.status);
    let addresses = statuses.flat_map(|status| status.addresses.iter().flatten());
    addresses.filter_map(|it| it.address.parse().ok())
}

/// Chooses an address of this IP family for the Service at `key`.
pub(super) fn choose(
    cache: &Cache,
    key: &ObjectKey,
    wish: &AddressRequest<'_>,
    family: Family,
) -> Result<IpAddr, AllocationFailure> {
    let lack = |reason, message| AllocationFailure { reason, message };
    if let Some(address) = wish.address(family) {
        let why = match pool_of(cache, address) {
            None => "is not in any AddressPool".to_owned(),
            Some((name, _)) if wish.pool.is_some_and(|it| it != name) => {
                "is not in the requested AddressPool".to_owned()
            }
            Some((name, pool)) if !wish.is_selected_by(pool) => {
                format!("is in the AddressPool {name}, which does not select this Service")
            }
            Some(_) if taken(cache, key).contains(&address) => "is in use".to_owned(),
            Some(_) => return Ok(address),
        };
        return Err(lack(NOT_AVAILABLE, format!("{address} {why}")));
    }
    let (pools, kind) = (wish.pools(cache, family), family.name());
    let which = wish.pool.map(|name| format!(" named {name}")).unwrap_or_default();
    if pools.is_empty() {
        return Err(lack(
            NO_POOL,
            format!("no AddressPool{which} has {kind} addresses for this Service"),
        ));
    }
    let spans = pools.iter().flat_map(|pool| pool.spec.spans());
    let spans: Vec<AddressRange> =
        spans.filter(|span| Family::of(span.first()) == family).collect();
    // Prefer an address already in the status, as after migrating from another load balancer: clients know it.
    let own = cache.get::<Service>(key);
    let partners = cache
        .all::<Service>()
        .map(|(_, other)| other)
        .filter(|other| own.is_some_and(|own| can_share(own, other)));
    let known = own.into_iter().chain(partners).flat_map(|it| status_addresses(it)).flatten();
    let known = known.chain(own.into_iter().flat_map(|service| list_previous_addresses(service)));
    let known = known.filter(|address| spans.iter().any(|span| span.contains(*address)));
    let taken = taken(cache, key);
    let wanted_back: BTreeSet<IpAddr> =
        cache.all::<Service>().flat_map(|(_, service)| list_previous_addresses(service)).collect();
    let list_pooled = || spans.iter().flat_map(|span| span.addresses());
    let mut all = known
        .chain(list_pooled().filter(|address| !wanted_back.contains(address)))
        .chain(list_pooled());
    all.find(|address| !taken.contains(address)).ok_or_else(|| {
        lack("PoolExhausted", format!("all {kind} addresses in this Service's pools are in use"))
    })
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

/// Addresses that are allocated, reserved for the API server, used by a node, or in the status of a Service that `key` cannot share with.
fn taken(cache: &Cache, key: &ObjectKey) -> BTreeSet<IpAddr> {
    let own = cache.get::<Service>(key);
    let is_partner = |other: &Service| own.is_some_and(|own| can_share(own, other));
    // The holder's status decides, so that a Service keeps a shared address while the Announcement of a holder that has left is replaced.
    let is_shared = |given: &Announcement| {
        let holder =
            given.spec.service.as_ref().and_then(|holder| cache.get::<Service>(&key_of(holder)));
        holder.is_some_and(|holder| is_partner(holder))
            || own.is_some_and(|own| {
                is_sharing(own) && status_addresses(own).any(|address| address == given.address())
            })
    };
    let given = cache
        .all::<Announcement>()
        .filter(|(_, given)| !is_shared(given))
        .filter_map(|(_, given)| given.address());
    let kept = cache.all::<AddressPool>().filter_map(|(_, pool)| pool.spec.api_address);
    let others =
        cache.all::<Service>().filter(|(other, service)| ***other != *key && !is_partner(service));
    let others = others.flat_map(|(_, service)| status_addresses(service)).flatten();
    given.chain(kept).chain(of_nodes(cache)).chain(others).collect()
}
