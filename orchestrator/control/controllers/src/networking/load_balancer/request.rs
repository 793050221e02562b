//! The address request of a LoadBalancer Service: IP families, pool and explicit addresses.

use std::net::IpAddr;

use podium_types::k8s::api::core::v1::Service;
use podium_types::kinds::podium::address_pool::{
    ADDRESS_ANNOTATIONS, AddressPool, CLASS, POOL_ANNOTATIONS, WANTED_ADDRESSES, WANTED_POOL,
};

use super::{is_load_balancer, pool_of};
use crate::cache::Cache;
use crate::object::Object;
use crate::selector::{Labels, selects};
use podium_types::ObjectKey;

/// An IP family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    IPv4,
    IPv6,
}

impl Family {
    pub(super) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::IPv4 } else { Self::IPv6 }
    }

    /// The family's name in the API.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::IPv4 => "IPv4",
            Self::IPv6 => "IPv6",
        }
    }
}

/// A Service's address request.
pub(super) struct AddressRequest<'a> {
    /// The Service gets one address per family, in this order.
    pub(super) families: Vec<Family>,
    /// Whether every IP family is required.
    pub(super) needs_all_families: bool,
    /// The requested pool.
    pub(super) pool: Option<&'a str>,
    /// Whether the Service explicitly requests pools rather than a cloud load balancer.
    pub(super) is_explicit: bool,
    /// The requested addresses, unparsed.
    requested_addresses: Vec<&'a str>,
    labels: &'a Labels,
    namespace_labels: Option<&'a Labels>,
}

impl<'a> AddressRequest<'a> {
    /// Reads a Service's address request from its spec and from the annotations of Podium or another load balancer. Returns
    /// `None` unless the Service is a LoadBalancer with no class or Podium's class.
    pub(super) fn from_service(
        cache: &'a Cache,
        object: &'a Object,
        service: &'a Service,
    ) -> Option<Self> {
        if !is_load_balancer(service) {
            return None;
        }
        let spec = service.spec.as_ref()?;
        let class = spec.load_balancer_class.as_deref();
        if class.is_some_and(|class| class != CLASS) {
            return None;
        }
        let annotation =
            |name: &str| service.metadata.annotations.as_ref()?.get(name).map(String::as_str);
        // Another load balancer may be running, so its annotations do not make a request explicit.
        let is_explicit = class.is_some()
            || [WANTED_POOL, WANTED_ADDRESSES].into_iter().any(|name| annotation(name).is_some());
        let pool = annotation(WANTED_POOL).or_else(|| find_annotation(service, &POOL_ANNOTATIONS));
        let family = |name: &String| if name == "IPv6" { Family::IPv6 } else { Family::IPv4 };
        let mut families: Vec<Family> = spec.ip_families.iter().flatten().map(family).collect();
        if families.is_empty() {
            families.push(Family::IPv4);
        }
        let namespace = cache.object(&ObjectKey::of_namespace(&object.key.namespace));
        Some(Self {
            families,
            needs_all_families: spec.ip_family_policy.as_deref() == Some("RequireDualStack"),
            pool,
            is_explicit,
            requested_addresses: list_requested_addresses(service).collect(),
            labels: &object.metadata.labels,
            namespace_labels: namespace.map(|namespace| &*namespace.metadata.labels),
        })
    }

    /// The requested address of this IP family.
    pub(super) fn address(&self, family: Family) -> Option<IpAddr> {
        self.requested_addresses
            .iter()
            .filter_map(|entry| entry.parse().ok())
            .find(|address| Family::of(*address) == family)
    }

    /// The first requested entry that is unparsable, of a family that the Service lacks, or a second address of one
    /// family.
    pub(super) fn invalid_entry(&self) -> Option<&'a str> {
        let is_usable = |text: &str| {
            let address = text.parse().ok();
            address.is_some() && self.families.iter().any(|family| self.address(*family) == address)
        };
        self.requested_addresses.iter().copied().find(|text| !is_usable(text))
    }

    /// Whether the pool's selectors match the Service.
    pub(super) fn is_selected_by(&self, pool: &AddressPool) -> bool {
        selects(&pool.spec.service_selector, Some(self.labels))
            && selects(&pool.spec.namespace_selector, self.namespace_labels)
    }

    /// The pools that may allocate an address of this family to the Service, sorted by name.
    pub(super) fn pools<'w>(&self, cache: &'w Cache, family: Family) -> Vec<&'w AddressPool> {
        let may_allocate = |key: &ObjectKey, pool: &AddressPool| {
            self.pool.map_or(!pool.spec.on_request, |name| name == key.name)
                && self.is_selected_by(pool)
                && pool.spec.spans().any(|span| Family::of(span.first()) == family)
        };
        cache.all().filter(|(key, pool)| may_allocate(key, pool)).map(|(_, pool)| &**pool).collect()
    }

    /// The pool of node addresses that serves the Service, unless another pool does.
    pub(super) fn find_node_pool<'w>(&self, cache: &'w Cache) -> Option<&'w AddressPool> {
        let may_serve = |key: &ObjectKey, pool: &AddressPool| {
            pool.spec.node_addresses
                && self.pool.map_or(!pool.spec.on_request, |name| name == key.name)
                && self.is_selected_by(pool)
        };
        let (_, pool) = cache.all::<AddressPool>().find(|(key, pool)| may_serve(key, pool))?;
        (self.requested_addresses.is_empty()
            && self.families.iter().all(|family| self.pools(cache, *family).is_empty()))
        .then_some(&**pool)
    }

    /// Whether the pools are responsible for the Service, even if allocation fails.
    pub(super) fn is_for_pools(&self, cache: &Cache) -> bool {
        let is_served = |family: &Family| match self.requested_addresses.is_empty() {
            true => !self.pools(cache, *family).is_empty(),
            false => self.address(*family).is_some_and(|address| pool_of(cache, address).is_some()),
        };
        self.is_explicit
            || self.families.iter().any(is_served)
            || self.find_node_pool(cache).is_some()
    }

    /// Whether the Service keeps an address that it already holds.
    pub(super) fn keeps(&self, cache: &Cache, address: IpAddr) -> bool {
        let family = Family::of(address);
        self.families.contains(&family)
            && self.address(family).is_none_or(|named| named == address)
            && pool_of(cache, address)
                .is_some_and(|(pool, _)| self.pool.is_none_or(|requested| requested == pool))
    }
}

/// Returns the value of the first of these annotations that a Service has, unless it is empty.
pub(super) fn find_annotation<'a>(service: &'a Service, names: &[&str]) -> Option<&'a str> {
    let annotations = service.metadata.annotations.as_ref()?;
    names
        .iter()
        .filter_map(|name| annotations.get(*name))
        .map(|value| value.trim())
        .find(|value| !value.is_empty())
}

/// Lists the addresses that a Service requests, unparsed. For kube-vip, `0.0.0.0` requests none in particular.
pub(super) fn list_requested_addresses(service: &Service) -> impl Iterator<Item = &str> {
    let in_spec = || service.spec.as_ref()?.load_balancer_ip.as_deref();
    let list = find_annotation(service, &ADDRESS_ANNOTATIONS).or_else(in_spec).unwrap_or_default();
    let is_any = list == "0.0.0.0"
        && find_annotation(service, &["kube-vip.io/loadbalancerIPs"]) == Some(list);
    list.split(',').map(str::trim).filter(move |entry| !entry.is_empty() && !is_any)
}
