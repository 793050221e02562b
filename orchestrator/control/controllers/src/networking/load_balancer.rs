//! Built-in load balancer controllers (comparable to MetalLB): allocate pool addresses to LoadBalancer Services and the
//! API server, and choose the nodes that advertise them. Each allocated address is recorded in an Announcement object.
//!
//! ```text
//!  AddressPool ─┐  AddressAllocator            Announcers
//!  Service ─────┴─────────► Announcement ◄───────────────── Nodes and their capabilities, EndpointSlices
//!     ▲                          │ spec.nodes
//!     └── status.loadBalancer ◄──┴──► those nodes answer ARP and NDP, or tell routers
//! ```
//!
//! # Invariants
//!
//! - An address has one holder: its Announcement is created before it appears in a Service's status, and deleted once
//!   no status lists it. Other Services may [share](sharing) it, and one of them takes it over when the holder leaves.
//! - A Service keeps its address while the pool contains it and the Service requests no other. Pool selectors apply
//!   only at allocation.
//! - A Service that matches no pool is never written to, because a cloud load balancer may manage it.
//! - Addresses that another controller keeps overwriting are written again only after a backoff.

mod allocator;
mod announcers;
mod pools;
mod request;
mod sharing;
mod status;

use std::net::IpAddr;
use std::sync::Arc;

use podium_types::k8s::api::core::v1::Service;
use podium_types::kinds::podium::address_pool::AddressPool;
use podium_types::kinds::podium::announcement::{AnnouncedService, Announcement};
use podium_types::{ObjectKey, restore_hold};

use crate::cache::{Cache, Change};
use crate::object::Typed;

pub use allocator::AddressAllocator;
pub use announcers::Announcers;
pub use status::PoolStatusController;

const COMPONENT: &str = "balancer";

/// Returns the pool that contains an address, with its name. If concurrently created pools overlap, the first wins.
fn pool_of(cache: &Cache, address: IpAddr) -> Option<(&str, &AddressPool)> {
    let mut pools = cache.all::<AddressPool>();
    pools.find(|(_, pool)| pool.spec.contains(address)).map(|(key, pool)| (&*key.name, &**pool))
}

fn key_of(service: &AnnouncedService) -> ObjectKey {
    ObjectKey::new(Service::RESOURCE, service.namespace.clone(), service.name.clone())
}

/// Returns the Announcements (address allocation records) of the addresses allocated to a Service of this name, or to
/// the API server for `None`.
fn allocated_to<'a>(
    cache: &'a Cache,
    service: Option<&'a ObjectKey>,
) -> impl Iterator<Item = (&'a Arc<ObjectKey>, &'a Arc<Announcement>)> {
    let service_name = service.map(|key| (&key.namespace, &key.name));
    cache.all::<Announcement>().filter(move |(_, announcement)| {
        announcement.spec.service.as_ref().map(|holder| (&holder.namespace, &holder.name))
            == service_name
    })
}

fn keys<T: Typed + 'static>(cache: &Cache) -> Vec<ObjectKey> {
    cache.all::<T>().map(|(key, _)| (**key).clone()).collect()
}

/// Whether a pool was created or deleted, or changed its spec or its hold (a block on announcements after a backup
/// restore).
fn pool_changed(change: &Change) -> bool {
    change.before::<AddressPool>().map(|pool| (&pool.spec, is_on_hold(pool)))
        != change.after::<AddressPool>().map(|pool| (&pool.spec, is_on_hold(pool)))
}

/// Whether the pool is on hold after a backup restore, which keeps all nodes from announcing its addresses.
fn is_on_hold(pool: &AddressPool) -> bool {
    pool.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(restore_hold::LABEL))
}

fn is_load_balancer(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"))
}

/// The addresses in a Service's status; `None` for a hostname-only entry.
fn status_addresses(service: &Service) -> impl Iterator<Item = Option<IpAddr>> {
    let balancer = service.status.iter().flat_map(|status| &status.load_balancer);
    let entries = balancer.flat_map(|balancer| balancer.ingress.iter().flatten());
    entries.map(|entry| entry.ip.as_ref()?.parse().ok())
}
