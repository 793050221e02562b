//! Endpoints controller and EndpointSlice mirroring: keeps legacy Endpoints and EndpointSlices in sync.
//!
//! ```text
//!   Service with a selector      pods ──► EndpointSlices ──► Endpoints       [`EndpointsController`]
//!   Service without a selector   a user's Endpoints ──► EndpointSlices       [`MirrorController`]
//! ```
//!
//! Service proxying and DNS use only slices, so nothing waits for an Endpoints object. Endpoints are derived from
//! slices, which change less often than pods.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use podium_types::k8s::api::core::v1::{
    EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Service,
};
use podium_types::k8s::api::discovery::v1::{Endpoint, EndpointSlice};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use podium_types::{Now, ObjectKey, Step};

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::networking::endpoint_slice::packing::{self, HEADLESS, MOST};
use crate::networking::endpoint_slice::{families, listed, service_key, service_of};
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::selector::Labels;

mod mirror;

pub use mirror::MirrorController;

const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const CONTROLLER_NAME: &str = "endpoint-controller";
/// The annotation on a truncated Endpoints object.
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
const TRUNCATED: &str = "truncated";
/// Maximum addresses per Endpoints object, which is rewritten in full on every change.
const MAX_ADDRESSES: usize = 1000;
/// Write delay for Endpoints larger than one slice: a rollout of 1,000 pods writes once per second.
const BATCH_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, Default)]
pub struct EndpointsController;

impl Controller for EndpointsController {
    fn name(&self) -> &'static str {
        "endpoint-controller"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        let ObjectKey { resource, namespace, name } = &*change.key;
        if [Service::RESOURCE, Endpoints::RESOURCE].contains(resource) {
            return vec![service_key(namespace, name)];
        }
        if *resource == EndpointSlice::RESOURCE {
            let names = change.versions().filter_map(service_of);
            return names.map(|name| service_key(namespace, name)).collect();
        }
        Vec::new()
    }

    fn scan_size(&self, cache: &Cache, key: &ObjectKey) -> usize {
        listed(cache, key)
    }

    /// Syncs a Service's Endpoints object, or deletes a managed one whose Service is gone.
    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let endpoints_key =
            ObjectKey::new(Endpoints::RESOURCE, key.namespace.clone(), key.name.clone());
        let existing = cache.object(&endpoints_key);
        let Some(object) = cache.object(key) else {
            let is_managed = |endpoints: &&Object| {
                endpoints.metadata.labels.get(MANAGED_BY).is_some_and(|by| by == CONTROLLER_NAME)
            };
            let orphan = existing.filter(is_managed).filter(|endpoints| !endpoints.terminating());
            return Plan::from_steps(orphan.map(packing::delete).into_iter().collect());
        };
        match cache.get::<Service>(key) {
            Some(service) if selects_pods(service) && !object.terminating() => {
                sync_endpoints(cache, object, service, cache.get::<Endpoints>(&endpoints_key))
            }
            _ => Plan::nothing(),
        }
    }
}

/// Whether a Service's endpoints are managed by controllers.
fn selects_pods(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        let selector = spec.selector.as_ref();
        selector.is_some_and(|labels| !labels.is_empty())
            && spec.type_.as_deref() != Some("ExternalName")
    })
}

/// Updates a Service's Endpoints to match its slices.
fn sync_endpoints(
    cache: &Cache,
    object: &Object,
    service: &Service,
    existing: Option<&std::sync::Arc<Endpoints>>,
) -> Plan {
    let mut subsets = subsets(cache, object, service);
    let is_truncated = truncate_subsets(&mut subsets);
    let labels = labels(service);
    let mut desired = match existing {
        Some(existing) => Endpoints::clone(existing),
        None => Endpoints {
            metadata: ObjectMeta {
                name: Some(object.key.name.clone()),
                namespace: Some(object.key.namespace.clone()),
                ..ObjectMeta::default()
            },
            subsets: None,
        },
    };
    let addresses: usize = subsets.iter().map(count_addresses).sum();
    desired.subsets = Some(subsets).filter(|subsets| !subsets.is_empty());
    desired.metadata.labels = Some(labels);
    let annotations = desired.metadata.annotations.get_or_insert_default();
    if is_truncated {
        annotations.insert(OVER_CAPACITY.to_owned(), TRUNCATED.to_owned());
    } else {
        annotations.remove(OVER_CAPACITY);
    }
    if annotations.is_empty() {
        desired.metadata.annotations = None;
    }
    if existing.is_some_and(|existing| **existing == desired) {
        return Plan::nothing();
    }
    let Ok(value) = podium_types::to_value(&desired) else { return Plan::nothing() };
    if existing.is_none() {
        return Plan::from_steps(vec![Step::Create {
            resource: Endpoints::RESOURCE,
            object: value,
        }]);
    }
    let key = ObjectKey { resource: Endpoints::RESOURCE, ..(*object.key).clone() };
    let mut plan = Plan::from_steps(vec![Step::Update { key, subresource: None, object: value }]);
    plan.may_wait = (addresses > MOST).then_some(BATCH_DELAY);
    plan
}

fn count_addresses(subset: &EndpointSubset) -> usize {
    [&subset.addresses, &subset.not_ready_addresses].into_iter().flatten().map(Vec::len).sum()
}

/// The Service's labels plus the managed-by and headless labels.
fn labels(service: &Service) -> Labels {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS);
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER_NAME.to_owned());
    if service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()) == Some("None") {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels
}

/// The name, protocol and number of each port.
type Ports = Vec<(Option<String>, Option<String>, Option<i32>)>;

