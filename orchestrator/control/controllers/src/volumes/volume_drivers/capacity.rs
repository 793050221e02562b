//! Controller that publishes free disk space for the scheduler. It writes a CSIStorageCapacity for each pair of a StorageClass (of
//! `local.podium.dev` or `replicated.podium.dev`) and a machine that reports free space.
//!
//! The work queue key encodes that pair: its namespace field holds the StorageClass, and its name field holds the node.

use podium_types::kinds::podium::allotment::DiskCapacity;
use podium_types::names::derived;
use podium_types::{Machine, Now, ObjectKey, Propagation, Step};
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

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let pair = |class: &str, node: &str| ObjectKey::new(Capacity::RESOURCE, class, node);
        let name = change.key.name.as_str();
        let mut nodes = trash::find_changed_nodes(cache, change);
        nodes.extend(capacity_changed(change).then_some(name));
        if !nodes.is_empty() {
            let classes = cache.all::<Class>().filter(|(_, class)| uses_local_disks(class));
            return classes
                .flat_map(|(class, _)| nodes.iter().map(move |node| pair(&class.name, node)))
                .collect();
        }
        if change.sides_of::<Class>().any(|class| uses_local_disks(class)) {
            return cache.all::<Machine>().map(|(node, _)| pair(name, &node.name)).collect();
        }
        let published = change.sides_of::<Capacity>().filter_map(|it| {
            Some(pair(&it.class, it.nodes.as_ref()?.match_labels.as_ref()?.get(HOSTNAME)?))
        });
        published.collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let (class, node) = (key.namespace.as_str(), key.name.as_str());
        let name = format!("local-{}", derived::digest(&[class, node]));
        let published = cache.get_with_object::<Capacity>(&ObjectKey::new(
            Capacity::RESOURCE,
            NAMESPACE,
            name.clone(),
        ));
        let pair = cache
            .named::<Machine>("", node)
            .zip(cache.named::<Class>("", class).filter(|it| uses_local_disks(it)));
        let sizes = pair.and_then(|(machine, class)| {
            let in_trash = trash::measure(cache, node, disk_of(class));
            let all = free_bytes(machine, disk_of(class)).fold(in_trash, u64::saturating_add);
            let largest = free_bytes(machine, disk_of(class)).max()?.saturating_add(in_trash);
            Some((quantity(all), quantity(largest)))
        });
        let Some((free, largest)) = sizes else {
            return Plan::of(
                published
                    .map(|(object, _)| object.delete(Propagation::Background))
                    .into_iter()
                    .collect(),
            );
        };
        let mut object =
            json!({"capacity": free.to_string(), "maximumVolumeSize": largest.to_string()});
        Plan::of(vec![match published {
            Some((_, published))
                if (published.free, published.largest) == (Some(free), Some(largest)) =>
            {
                return Plan::nothing();
            }
            Some((published, _)) => published.patch(None, object),
            None => {
                object["apiVersion"] = json!("storage.k8s.io/v1");
                object["kind"] = json!(Capacity::KIND);
                object["metadata"] = json!({"namespace": NAMESPACE, "name": name});
                object["storageClassName"] = json!(class);
                object["nodeTopology"] = json!({"matchLabels": {HOSTNAME: node}});
                Step::Create { resource: Capacity::RESOURCE, object }
            }
        }])
    }
}

/// The free bytes on a machine's named disk, or on each disk if `disk` is empty.
pub(super) fn free_bytes<'a>(machine: &'a Machine, disk: &'a str) -> impl Iterator<Item = u64> {
    let usable =
        reported_capacity(machine).iter().filter(move |room| disk.is_empty() || disk == room.disk);
    usable.map(|room| room.bytes)
}

/// The disk that a class names; empty if it names none.
pub(super) fn disk_of(class: &Class) -> &str {
    class.terms.parameters.get("disk").map_or("", String::as_str)
}

pub(super) fn capacity_changed(change: &Change) -> bool {
    let [before, after] =
        [change.before::<Machine>(), change.after()].map(|it| it.map(|it| reported_capacity(it)));
    before.unwrap_or_default() != after.unwrap_or_default()
}

fn reported_capacity(machine: &Machine) -> &[DiskCapacity] {
    machine.status.as_ref().map(|status| status.room.as_slice()).unwrap_or_default()
}

pub(super) fn uses_local_disks(class: &Class) -> bool {
    class.provisioner.as_deref().is_some_and(is_on_disks)
}
