//! Accounting for devices that several claims share (consumable capacity, KEP-5075) and for overlapping partitions of one physical device
//! (shared counters, KEP-4815).

use podium_types::object::list_at;
use podium_types::quantity::{self, Quantity};
use serde_json::Value;

use super::entries;
use super::inventory::{self, Device};

/// Returns the capacity that a request would consume of a shareable device, or `None` if the device cannot satisfy it even when unused.
pub(super) fn compute_consumption(device: &Device<'_>, request: &Value) -> Option<Value> {
    let capacities = &device.json["capacity"];
    let requests = &request["capacity"]["requests"];
    for (name, requested) in entries(requests) {
        let capacity = device.lookup(capacities, name)?;
        if amount(&capacity["value"]) < amount(requested) {
            return None;
        }
    }
    let consumed = entries(capacities).map(|(name, capacity)| {
        let policy = &capacity["requestPolicy"];
        let consumed = match device.lookup(requests, name) {
            Some(requested) => round_up(amount(requested), policy)?,
            None => amount(policy.get("default").unwrap_or(&capacity["value"])),
        };
        Some((name.clone(), consumed.to_string()))
    });
    consumed.collect()
}

/// Returns the smallest amount that a request policy allows and that covers the request.
fn round_up(requested: Quantity, policy: &Value) -> Option<Quantity> {
    if let values @ [_, ..] = list_at(policy, &["validValues"]) {
        return values.iter().map(amount).filter(|valid| *valid >= requested).min();
    }
    let [min, max, step] =
        ["min", "max", "step"].map(|field| quantity::of(&policy["validRange"][field]));
    let min = min.unwrap_or_default();
    let mut rounded = requested.max(min);
    if let Some(step) = step {
        let below = min.milli_value().checked_sub(rounded.milli_value())?;
        let to_next_step = Quantity::from_milli(below.checked_rem_euclid(step.milli_value())?);
        rounded = [rounded, to_next_step].into_iter().sum();
    }
    max.is_none_or(|max| rounded <= max).then_some(rounded)
}

/// Returns true if a device has enough capacity for all these shares.
pub(super) fn shares_fit(device: &Device<'_>, shares: &[&Value]) -> bool {
    entries(&device.json["capacity"]).all(|(name, capacity)| {
        shares.iter().map(|share| amount(&share[name])).sum::<Quantity>()
            <= amount(&capacity["value"])
    })
}

/// Returns true if the pool's `sharedCounters` cover what this device and the devices already in use consume.
pub(super) fn counters_fit(device: &Device<'_>, is_used: impl Fn(&Device<'_>) -> bool) -> bool {
    list_at(device.json, &["consumesCounters"]).iter().all(|consumption| {
        let Some(counter_set) = find_counter_set(device, &consumption["counterSet"]) else {
            return false;
        };
        let pool_consumptions: Vec<_> = inventory::devices_of(device.pool)
            .filter(|other| other.id == device.id || is_used(other))
            .flat_map(|consumer| list_at(consumer.json, &["consumesCounters"]))
            .filter(|other| other["counterSet"] == counter_set["name"])
            .collect();
        entries(&consumption["counters"]).all(|(name, _)| {
            let total: Quantity =
                pool_consumptions.iter().map(|other| read_counter(other, name)).sum();
            total <= read_counter(counter_set, name)
        })
    })
}

/// Finds an entry of `sharedCounters` in any slice of the device's pool.
fn find_counter_set<'a>(device: &Device<'a>, name: &Value) -> Option<&'a Value> {
    let mut counter_sets =
        device.pool.iter().flat_map(|slice| list_at(inventory::spec(slice), &["sharedCounters"]));
    counter_sets.find(|counter_set| counter_set["name"] == *name)
}

/// Reads a counter of a `sharedCounters` or `consumesCounters` entry.
fn read_counter(entry: &Value, name: &str) -> Quantity {
    amount(&entry["counters"][name]["value"])
}

fn amount(value: &Value) -> Quantity {
    quantity::of(value).unwrap_or_default()
}
