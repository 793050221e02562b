//! PersistentVolume (PV) and PersistentVolumeClaim (PVC) controllers: binding, reclaiming and attach/detach.
//!
//! ```text
//!   PVC   Pending ──► Bound ──► (Lost)                    `binding`: first the PV references the PVC, then the PVC the PV
//!   PV    Available ──► Bound ──► Released ──► (Failed)   `reclaim`; the provisioner deletes
//!   node  wanted ──► attached ──► listed ──► in use       `attach_detach`; detach is the reverse
//! ```
//!
//! `protection` blocks deletion of objects in use, and `ephemeral` creates the PVCs of generic ephemeral volumes. For a
//! WaitForFirstConsumer PVC, the scheduler chooses the PV or node (`scheduler::volume_binding`). Built-in or
//! third-party drivers provision, expand and delete storage, driven by the annotations in [`podium_types::storage`].
//!
//! # Invariants
//!
//! - **A PV has one PVC.** `claimRef` is set only by a conditional write to a PV that had none. Once the PVC has been
//!   bound, only an administrator removes it.
//! - **A single-writer volume is attached to one node.** It leaves a Node's `status.volumesAttached` only by a
//!   conditional write to a Node that does not report it in use, and is added to another's afterwards. A replicated
//!   volume also leaves a lost node.

use podium_types::k8s::api::core::v1::Node;
use podium_types::kind::resources;
use podium_types::storage::OUT_OF_SERVICE;
use podium_types::{ObjectKey, Severity};

use crate::cache::Cache;
use crate::machines::node_lifecycle::taint;
use crate::plan::{Plan, Report};
use crate::pod::Pod;
use crate::scheduler::filter;

mod attach_detach;
pub mod availability;
mod binding;
mod ephemeral;
mod index_keys;
mod protection;
mod reclaim;
#[cfg(test)]
mod tests;
mod views;

pub use attach_detach::AttachDetachController;
pub use binding::Binder;
pub use ephemeral::EphemeralClaims;
pub(crate) use ephemeral::claim_from;
pub(crate) use index_keys::{IndexKey, links};
pub use protection::Protection;
pub use reclaim::Reclaimer;
pub use views::{Attachment, Capacity, Claim, Class, Driver, NodeDrivers, Volume};
pub(crate) use views::{find_field_error, read};

/// The key of a PVC.
pub(crate) fn claim_key(namespace: &str, name: &str) -> ObjectKey {
    ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, namespace, name)
}

/// The existing PVCs that a pod references and may use.
pub(crate) fn claims_of<'a>(cache: &'a Cache, pod: &'a Pod) -> impl Iterator<Item = &'a Claim> {
    pod.spec.claims.iter().filter_map(move |claim_use| {
        let claim: &Claim = cache.named::<Claim>(&pod.key.namespace, &claim_use.name)?;
        claim.satisfies(claim_use).then_some(claim)
    })
}

/// The bound pods that use a PVC, until their nodes confirm termination.
pub(crate) fn users<'a>(cache: &'a Cache, claim: &'a Claim) -> impl Iterator<Item = &'a Pod> {
    let may_use_claim = move |pod: &&Pod| {
        pod.spec.claims.iter().any(|claim_use| {
            claim_use.name == claim.identity.key.name && claim.satisfies(claim_use)
        })
    };
    let referring = cache.by_storage_key::<Pod>(&IndexKey::Uses((*claim.identity.key).clone()));
    referring.filter(|pod| pod.bound() && !pod.is_shut_down()).filter(may_use_claim)
}

/// Whether a node has been declared shut down: its Node is deleted, or is not Ready and tainted out-of-service.
pub(crate) fn is_out_of_service(node: Option<&Node>) -> bool {
    node.is_none_or(|node| {
        !filter::ready(node) && taint::all(node).any(|taint| taint.key == OUT_OF_SERVICE)
    })
}

/// The unique volume names in a Node's `status.volumesAttached`.
pub(crate) fn listed(node: &Node) -> impl Iterator<Item = &str> {
    let volumes = node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
    volumes.map(|volume| volume.name.as_str())
}

/// The severity, reason and message of an Event.
type EventMessage = (Severity, &'static str, String);

/// Emits an Event that explains a wait, unless that Event already exists.
pub(crate) fn emit_once(
    cache: &Cache,
    about: &ObjectKey,
    component: &'static str,
    (severity, reason, message): EventMessage,
) -> Plan {
    let event =
        cache.object(about).map(|object| object.build_event(component, severity, reason, message));
    let fresh = event.filter(|event| cache.object(&event.key()).is_none());
    let reports = fresh.map(|event| Report { event, after_step: None }).into_iter().collect();
    Plan { reports, ..Plan::nothing() }
}
