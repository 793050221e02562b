//! What a Service asks of the pools.

use std::net::IpAddr;

use podium_types::k8s::api::core::v1::Service;
use podium_types::kinds::podium::address_pool::{
    AddressPool, CLASS, WANTED_ADDRESSES, WANTED_POOL,
};

use super::{is_balanced, pool_of};
use crate::cache::Cache;
use crate::object::Object;
use crate::selector::{Labels, selects};
use podium_types::ObjectKey;

/// A family of addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    IPv4,
    IPv6,
}

impl Family {
    pub(super) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::IPv4 } else { Self::IPv6 }
    }

    /// As the API spells it.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::IPv4 => "IPv4",
            Self::IPv6 => "IPv6",
        }
    }
}

/// See the module.
pub(super) struct AddressRequest<'a> {
    /// It gets one address of each, in this order.
    pub(super) families: Vec<Family>,
    /// One family alone is not enough.
    pub(super) needs_all: bool,
    /// The pool that it names.
    pub(super) pool: Option<&'a str>,
    /// It means pools, and no cloud.
    pub(super) is_explicit: bool,
    /// The addresses that it names, as it writes them.
    named: Vec<&'a str>,
    labels: &'a Labels,
    namespace_labels: Option<&'a Labels>,
}

impl<'a> AddressRequest<'a> {
    /// `None` unless it is a LoadBalancer of no class or of ours.
    pub(super) fn of(world: &'a Cache, object: &'a Object, service: &'a Service) -> Option<Self> {
        let spec = service.spec.as_ref().filter(|_| is_balanced(service))?;
        let class = spec.load_balancer_class.as_deref();
        if class.is_some_and(|class| class != CLASS) {
            return None;
        }
        let annotation =
            |name: &str| service.metadata.annotations.as_ref()?.get(name).map(String::as_str);
        let (pool, addresses) = (annotation(WANTED_POOL), annotation(WANTED_ADDRESSES));
        let named = addresses.or(spec.load_balancer_ip.as_deref()).unwrap_or_default();
        let family = |name: &String| if name == "IPv6" { Family::IPv6 } else { Family::IPv4 };
        let mut families: Vec<Family> = spec.ip_families.iter().flatten().map(family).collect();
        if families.is_empty() {
            families.push(Family::IPv4);
        }
        let namespace = world.object(&ObjectKey::of_namespace(&object.key.namespace));
        Some(Self {
            families,
            needs_all: spec.ip_family_policy.as_deref() == Some("RequireDualStack"),
            pool,
            is_explicit: class.is_some() || pool.is_some() || addresses.is_some(),
            named: named.split(',').map(str::trim).filter(|it| !it.is_empty()).collect(),
            labels: &object.metadata.labels,
            namespace_labels: namespace.map(|it| &*it.metadata.labels),
        })
    }

    /// The address of this family that it names.
    pub(super) fn address(&self, family: Family) -> Option<IpAddr> {
        self.named.iter().filter_map(|it| it.parse().ok()).find(|it| Family::of(*it) == family)
    }

    /// The first thing that it names which is not the one address of one of its families.
    pub(super) fn senseless(&self) -> Option<&'a str> {
        let is_meant = |text: &str| {
            let address = text.parse().ok();
            address.is_some() && self.families.iter().any(|it| self.address(*it) == address)
        };
        self.named.iter().copied().find(|text| !is_meant(text))
    }

    /// Whether the pool's selectors take it.
    pub(super) fn is_let_into(&self, pool: &AddressPool) -> bool {
        selects(&pool.spec.service_selector, Some(self.labels))
            && selects(&pool.spec.namespace_selector, self.namespace_labels)
    }

    /// The pools that may choose an address of this family for it, by name.
    pub(super) fn pools<'w>(&self, world: &'w Cache, family: Family) -> Vec<&'w AddressPool> {
        let is_meant = |key: &ObjectKey, pool: &AddressPool| {
            self.pool.map_or(!pool.spec.on_request, |name| name == key.name)
                && self.is_let_into(pool)
                && pool.spec.spans().any(|span| Family::of(span.first()) == family)
        };
        world.all().filter(|(key, pool)| is_meant(key, pool)).map(|(_, pool)| &**pool).collect()
    }

    /// Whether it is the pools' to answer, be it with no.
    pub(super) fn is_for_pools(&self, world: &Cache) -> bool {
        let is_served = |family: &Family| match self.named.is_empty() {
            true => !self.pools(world, *family).is_empty(),
            false => self.address(*family).is_some_and(|it| pool_of(world, it).is_some()),
        };
        self.is_explicit || self.families.iter().any(is_served)
    }

    /// Whether it goes on with an address that it has.
    pub(super) fn keeps(&self, world: &Cache, address: IpAddr) -> bool {
        let family = Family::of(address);
        self.families.contains(&family)
            && self.address(family).is_none_or(|named| named == address)
            && pool_of(world, address)
                .is_some_and(|(pool, _)| self.pool.is_none_or(|it| it == pool))
    }
}
