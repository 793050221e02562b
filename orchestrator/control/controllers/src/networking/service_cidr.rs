//! ServiceCIDR controller: maintains the `Ready` condition and finalizes deleted ranges.
//!
//! ```text
//!   Ready ── delete ──► Terminating: no new allocations ── last address released ──► finalizer removed ──► gone
//! ```
//!
//! An address that another range also covers does not block deletion. Allocation is conditional on the range not being
//! deleted, so all its users are known by the time the deletion is observed.

use std::net::IpAddr;

use podium_types::cidr::AllocatableCidr;
use podium_types::k8s::api::core::v1::Service;
use podium_types::k8s::api::networking::v1::ServiceCIDR;
use podium_types::kinds::networking::service_cidr::FINALIZER;
use podium_types::{Now, ObjectKey, Step};
use serde_json::{Value, json};

use crate::cache::{Cache, Change};
use crate::cleanup::garbage_collector::remove_finalizer;
use crate::controller::Controller;
use crate::networking::ip_address::addresses;
use crate::object::{Object, Typed};
use crate::plan::Plan;

const READY: &str = "Ready";

/// The controller that maintains each ServiceCIDR's `Ready` condition and finalizes deleted ranges.
#[derive(Debug, Clone, Copy, Default)]
pub struct ServiceCidrController;

impl Controller for ServiceCidrController {
    fn name(&self) -> &'static str {
        "service-cidr-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let is_range = change.key.resource == ServiceCIDR::RESOURCE;
        let releases_address = change.before::<Service>().is_some_and(|before| {
            change.after::<Service>().is_none_or(|after| addresses(before) != addresses(after))
        });
        if !is_range && !releases_address {
            return Vec::new();
        }
        let terminating = list_ranges(cache).filter(|(object, _)| object.terminating());
        let mut keys: Vec<ObjectKey> =
            terminating.map(|(object, _)| (*object.key).clone()).collect();
        if is_range && !keys.contains(&change.key) {
            keys.push((*change.key).clone());
        }
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let (Some(object), Some(range)) = (cache.object(key), cache.get::<ServiceCIDR>(key)) else {
            return Plan::nothing();
        };
        if !object.terminating() {
            let desired = ("True", "Ready", "Service cluster IPs can be allocated from this range");
            return Plan::from_steps(
                update_condition(object, range, desired, now).into_iter().collect(),
            );
        }
        if !object.metadata.has_finalizer(FINALIZER) {
            return Plan::nothing();
        }
        match find_dependent_service(cache, object, range) {
            None => Plan::from_steps(vec![remove_finalizer(object, FINALIZER)]),
            Some(service) => {
                let message = format!(
                    "Service {}/{} still has a cluster IP in this range",
                    service.namespace, service.name
                );
                let desired = ("False", "Terminating", message.as_str());
                Plan::from_steps(
                    update_condition(object, range, desired, now).into_iter().collect(),
                )
            }
        }
    }
}

fn list_ranges(cache: &Cache) -> impl Iterator<Item = (&Object, &ServiceCIDR)> {
    let ranges = cache.in_namespace::<ServiceCIDR>("");
    ranges.filter_map(|object| Some((object, &**ServiceCIDR::from_view(&object.view)?)))
}

fn cidrs(range: &ServiceCIDR) -> impl Iterator<Item = AllocatableCidr> {
    let texts = range.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
    texts.filter_map(|text| text.parse().ok())
}

/// A Service with a cluster IP in this range and in no other non-terminating range.
fn find_dependent_service<'a>(
    cache: &'a Cache,
    object: &Object,
    range: &ServiceCIDR,
) -> Option<&'a ObjectKey> {
    let this_range: Vec<AllocatableCidr> = cidrs(range).collect();
    let others =
        list_ranges(cache).filter(|(other, _)| other.key != object.key && !other.terminating());
    let others: Vec<AllocatableCidr> = others.flat_map(|(_, other)| cidrs(other)).collect();
    let covers = |ranges: &[AllocatableCidr], address: IpAddr| {
        ranges.iter().any(|range| range.is_allocatable(address))
    };
    let depends_on_range = |service: &Service| {
        addresses(service)
            .into_iter()
            .any(|address| covers(&this_range, address) && !covers(&others, address))
    };
    cache.all::<Service>().find(|(_, service)| depends_on_range(service)).map(|(key, _)| &**key)
}

/// Updates the `Ready` condition if it is out of date.
fn update_condition(
    object: &Object,
    range: &ServiceCIDR,
    (status, reason, message): (&str, &str, &str),
    now: Now,
) -> Option<Step> {
    let conditions = range.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let (stored_ready, others): (Vec<_>, Vec<_>) =
        conditions.partition(|condition| condition.type_ == READY);
    if stored_ready.iter().any(|condition| {
        condition.status == status && condition.reason == reason && condition.message == message
    }) {
        return None;
    }
    let since =
        stored_ready.iter().find(|condition| condition.status == status).and_then(|condition| {
            Some(podium_types::to_value(*condition).ok()?["lastTransitionTime"].clone())
        });
    let ready = json!({
        "type": READY, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": since.unwrap_or_else(|| json!(now.time())),
    });
    let others = others.into_iter().filter_map(|condition| podium_types::to_value(condition).ok());
    let conditions: Vec<Value> = others.chain([ready]).collect();
    Some(object.patch(Some("status"), json!({"status": {"conditions": conditions}})))
}
