//! Controllers of the built-in storage drivers `local.podium.dev`, `replicated.podium.dev` and `nfs.podium.dev` (the
//! counterpart of the CSI sidecars).
//!
//! ```text
//!   PVC ──► Allotment ──(node allocates it)──► PersistentVolume ──(released)──► Allotment erased ──► PersistentVolume deleted
//! ```
//!
//! An Allotment is an object that asks one node to allocate the storage for a volume or snapshot. A replicated volume
//! has a ReplicatedVolume object instead; its additional controllers are in `replicated`.
//!
//! - [`Provisioner`], keyed by unbound PVC: requests storage, then creates the PV.
//! - [`Resizer`], keyed by bound PVC: expands the volume and reports data loss.
//! - [`Deleter`], keyed by PV: deletes a released PV's Allotment, then the PV.
//! - [`Snapshotter`], keyed by VolumeSnapshotContent: provisions and deletes snapshots.
//! - [`VolumeLifecycle`], keyed by Allotment and ReplicatedVolume: the only controller that requests erasure.
//! - [`TrashReclaimer`], keyed by Machine: deletes volumes in the trash whose space is needed.
//! - [`CapacityController`], keyed by StorageClass and node: publishes free capacity for the scheduler.
//!
//! # Invariants
//!
//! - Data is erased when its Allotment is deleted, no PV or snapshot references it, and no clone of it is in progress.
//! - An Allotment is deleted by the reclaim policy `Delete`, by an administrator, when it leaves the trash, or because
//!   it was never used.
//! - A PVC that has had a volume never gets another.

mod backing;
mod capacity;
mod data_source;
mod deleter;
mod lifecycle;
pub mod node_task;
mod provisioner;
pub(crate) mod replicated;
mod resizer;
mod snapshotter;
mod trash;

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::allotment::Allotment;
use podium_types::volume_driver::{self, is_on_disks};
use podium_types::{Machine, ObjectKey, Quantity, Step};
use serde::Serialize;
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::object::{Object, Typed};
use crate::scheduler::filter;
use crate::volumes::storage::{Claim, IndexKey, Volume};

pub use capacity::CapacityController;
pub(crate) use data_source::{find_source_claim, is_awaited_by_clone};
pub use deleter::Deleter;
pub use lifecycle::VolumeLifecycle;
pub use provisioner::Provisioner;
pub(crate) use provisioner::check_supported;
pub use replicated::{
    ExportController, FailoverController, ReplicaController, ReplicaRebalancer, SnapshotRequests,
};
pub use resizer::Resizer;
pub use snapshotter::Snapshotter;
pub use trash::TrashReclaimer;
pub(crate) use trash::measure_trash;

use backing::BackingVolume;

/// The finalizer that keeps an Allotment (the storage behind a built-in volume) until its data is erased.
const BYTES_PROTECTION: &str = "podium.dev/bytes";
/// Finalizer that keeps a PV until its reclaim policy has been applied. Same name as in Kubernetes'
/// external-provisioner.
const POLICY_PROTECTION: &str = "external-provisioner.volume.kubernetes.io/finalizer";

pub(crate) fn is_built_in(driver: &str) -> bool {
    volume_driver::named(driver).is_some()
}

/// The name and volume handle of the PV provisioned for a PVC.
fn handle_for(claim: &Claim) -> String {
    format!("pvc-{}", claim.identity.uid)
}

/// Whether a machine has left the cluster. It can rejoin only after a reset.
fn has_left(cache: &Cache, node: &str) -> bool {
    cache.node(node).is_none() && cache.named::<Machine>("", node).is_none()
}

fn allotment_key(name: &str) -> ObjectKey {
    ObjectKey::new(Allotment::RESOURCE, "", name)
}

fn allotment<'a>(cache: &'a Cache, name: &str) -> Option<(&'a Object, &'a Allotment)> {
    cache
        .get_with_object::<Allotment>(&allotment_key(name))
        .map(|(object, allotment)| (object, &**allotment))
}

/// The name of a PV's Allotment (the storage behind it), if the PV uses a built-in driver.
fn handle_of(volume: &Volume) -> Option<&str> {
    volume.csi.as_ref().filter(|(driver, _)| is_built_in(driver)).map(|(_, handle)| handle.as_str())
}

/// The PVs with this handle: one, unless an administrator created more.
fn volumes_of<'a>(cache: &'a Cache, handle: &'a str) -> impl Iterator<Item = &'a Volume> {
    unique_names(handle)
        .flat_map(move |name| cache.by_storage_key::<Volume>(&IndexKey::UniqueName(name)))
}

/// The names under which a Node's status may list the volume with this handle.
fn unique_names(handle: &str) -> impl Iterator<Item = String> {
    let drivers = volume_driver::ALL.into_iter();
    drivers.map(move |driver| format!("kubernetes.io/csi/{}^{handle}", driver.name))
}

/// The Allotments and ReplicatedVolumes (the storage behind built-in PVs) that a change may affect: the changed one, or
/// those of a node that was added, removed or changed readiness.
fn affected<'a>(cache: &'a Cache, change: &'a Change) -> Vec<(&'a str, BackingVolume<'a>)> {
    let name = change.key.name.as_str();
    let mut volumes: Vec<_> = change
        .versions()
        .filter_map(BackingVolume::from_object)
        .map(|volume| (name, volume))
        .collect();
    let is_machine_deleted = change.key.resource == Machine::RESOURCE && change.after.is_none();
    if is_machine_deleted || readiness_changed(change) {
        for (key, allotment) in cache.all::<Allotment>() {
            // Any node can take over an NFS Allotment.
            if allotment.spec.node_name == name || !allotment.spec.is_on_node() {
                volumes.push((key.name.as_str(), BackingVolume::Single(allotment)));
            }
        }
    }
    if is_machine_deleted
        || replicated::placement_changed(change)
        || capacity::capacity_changed(change)
    {
        for volume in replicated::volumes_on_node(cache, name) {
            if let Some(volume_name) = volume.metadata.name.as_deref() {
                volumes.push((volume_name, BackingVolume::Replicated(volume)));
            }
        }
    }
    volumes
}

fn readiness_changed(change: &Change) -> bool {
    let ready = |node: Option<&std::sync::Arc<Node>>| node.map(|node| filter::ready(node));
    ready(change.before()) != ready(change.after())
}

/// Chooses the node that creates and removes NFS directories: any Ready node, preferably a control-plane machine.
fn nfs_provisioning_node(cache: &Cache) -> Option<&str> {
    let ready = cache.all::<Node>().filter(|(_, node)| filter::ready(node));
    let is_control_plane = |node: &Node| {
        node.metadata
            .labels
            .iter()
            .any(|labels| labels.contains_key("node-role.kubernetes.io/control-plane"))
    };
    ready.min_by_key(|(_, node)| !is_control_plane(node)).map(|(key, _)| key.name.as_str())
}

/// The step that requests storage for a built-in volume, by creating an Allotment or a ReplicatedVolume.
fn request_backing<Kind: Typed>(name: &str, spec: &impl Serialize) -> Step {
    let object = json!({
        "apiVersion": "podium.dev/v1", "kind": Kind::KIND,
        "metadata": {"name": name, "finalizers": [BYTES_PROTECTION]}, "spec": spec,
    });
    Step::Create { resource: Kind::RESOURCE, object }
}

fn bytes(quantity: Quantity) -> u64 {
    u64::try_from(quantity.value()).unwrap_or_default()
}

fn quantity(bytes: u64) -> Quantity {
    Quantity::from_bytes(i64::try_from(bytes).unwrap_or(i64::MAX))
}
