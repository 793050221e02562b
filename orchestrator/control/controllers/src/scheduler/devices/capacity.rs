//! Accounting for devices that several claims share (consumable capacity, KEP-5075) and for overlapping partitions of
//! one physical device (shared counters, KEP-4815).

use std::collections::BTreeMap;

use podium_types::Quantity;
use podium_types::k8s::api::resource::v1::{
    CapacityRequestPolicy, Counter, CounterSet, ExactDeviceRequest,
};
use podium_types::k8s::apimachinery::pkg::api::resource::Quantity as QuantityText;

use super::inventory::{self, Device};

/// How much of each capacity of a device one allocation consumes.
pub(super) type Share = BTreeMap<String, QuantityText>;

/// Returns the capacity that a request would consume of a shareable device, or `None` if the device cannot satisfy it
/// even when unused.
pub(super) fn compute_consumption(
    device: &Device<'_>,
    request: &ExactDeviceRequest,
) -> Option<Share> {
    let capacities = device.spec.capacity.as_ref();
    let requests = request.capacity.as_ref().and_then(|capacity| capacity.requests.as_ref());
    for (name, requested) in requests.into_iter().flatten() {
        let capacity = device.lookup(capacities?, name)?;
        if parse_amount(&capacity.value) < parse_amount(requested) {
            return None;
        }
    }
    let mut share = Share::new();
    for (name, capacity) in capacities.into_iter().flatten() {
        let requested = requests.and_then(|requests| device.lookup(requests, name));
        let consumed = match (requested, &capacity.request_policy) {
            (Some(requested), Some(policy)) => round_up(parse_amount(requested), policy)?,
            (Some(requested), None) => parse_amount(requested),
            (None, Some(CapacityRequestPolicy { default: Some(default), .. })) => {
                parse_amount(default)
            }
            (None, _) => parse_amount(&capacity.value),
        };
        share.insert(name.clone(), QuantityText(consumed.to_string()));
    }
    Some(share)
}

/// Returns the smallest amount that a request policy allows and that covers the request.
fn round_up(requested: Quantity, policy: &CapacityRequestPolicy) -> Option<Quantity> {
    if let Some(values @ [_, ..]) = policy.valid_values.as_deref() {
        return values.iter().map(parse_amount).filter(|valid| *valid >= requested).min();
    }
    let Some(range) = &policy.valid_range else { return Some(requested) };
    let min = parse_amount(&range.min);
    let max = range.max.as_ref().map(parse_amount);
    let mut rounded = requested.max(min);
    if let Some(step) = range.step.as_ref().map(parse_amount) {
        // Valid amounts are `min + n * step`.
        let negative_offset = min.milli_value().checked_sub(rounded.milli_value())?;
        let to_next_step =
            Quantity::from_milli(negative_offset.checked_rem_euclid(step.milli_value())?);
        rounded = [rounded, to_next_step].into_iter().sum();
    }
    max.is_none_or(|max| rounded <= max).then_some(rounded)
}

/// Returns true if a device has enough capacity for all these shares.
pub(super) fn shares_fit(device: &Device<'_>, shares: &[&Share]) -> bool {
    device.spec.capacity.iter().flatten().all(|(name, capacity)| {
        let consumed: Quantity =
            shares.iter().filter_map(|share| share.get(name)).map(parse_amount).sum();
        consumed <= parse_amount(&capacity.value)
    })
}

/// Returns true if the pool's `sharedCounters` cover what this device and the devices already in use consume.
pub(super) fn counters_fit(device: &Device<'_>, is_used: impl Fn(&Device<'_>) -> bool) -> bool {
    device.spec.consumes_counters.iter().flatten().all(|consumption| {
        let Some(counter_set) = find_counter_set(device, &consumption.counter_set) else {
            return false;
        };
        let pool_consumptions: Vec<_> = inventory::list_devices(device.pool)
            .filter(|other| other.id == device.id || is_used(other))
            .flat_map(|consumer| consumer.spec.consumes_counters.iter().flatten())
            .filter(|other| other.counter_set == counter_set.name)
            .collect();
        consumption.counters.keys().all(|name| {
            let total: Quantity =
                pool_consumptions.iter().map(|other| read_counter(&other.counters, name)).sum();
            total <= read_counter(&counter_set.counters, name)
        })
    })
}

/// Finds an entry of `sharedCounters` in any slice of the device's pool.
fn find_counter_set<'a>(device: &Device<'a>, name: &str) -> Option<&'a CounterSet> {
    let mut counter_sets =
        device.pool.iter().flat_map(|slice| slice.spec.shared_counters.iter().flatten());
    counter_sets.find(|counter_set| counter_set.name == name)
}

/// Reads a counter of a `sharedCounters` or `consumesCounters` entry. A missing one is zero.
fn read_counter(counters: &BTreeMap<String, Counter>, name: &str) -> Quantity {
    counters.get(name).map(|counter| parse_amount(&counter.value)).unwrap_or_default()
}

/// The API server has validated every quantity, so only an absent one becomes zero.
fn parse_amount(text: &QuantityText) -> Quantity {
    Quantity::parse(&text.0).unwrap_or_default()
}
