//! The scheduler's inventory of devices for Dynamic Resource Allocation: the devices that ResourceSlices publish, and
//! which of them are allocated to ResourceClaims.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::k8s::api::core::v1::{Node, NodeSelector};
use podium_types::k8s::api::resource::v1::{
    self as resource, AllocationResult, DeviceAttribute, ResourceSliceSpec,
};
use podium_types::kind::resources::{RESOURCE_CLAIMS, RESOURCE_SLICES};

use super::capacity::Share;
use crate::cache::Cache;
use crate::object::Object;
use crate::scheduler::node_affinity;
use crate::workloads::resource_claim::views::{as_claim, as_slice};

/// The names of a driver and of one of its pools.
type PoolId<'a> = (&'a str, &'a str);

#[derive(Default)]
pub(super) struct Inventory<'a> {
    /// The slices of each pool's newest generation.
    pools: BTreeMap<PoolId<'a>, Vec<Slice<'a>>>,
    /// The pools, keyed by the `nodeName` of their ResourceSlices. The key is empty for pools that several nodes can
    /// use.
    by_node: BTreeMap<&'a str, BTreeSet<PoolId<'a>>>,
    /// The uses of each device, by driver, pool and name: a share's `consumedCapacity`, or `None` for exclusive use.
    used: BTreeMap<[String; 3], Vec<Option<Share>>>,
}

/// A ResourceSlice in the cache.
#[derive(Clone, Copy)]
pub(super) struct Slice<'a> {
    pub(super) object: &'a Object,
    pub(super) spec: &'a ResourceSliceSpec,
}

/// The nodes that can reach a device.
pub(super) struct NodeScope<'a> {
    all_nodes: Option<bool>,
    name: Option<&'a str>,
    pub(super) selector: Option<&'a NodeSelector>,
}

/// One device of a ResourceSlice.
#[derive(Clone, Copy)]
pub(super) struct Device<'a> {
    /// The names of the driver, the pool and the device.
    pub(super) id: [&'a str; 3],
    pub(super) spec: &'a resource::Device,
    pub(super) slice: Slice<'a>,
    /// The position in the slice's `devices`.
    pub(super) index: usize,
    pub(super) pool: &'a [Slice<'a>],
}

impl<'a> Inventory<'a> {
    /// Indexes the newest generation of each pool's ResourceSlices, and records the devices that claims have allocated.
    pub(super) fn new(cache: &'a Cache) -> Self {
        let mut inventory = Self::default();
        for object in cache.list(&RESOURCE_SLICES) {
            let Some(spec) = as_slice(object) else { continue };
            let pool = (spec.driver.as_str(), spec.pool.name.as_str());
            inventory.pools.entry(pool).or_default().push(Slice { object, spec });
            inventory
                .by_node
                .entry(spec.node_name.as_deref().unwrap_or_default())
                .or_default()
                .insert(pool);
        }
        for slices in inventory.pools.values_mut() {
            let newest = slices.iter().map(|slice| slice.spec.pool.generation).max();
            slices.retain(|slice| Some(slice.spec.pool.generation) == newest);
        }
        for allocation in
            cache.list(&RESOURCE_CLAIMS).filter_map(|claim| as_claim(claim)?.allocation.as_ref())
        {
            inventory.add_allocation(allocation);
        }
        inventory
    }

    /// Records the devices that an allocation uses. Admin access does not count as a use.
    pub(super) fn add_allocation(&mut self, allocation: &AllocationResult) {
        let results =
            allocation.devices.iter().flat_map(|devices| devices.results.iter().flatten());
        for result in results.filter(|result| result.admin_access != Some(true)) {
            let id = [result.driver.clone(), result.pool.clone(), result.device.clone()];
            let is_shared = result.share_id.is_some();
            let share = is_shared.then(|| result.consumed_capacity.clone().unwrap_or_default());
            self.used.entry(id).or_default().push(share);
        }
    }

    pub(super) fn uses(&self, device: &Device<'_>) -> &[Option<Share>] {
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
            .flat_map(|slices| list_devices(slices));
        devices
            .filter(|device| {
                let scope = device.node_scope();
                scope.all_nodes == Some(true)
                    || scope.name == Some(name)
                    || scope.selector.is_some_and(|selector| selects(selector, node))
            })
            .collect()
    }
}

impl<'a> Device<'a> {
    /// Returns the node selection of the device itself if its slice has `perDeviceNodeSelection`, or else the slice's.
    pub(super) fn node_scope(&self) -> NodeScope<'a> {
        let slice = self.slice.spec;
        if slice.per_device_node_selection == Some(true) {
            let device = self.spec;
            NodeScope {
                all_nodes: device.all_nodes,
                name: device.node_name.as_deref(),
                selector: device.node_selector.as_ref(),
            }
        } else {
            NodeScope {
                all_nodes: slice.all_nodes,
                name: slice.node_name.as_deref(),
                selector: slice.node_selector.as_ref(),
            }
        }
    }

    /// Returns true if an allocation of the device is usable only on the node for which it was made.
    pub(super) fn is_node_local(&self) -> bool {
        self.spec.binds_to_node == Some(true)
            || self.node_scope().name.is_some_and(|name| !name.is_empty())
    }

    /// Returns false while the driver is publishing the pool, and for a device that needs a feature that the scheduler
    /// lacks.
    pub(super) fn is_allocatable(&self) -> bool {
        let mut consumptions = self.spec.consumes_counters.iter().flatten();
        usize::try_from(self.slice.spec.pool.resource_slice_count) == Ok(self.pool.len())
            && self.spec.binding_conditions.as_ref().is_none_or(Vec::is_empty)
            && consumptions.all(|consumption| {
                consumption.compatibility_groups.as_ref().is_none_or(Vec::is_empty)
            })
    }

    pub(super) fn find_attribute(&self, name: &str) -> Option<&'a DeviceAttribute> {
        self.lookup(self.spec.attributes.as_ref()?, name)
    }

    /// Looks up an attribute or capacity in a map. A name without a domain is in the driver's domain.
    pub(super) fn lookup<'m, T>(&self, map: &'m BTreeMap<String, T>, name: &str) -> Option<&'m T> {
        let [driver, ..] = self.id;
        map.get(name).or_else(|| match name.split_once('/') {
            Some((domain, unqualified)) if domain == driver => map.get(unqualified),
            Some(_) => None,
            None => map.get(&format!("{driver}/{name}")),
        })
    }
}

pub(super) fn list_devices<'a>(pool: &'a [Slice<'a>]) -> impl Iterator<Item = Device<'a>> {
    pool.iter().flat_map(move |&slice| {
        slice.spec.devices.iter().flatten().enumerate().map(move |(index, spec)| {
            let id = [&slice.spec.driver, &slice.spec.pool.name, &spec.name].map(String::as_str);
            Device { id, spec, slice, index, pool }
        })
    })
}

pub(super) fn selects(selector: &NodeSelector, node: &Node) -> bool {
    selector.node_selector_terms.iter().any(|term| node_affinity::matches(term, node))
}