/// Addresses that have the same ports.
#[derive(Default)]
struct Group<'a> {
    ports: Vec<EndpointPort>,
    ready: LowestAddresses<'a>,
    not_ready: LowestAddresses<'a>,
}

/// The numerically lowest IP addresses of a list. It keeps one more than the Endpoints limit, to detect truncation. The
/// rest are never copied.
#[derive(Default)]
struct LowestAddresses<'a>(BTreeMap<(Option<IpAddr>, &'a str), &'a Endpoint>);

impl<'a> LowestAddresses<'a> {
    fn add(&mut self, ip: &'a str, endpoint: &'a Endpoint) {
        let sort_key = (ip.parse().ok(), ip);
        let is_full = self.0.len() > MAX_ADDRESSES;
        if is_full && self.0.last_key_value().is_some_and(|(last, _)| *last < sort_key) {
            return;
        }
        if self.0.insert(sort_key, endpoint).is_none() && is_full {
            self.0.pop_last();
        }
    }

    fn list(self) -> Option<Vec<EndpointAddress>> {
        let addresses = self.0.into_iter().map(|((_, ip), endpoint)| address(ip, endpoint));
        Some(addresses.collect::<Vec<_>>()).filter(|list| !list.is_empty())
    }
}

/// Builds subsets from the Service's slices of its primary IP family.
fn subsets(cache: &Cache, object: &Object, service: &Service) -> Vec<EndpointSubset> {
    let family = families(service).into_iter().next().unwrap_or_default();
    let mut groups: BTreeMap<Ports, Group<'_>> = BTreeMap::new();
    for slice in cache.slices_of(&object.key.namespace, &object.key.name) {
        let Some(view) = EndpointSlice::from_view(&slice.view) else { continue };
        if !packing::is_managed_for(slice, object, packing::CONTROLLER_NAME)
            || view.address_type != family
        {
            continue;
        }
        let ports = view.ports.as_deref().unwrap_or_default();
        let key = ports
            .iter()
            .map(|port| (port.name.clone(), port.protocol.clone(), port.port))
            .collect();
        let group = groups.entry(key).or_default();
        group.ports = ports.iter().filter_map(port).collect();
        for endpoint in view.endpoints.iter().flatten() {
            let conditions = endpoint.conditions.clone().unwrap_or_default();
            let list = match (conditions.ready, conditions.terminating) {
                (Some(false), Some(true)) => continue,
                (Some(false), _) => &mut group.not_ready,
                _ => &mut group.ready,
            };
            endpoint.addresses.iter().for_each(|ip| list.add(ip, endpoint));
        }
    }
    let subset = |group: Group<'_>| EndpointSubset {
        addresses: group.ready.list(),
        not_ready_addresses: group.not_ready.list(),
        ports: Some(group.ports).filter(|ports| !ports.is_empty()),
    };
    groups.into_values().map(subset).filter(|subset| count_addresses(subset) > 0).collect()
}

fn port(port: &podium_types::k8s::api::discovery::v1::EndpointPort) -> Option<EndpointPort> {
    Some(EndpointPort {
        app_protocol: port.app_protocol.clone(),
        name: port.name.clone().filter(|name| !name.is_empty()),
        port: port.port?,
        protocol: port.protocol.clone(),
    })
}

fn address(ip: &str, endpoint: &Endpoint) -> EndpointAddress {
    EndpointAddress {
        hostname: endpoint.hostname.clone(),
        ip: ip.to_owned(),
        node_name: endpoint.node_name.clone(),
        target_ref: endpoint.target_ref.clone(),
    }
}

/// Truncates to the address limit, preferring ready addresses. Returns whether any were dropped.
fn truncate_subsets(subsets: &mut Vec<EndpointSubset>) -> bool {
    let total: usize = subsets.iter().map(count_addresses).sum();
    if total <= MAX_ADDRESSES {
        return false;
    }
    let mut remaining = MAX_ADDRESSES;
    let mut shorten = |list: &mut Option<Vec<EndpointAddress>>| {
        let Some(addresses) = list else { return };
        addresses.truncate(remaining);
        remaining -= addresses.len();
        if addresses.is_empty() {
            *list = None;
        }
    };
    subsets.iter_mut().for_each(|subset| shorten(&mut subset.addresses));
    subsets.iter_mut().for_each(|subset| shorten(&mut subset.not_ready_addresses));
    subsets.retain(|subset| count_addresses(subset) > 0);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_list_keeps_only_the_lowest_1001_addresses() {
        let ip = |number: u32| std::net::Ipv4Addr::from_bits(number).to_string();
        let all: Vec<String> = (0..6_000).map(|number| ip(number * 7 % 3_000)).collect();
        let (endpoint, mut lowest) = (Endpoint::default(), LowestAddresses::default());
        all.iter().for_each(|ip| lowest.add(ip, &endpoint));
        let kept = lowest.list().into_iter().flatten().map(|address| address.ip);
        assert!(kept.eq((0..=1_000).map(ip)));
    }

    #[test]
    fn truncation_keeps_ready_addresses() {
        let some = |count: usize| Some(vec![EndpointAddress::default(); count]);
        let subset = |ready, not_ready| EndpointSubset {
            addresses: some(ready).filter(|addresses| !addresses.is_empty()),
            not_ready_addresses: some(not_ready).filter(|addresses| !addresses.is_empty()),
            ports: None,
        };
        let mut few = vec![subset(600, 400)];
        assert!(!truncate_subsets(&mut few));
        let mut many = vec![subset(600, 400), subset(300, 300), subset(0, 5)];
        assert!(truncate_subsets(&mut many));
        assert_eq!(many, [subset(600, 100), subset(300, 0)]);
    }
}
