//! Accounting for devices that several claims share (consumable capacity, KEP-5075) and for overlapping partitions of one physical device
//! (shared counters, KEP-4815).

use podium_types::object::list_at;
use podium_types::quantity::{self, Quantity};
use serde_json::Value;

use super::entries;
use super::inventory::{self, Device};

/// Returns the capacity that a request would consume of a shareable device, or `None` if the device cannot satisfy it even when unused.
pub(super) fn consumption(device: &Device<'_>, request: &Value) -> Option<Value> {
    let (offered, wanted) = (&device.json["capacity"], &request["capacity"]["requests"]);
    for (name, wanted) in entries(wanted) {
        device.lookup(offered, name).filter(|it| amount(&it["value"]) >= amount(wanted))?;
    }
    let consumed = entries(offered).map(|(name, capacity)| {
        let policy = &capacity["requestPolicy"];
        let consumed = match device.lookup(wanted, name) {
            Some(wanted) => round_up(amount(wanted), policy)?,
            None => amount(policy.get("default").unwrap_or(&capacity["value"])),
        };
        Some((name.clone(), consumed.to_string()))
    });
    consumed.collect()
}

/// Returns the smallest amount that a request policy allows and that covers the request.
fn round_up(wanted: Quantity, policy: &Value) -> Option<Quantity> {
    if let values @ [_, ..] = list_at(policy, &["validValues"]) {
        return values.iter().map(amount).filter(|it| *it >= wanted).min();
    }
    let [min, max, step] = ["min", "max", "step"].map(|it| quantity::of(&policy["validRange"][it]));
    let min = min.unwrap_or_default();
    let mut rounded = wanted.max(min);
    if let Some(step) = step {
        let below = min.milli_value().checked_sub(rounded.milli_value())?;
        let missing = Quantity::from_milli(below.checked_rem_euclid(step.milli_value())?);
        rounded = [rounded, missing].into_iter().sum();
    }
    max.is_none_or(|max| rounded <= max).then_some(rounded)
}

/// Returns true if a device has enough capacity for all these shares.
pub(super) fn shares_fit(device: &Device<'_>, shares: &[&Value]) -> bool {
    entries(&device.json["capacity"]).all(|(name, capacity)| {
        shares.iter().map(|it| amount(&it[name])).sum::<Quantity>() <= amount(&capacity["value"])
    })
}

/// Returns true if the pool's `sharedCounters` cover what this device and the devices already in use consume.
pub(super) fn counters_fit(device: &Device<'_>, is_used: impl Fn(&Device<'_>) -> bool) -> bool {
    list_at(device.json, &["consumesCounters"]).iter().all(|wanted| {
        let mut sets =
            device.pool.iter().flat_map(|it| list_at(inventory::spec(it), &["sharedCounters"]));
        let Some(set) = sets.find(|it| it["name"] == wanted["counterSet"]) else { return false };
        let users =
            inventory::devices_of(device.pool).filter(|it| it.id == device.id || is_used(it));
        let uses = users.flat_map(|it| list_at(it.json, &["consumesCounters"]));
        let uses: Vec<_> = uses.filter(|it| it["counterSet"] == set["name"]).collect();
        entries(&wanted["counters"]).all(|(name, _)| {
            let counter = |owner: &Value| amount(&owner["counters"][name]["value"]);
            uses.iter().map(|it| counter(it)).sum::<Quantity>() <= counter(set)
        })
    })
}

fn amount(value: &Value) -> Quantity {
    quantity::of(value).unwrap_or_default()
}
