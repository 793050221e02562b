//! The scheduler's inventory of devices for Dynamic Resource Allocation: the devices that ResourceSlices publish, and which of them are
//! allocated to ResourceClaims.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::k8s::api::core::v1::{Node, NodeSelector};
use podium_types::kind::resources::{RESOURCE_CLAIMS, RESOURCE_SLICES};
use podium_types::object::{self, list_at};
use serde_json::Value;

use super::text;
use crate::cache::Cache;
use crate::object::Object;
use crate::scheduler::node_affinity;
use crate::workloads::resource_claim::json_of;

/// The names of a driver and of one of its pools.
type PoolId<'a> = (&'a str, &'a str);

#[derive(Default)]
pub(super) struct Inventory<'a> {
    /// The slices of each pool's newest generation.
    pools: BTreeMap<PoolId<'a>, Vec<&'a Object>>,
    /// The pools, keyed by the `nodeName` of their ResourceSlices. The key is empty for pools that several nodes can use.
    by_node: BTreeMap<&'a str, BTreeSet<PoolId<'a>>>,
    /// The uses of each device, by driver, pool and name: a share's `consumedCapacity`, or `None` for exclusive use.
    used: BTreeMap<[String; 3], Vec<Option<Value>>>,
}

/// One device of a ResourceSlice.
#[derive(Clone, Copy)]
pub(super) struct Device<'a> {
    /// The names of the driver, the pool and the device.
    pub(super) id: [&'a str; 3],
    pub(super) json: &'a Value,
    pub(super) slice: &'a Object,
    /// The position in the slice's `devices`.
    pub(super) index: usize,
    pub(super) pool: &'a [&'a Object],
}

impl<'a> Inventory<'a> {
    pub(super) fn new(cache: &'a Cache) -> Self {
        let mut inventory = Self::default();
        for slice in cache.of(&RESOURCE_SLICES) {
            let spec = spec(slice);
            let pool = (text(&spec["driver"]), text(&spec["pool"]["name"]));
            inventory.pools.entry(pool).or_default().push(slice);
            inventory.by_node.entry(text(&spec["nodeName"])).or_default().insert(pool);
        }
        let generation = |slice: &&Object| spec(slice)["pool"]["generation"].as_i64().unwrap_or(0);
        for slices in inventory.pools.values_mut() {
            let newest = slices.iter().map(generation).max();
            slices.retain(|slice| Some(generation(slice)) == newest);
        }
        for claim in cache.of(&RESOURCE_CLAIMS) {
            inventory.add_allocation(&json_of(claim)["status"]["allocation"]);
        }
        inventory
    }

    pub(super) fn add_allocation(&mut self, allocation: &Value) {
        let results = list_at(allocation, &["devices", "results"]);
        for result in results.iter().filter(|result| result["adminAccess"] != true) {
            let id = ["driver", "pool", "device"].map(|field| text(&result[field]).to_owned());
            let is_shared = result.get("shareID").is_some();
            let share = is_shared.then(|| result["consumedCapacity"].clone());
            self.used.entry(id).or_default().push(share);
        }
    }

    pub(super) fn uses(&self, device: &Device<'_>) -> &[Option<Value>] {
        self.used.get(&device.id.map(str::to_owned)).map_or(&[], Vec::as_slice)
    }

    /// Returns the devices that a node can reach, in the order of pools and slices.
    pub(super) fn devices_on(&self, node: &Node) -> Vec<Device<'_>> {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let pools: BTreeSet<_> =
            [name, ""].into_iter().filter_map(|key| self.by_node.get(key)).flatten().collect();
        let devices = pools
            .into_iter()
            .filter_map(|id| self.pools.get(id))
            .flat_map(|slices| devices_of(slices));
        devices
            .filter(|device| {
                let scope = device.node_scope();
                scope["allNodes"] == true
                    || scope["nodeName"] == name
                    || scope.get("nodeSelector").is_some_and(|selector| selects(selector, node))
            })
            .collect()
    }
}

impl<'a> Device<'a> {
    /// Returns the JSON object that holds the device's `nodeName`, `nodeSelector` or `allNodes`: the device itself or its slice's spec.
    pub(super) fn node_scope(&self) -> &'a Value {
        if spec(self.slice)["perDeviceNodeSelection"] == true {
            self.json
        } else {
            spec(self.slice)
        }
    }

    /// Returns true if an allocation of the device is usable only on the node for which it was made.
    pub(super) fn is_node_local(&self) -> bool {
        self.json["bindsToNode"] == true || !text(&self.node_scope()["nodeName"]).is_empty()
    }

    /// Returns false while the driver is publishing the pool, and for a device that needs a feature that the scheduler lacks.
    pub(super) fn is_allocatable(&self) -> bool {
        let mut consumptions = list_at(self.json, &["consumesCounters"]).iter();
        spec(self.slice)["pool"]["resourceSliceCount"] == self.pool.len()
            && list_at(self.json, &["bindingConditions"]).is_empty()
            && consumptions
                .all(|consumption| list_at(consumption, &["compatibilityGroups"]).is_empty())
    }

    pub(super) fn find_attribute(&self, name: &str) -> Option<&'a Value> {
        self.lookup(&self.json["attributes"], name)
    }

    /// Looks up an attribute or capacity in a map. A name without a domain is in the driver's domain.
    pub(super) fn lookup<'m>(&self, map: &'m Value, name: &str) -> Option<&'m Value> {
        let [driver, ..] = self.id;
        map.get(name).or_else(|| match name.split_once('/') {
            Some((domain, unqualified)) if domain == driver => map.get(unqualified),
            Some(_) => None,
            None => map.get(format!("{driver}/{name}")),
        })
    }
}

pub(super) fn devices_of<'a>(pool: &'a [&'a Object]) -> impl Iterator<Item = Device<'a>> {
    pool.iter().flat_map(move |slice| {
        let spec = spec(slice);
        list_at(spec, &["devices"]).iter().enumerate().map(move |(index, json)| {
            let id = [&spec["driver"], &spec["pool"]["name"], &json["name"]].map(text);
            Device { id, json, slice, index, pool }
        })
    })
}

pub(super) fn spec(slice: &Object) -> &Value {
    &json_of(slice)["spec"]
}

pub(super) fn selects(selector: &Value, node: &Node) -> bool {
    object::from_value::<NodeSelector>(selector).is_ok_and(|selector| {
        selector.node_selector_terms.iter().any(|term| node_affinity::matches(term, node))
    })
}
