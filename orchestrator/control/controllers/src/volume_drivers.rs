//! The leader's part of the built-in drivers `local.podium.dev`, `replicated.podium.dev` and `nfs.podium.dev`: what the sidecars of a CSI driver would do.
//!
//! ```text
//!   claim ──► Allotment ──(its node makes it)──► PersistentVolume ──(released)──► Allotment erased ──► PersistentVolume gone
//! ```
//!
//! A volume of `replicated` has a ReplicatedVolume in the place of its Allotment; what only such a one needs is in `replicated`.
//!
//! | controller | its keys | job |
//! |---|---|---|
//! | [`Provisioner`] | claims without a volume | orders the bytes, then makes the volume |
//! | [`Resizer`] | claims with one | grows it, and says when its bytes are lost |
//! | [`Deleter`] | volumes | deletes the Allotment of one that is released, then the volume |
//! | [`Snapshotter`] | VolumeSnapshotContents | both of these for snapshots |
//! | [`VolumeLifecycle`] | Allotments and ReplicatedVolumes | the only one that orders bytes to be erased |
//! | [`CapacityController`] | classes and nodes | tells the scheduler of each machine's room |
//!
//! # Invariants
//!
//! - Bytes are erased when their Allotment is deleted, no volume or snapshot holds it, and no copy of it is being made.
//! - An Allotment is deleted by a policy `Delete`, by an administrator, or because it never got as far as being used.
//! - A claim that has had a volume gets no other.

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

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::allotment::{Allotment, LOCAL_DRIVER, NFS_DRIVER};
use podium_types::kinds::podium::replicated_volume::REPLICATED_DRIVER;
use podium_types::{Machine, ObjectKey, Quantity, Step};
use serde::Serialize;
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::object::{Object, Typed};
use crate::scheduler::filter;
use crate::storage::{Claim, IndexKey, Volume};

pub use capacity::CapacityController;
pub use deleter::Deleter;
pub use lifecycle::VolumeLifecycle;
pub use provisioner::Provisioner;
pub(crate) use provisioner::refusal;
pub use replicated::{FailoverController, ReplicaController, ReplicaRebalancer, SnapshotRequests};
pub use resizer::Resizer;
pub use snapshotter::Snapshotter;

use backing::BackingVolume;

const DRIVERS: [&str; 3] = [LOCAL_DRIVER, REPLICATED_DRIVER, NFS_DRIVER];
/// Keeps an Allotment until its bytes are erased.
const BYTES_PROTECTION: &str = "podium.dev/bytes";
/// Keeps a volume until its policy is carried out. The name is that of Kubernetes' provisioners.
const POLICY_PROTECTION: &str = "external-provisioner.volume.kubernetes.io/finalizer";

pub(crate) fn is_built_in(driver: &str) -> bool {
    DRIVERS.contains(&driver)
}

/// Whether a driver's volumes are files on the machines' disks.
fn is_on_disks(driver: &str) -> bool {
    [LOCAL_DRIVER, REPLICATED_DRIVER].contains(&driver)
}

/// The handle of the volume that is made for a claim, and its name.
fn handle_for(claim: &Claim) -> String {
    format!("pvc-{}", claim.head.uid)
}

/// A machine that has left can come back only after a reset.
fn has_left(world: &Cache, node: &str) -> bool {
    world.node(node).is_none() && world.named::<Machine>("", node).is_none()
}

fn allotment_key(name: &str) -> ObjectKey {
    ObjectKey::new(Allotment::RESOURCE, "", name)
}

fn allotment<'a>(world: &'a Cache, name: &str) -> Option<(&'a Object, &'a Allotment)> {
    world.whole::<Allotment>(&allotment_key(name)).map(|(object, it)| (object, &**it))
}

/// The name of a volume's Allotment, if it is of a built-in driver.
fn handle_of(volume: &Volume) -> Option<&str> {
    volume.csi.as_ref().filter(|(driver, _)| is_built_in(driver)).map(|(_, handle)| handle.as_str())
}

/// The volumes with this handle: one, unless an administrator has made more.
fn volumes_of<'a>(world: &'a Cache, handle: &'a str) -> impl Iterator<Item = &'a Volume> {
    unique_names(handle).flat_map(move |name| world.linked::<Volume>(&IndexKey::Called(name)))
}

/// The names under which a Node's status may list the volume with this handle.
fn unique_names(handle: &str) -> impl Iterator<Item = String> {
    DRIVERS.into_iter().map(move |driver| format!("kubernetes.io/csi/{driver}^{handle}"))
}

/// The bytes whose standing may differ by a change: themselves, or those of a node that has come, gone, or begun or ceased to be Ready.
fn touched<'a>(world: &'a Cache, change: &'a Change) -> Vec<(&'a str, BackingVolume<'a>)> {
    let name = change.key.name.as_str();
    let mut all: Vec<_> =
        change.sides().filter_map(BackingVolume::of).map(|it| (name, it)).collect();
    let is_gone = change.key.resource == Machine::RESOURCE && change.after.is_none();
    if is_gone || readiness_changed(change) {
        let allotments = world.all::<Allotment>();
        let its = allotments.filter(|(_, it)| it.spec.node_name == name || it.spec.nfs.is_some());
        all.extend(its.map(|(key, it)| (key.name.as_str(), BackingVolume::Single(it))));
    }
    if is_gone || replicated::place_changed(change) || capacity::room_changed(change) {
        let named = replicated::kept_by(world, name)
            .filter_map(|it| Some((it.metadata.name.as_deref()?, it)));
        all.extend(named.map(|(name, it)| (name, BackingVolume::Replicated(it))));
    }
    all
}

fn readiness_changed(change: &Change) -> bool {
    let ready = |node: Option<&std::sync::Arc<Node>>| node.map(|node| filter::ready(node));
    ready(change.before()) != ready(change.after())
}

/// Who makes and removes folders of servers: any node that is Ready, and a voter before others.
fn messenger(world: &Cache) -> Option<&str> {
    let ready = world.all::<Node>().filter(|(_, node)| filter::ready(node));
    let votes = |node: &Node| {
        node.metadata
            .labels
            .iter()
            .any(|it| it.contains_key("node-role.kubernetes.io/control-plane"))
    };
    ready.min_by_key(|(_, node)| !votes(node)).map(|(key, _)| key.name.as_str())
}

/// The step that makes an Allotment or a ReplicatedVolume.
fn order<Kind: Typed>(name: &str, spec: &impl Serialize) -> Step {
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
