//! Controller that publishes free disk space for the scheduler. It writes a CSIStorageCapacity for each pair of a
//! StorageClass (of `local.podium.dev` or `replicated.podium.dev`) and a machine that reports free space.
//!
//! The work queue key encodes that pair: its namespace field holds the StorageClass, and its name field holds the node.

use podium_types::kinds::podium::allotment::DiskCapacity;
use podium_types::names::derived;
use podium_types::{Machine, Now, ObjectKey, Propagation, Quantity, Step};
use serde_json::json;

use super::{is_on_disks, quantity, trash};
use crate::cache::{Cache, Change, HOSTNAME};
use crate::controller::Controller;
use crate::object::Typed;
use crate::plan::Plan;
use crate::volumes::storage::{Capacity, Class};

const NAMESPACE: &str = "kube-system";

#[derive(Debug, Clone, Copy, Default)]
pub struct CapacityController;

impl Controller for CapacityController {
    fn name(&self) -> &'static str {
        "disk-surveyor"
    }

    /// Enqueues the pairs of StorageClass and node whose capacity a change may affect.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let key_for = |class: &str, node: &str| ObjectKey::new(Capacity::RESOURCE, class, node);
        let name = change.key.name.as_str();
        let mut nodes = trash::find_changed_nodes(cache, change);
        if capacity_changed(change) {
            nodes.push(name);
        }
        if !nodes.is_empty() {
            let classes = cache.all::<Class>().filter(|(_, class)| uses_local_disks(class));
            return classes
                .flat_map(|(class, _)| nodes.iter().map(move |node| key_for(&class.name, node)))
                .collect();
        }
        if change.versions_of::<Class>().any(|class| uses_local_disks(class)) {
            return cache.all::<Machine>().map(|(node, _)| key_for(name, &node.name)).collect();
        }
        let published = change.versions_of::<Capacity>().filter_map(|capacity| {
            Some(key_for(
                &capacity.class,
                capacity.nodes.as_ref()?.match_labels.as_ref()?.get(HOSTNAME)?,
            ))
        });
        published.collect()
    }

    /// Creates, updates or deletes the CSIStorageCapacity of the StorageClass and node that `key` encodes.
    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let ObjectKey { namespace: class, name: node, .. } = key;
        let name = format!("local-{}", derived::digest(&[class, node]));
        let published = cache.get_with_object::<Capacity>(&ObjectKey::new(
            Capacity::RESOURCE,
            NAMESPACE,
            name.clone(),
        ));
        let Some((free, largest)) = measure_free_space(cache, class, node) else {
            let deletion = published.map(|(object, _)| object.delete(Propagation::Background));
            return Plan::from_steps(deletion.into_iter().collect());
        };
        let mut manifest =
            json!({"capacity": free.to_string(), "maximumVolumeSize": largest.to_string()});
        let step = match published {
            Some((_, capacity))
                if capacity.free == Some(free) && capacity.largest == Some(largest) =>
            {
                return Plan::nothing();
            }
            Some((object, _)) => object.patch(None, manifest),
            None => {
                manifest["apiVersion"] = json!("storage.k8s.io/v1");
                manifest["kind"] = json!(Capacity::KIND);
                manifest["metadata"] = json!({"namespace": NAMESPACE, "name": name});
                manifest["storageClassName"] = json!(class);
                manifest["nodeTopology"] = json!({"matchLabels": {HOSTNAME: node}});
                Step::Create { resource: Capacity::RESOURCE, object: manifest }
            }
        };
        Plan::from_steps(vec![step])
    }
}

/// Returns a class's free space on a node, in total and on its emptiest disk. Volumes in the trash count as free.
/// `None` if the class does not use the node's disks.
fn measure_free_space(cache: &Cache, class: &str, node: &str) -> Option<(Quantity, Quantity)> {
    let machine = cache.named::<Machine>("", node)?;
    let class = cache.named::<Class>("", class).filter(|class| uses_local_disks(class))?;
    let in_trash = trash::measure(cache, node, disk_of(class));
    let total = free_bytes(machine, disk_of(class)).fold(in_trash, u64::saturating_add);
    let largest = free_bytes(machine, disk_of(class)).max()?.saturating_add(in_trash);
    Some((quantity(total), quantity(largest)))
}

/// The free bytes on a machine's named disk, or on each disk if `disk` is empty.
pub(super) fn free_bytes<'a>(machine: &'a Machine, disk: &'a str) -> impl Iterator<Item = u64> {
    let usable =
        reported_capacity(machine).iter().filter(move |room| disk.is_empty() || disk == room.disk);
    usable.map(|room| room.bytes)
}

/// The disk that a class names; empty if it names none.
pub(super) fn disk_of(class: &Class) -> &str {
    class.settings.parameters.get("disk").map_or("", String::as_str)
}

pub(super) fn capacity_changed(change: &Change) -> bool {
    let [before, after] = [change.before::<Machine>(), change.after()]
        .map(|side| side.map(|machine| reported_capacity(machine)));
    before.unwrap_or_default() != after.unwrap_or_default()
}

fn reported_capacity(machine: &Machine) -> &[DiskCapacity] {
    machine.status.as_ref().map(|status| status.room.as_slice()).unwrap_or_default()
}

pub(super) fn uses_local_disks(class: &Class) -> bool {
    class.provisioner.as_deref().is_some_and(is_on_disks)
}
