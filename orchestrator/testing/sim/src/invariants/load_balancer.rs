//! LoadBalancer invariants: a Service reports only addresses that are allocated to it, at most one node announces each address, and
//! eventually that node is an eligible one.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::podium::address_pool::{AddressPool, AddressRange};
use podium_types::object::list_at;
use serde_json::Value;

use super::{Change, Invariants, text};

pub(super) fn judge(
    change: &Change<'_>,
    objects: &BTreeMap<ObjectKey, Value>,
) -> Result<(), String> {
    if change.key.resource == resources::SERVICES {
        return on_record(change.key, objects);
    }
    if change.key.resource != resources::ANNOUNCEMENTS {
        return Ok(());
    }
    if change.after.is_some_and(|given| nodes(given).len() > 1) {
        return Err(format!("{} is announced by more than one node", change.key.name));
    }
    change.before.map_or(Ok(()), |given| on_record(&holder(given), objects))
}

fn on_record(key: &ObjectKey, objects: &BTreeMap<ObjectKey, Value>) -> Result<(), String> {
    let Some(service) = objects.get(key) else { return Ok(()) };
    let is_own = |address: &&str| {
        let given = objects.get(&ObjectKey::new(resources::ANNOUNCEMENTS, "", *address));
        given.is_some_and(|it| text(it, "/spec/service/uid") == text(service, "/metadata/uid"))
    };
    match shown(service).find(|address| !is_own(address)) {
        Some(address) => Err(format!("{key} shows {address}, which is not on record as its own")),
        None => Ok(()),
    }
}

/// Returns unconverged state, assuming that all nodes are healthy and schedulable.
pub(crate) fn unrest(rules: &Invariants) -> Option<String> {
    let pool = |(_, pool): (_, &Value)| podium_types::from_value::<AddressPool>(pool).ok();
    let pools: Vec<AddressPool> = rules.of("addresspools").filter_map(pool).collect();
    let size: u128 = pools.iter().flat_map(|it| it.spec.spans()).map(AddressRange::size).sum();
    let wanting = rules.of("services").filter(|(_, it)| it["spec"]["type"] == "LoadBalancer");
    let (wanting, given) = (wanting.count() as u128, rules.of("announcements").count() as u128);
    if given != wanting.min(size) {
        return Some(format!("{given} addresses of {size} are given, and {wanting} are wanted"));
    }
    rules.of("announcements").find_map(|(key, given)| {
        let (address, holder) = (&key.name, holder(given));
        let service = rules.objects().get(&holder).filter(|it| shown(it).any(|it| it == address));
        let Some(service) = service else { return Some(format!("nobody shows {address}")) };
        let (fit, nodes) = (fit(rules, &holder, service), nodes(given));
        let is_well = if nodes.is_empty() { fit.is_empty() } else { nodes.is_subset(&fit) };
        (!is_well).then(|| format!("{address} is announced by {nodes:?}, and fit are {fit:?}"))
    })
}

fn fit<'a>(rules: &'a Invariants, key: &ObjectKey, service: &Value) -> BTreeSet<&'a str> {
    if service["spec"]["externalTrafficPolicy"] != "Local" {
        return rules.of("nodes").map(|(key, _)| &*key.name).collect();
    }
    let slices = rules.of("endpointslices").filter(|(slice, it)| {
        slice.namespace == key.namespace
            && it["metadata"]["labels"]["kubernetes.io/service-name"] == *key.name
    });
    let endpoints = slices.flat_map(|(_, slice)| list_at(slice, &["endpoints"]));
    endpoints
        .filter(|it| it["conditions"]["ready"] == true)
        .map(|it| text(it, "/nodeName"))
        .collect()
}

fn holder(given: &Value) -> ObjectKey {
    let (namespace, name) = ("/spec/service/namespace", "/spec/service/name");
    ObjectKey::new(resources::SERVICES, text(given, namespace), text(given, name))
}

fn nodes(given: &Value) -> BTreeSet<&str> {
    list_at(given, &["spec", "nodes"]).iter().filter_map(Value::as_str).collect()
}

fn shown(service: &Value) -> impl Iterator<Item = &str> {
    list_at(service, &["status", "loadBalancer", "ingress"]).iter().map(|it| text(it, "/ip"))
}
