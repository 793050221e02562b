//! Claims and their volumes: who gets which, how long they stay, and which node may open them.
//!
//! ```text
//!   claim   Pending ──► Bound ──► (Lost)                 `binding`: the volume names the claim first, then the claim the volume
//!   volume  Available ──► Bound ──► Released ──► (Failed)  `reclaiming`; the provisioner deletes
//!   node    wanted ──► attached ──► listed ──► in use     `attaching`, and the same way back
//! ```
//!
//! `protection` keeps what is in use from being deleted, and `ephemeral` makes the claims that live as long as a pod. For a claim that
//! waits for its first pod, the scheduler chooses volume or node (`scheduler::volumes`). Making, growing and deleting bytes is the work of
//! drivers, ours or others', which are told by the annotations of [`podium_types::storage`].
//!
//! # Invariants
//!
//! - **A volume has one claim.** `claimRef` is written only over the revision that had none, and once the claim has had the volume, only an
//!   administrator takes it away.
//! - **A volume for one writer is listed by one node.** It leaves `status.volumesAttached` of a Node only over a revision in which it is
//!   not in use, and enters another's after that. A replicated one also leaves a node that is lost.

use podium_types::k8s::api::core::v1::Node;
use podium_types::kind::resources;
use podium_types::storage::OUT_OF_SERVICE;
use podium_types::{ObjectKey, Severity};

use crate::cache::Cache;
use crate::node_lifecycle::taint;
use crate::plan::{Plan, Report};
use crate::pod::Pod;
use crate::scheduler::filter;

mod attach_detach;
mod binding;
mod ephemeral;
mod index_keys;
mod protection;
mod reclaim;
mod views;

pub use attach_detach::AttachDetachController;
pub use binding::Binder;
pub use ephemeral::EphemeralClaims;
pub(crate) use ephemeral::claim_from;
pub(crate) use index_keys::{IndexKey, links};
pub use protection::Protection;
pub use reclaim::Reclaimer;
pub(crate) use views::read;
pub use views::{Attachment, Capacity, Claim, Class, Driver, NodeDrivers, Volume};

/// Where the claim of this name is.
pub(crate) fn claim_key(namespace: &str, name: &str) -> ObjectKey {
    ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, namespace, name)
}

/// The claims of a pod that are there and that it may use.
pub(crate) fn claims_of<'a>(world: &'a Cache, pod: &'a Pod) -> impl Iterator<Item = &'a Claim> {
    pod.spec.claims.iter().filter_map(move |wanted| {
        let claim: &Claim = world.named::<Claim>(&pod.key.namespace, &wanted.name)?;
        claim.serves(wanted).then_some(claim)
    })
}

/// The pods on nodes that have a claim, until their nodes have said that they have ended.
pub(crate) fn users<'a>(world: &'a Cache, claim: &'a Claim) -> impl Iterator<Item = &'a Pod> {
    let has_it = move |pod: &&Pod| {
        pod.spec.claims.iter().any(|it| it.name == claim.head.key.name && claim.serves(it))
    };
    let naming = world.linked::<Pod>(&IndexKey::Uses((*claim.head.key).clone()));
    naming.filter(|pod| pod.bound() && !pod.is_shut_down()).filter(has_it)
}

/// Whether somebody has said that a node has nothing open: its Node is deleted, or it is silent and out of service.
pub(crate) fn is_off(node: Option<&Node>) -> bool {
    node.is_none_or(|node| {
        !filter::ready(node) && taint::all(node).any(|taint| taint.key == OUT_OF_SERVICE)
    })
}

/// The volumes that a node may open, by their unique names.
pub(crate) fn listed(node: &Node) -> impl Iterator<Item = &str> {
    let all = node.status.iter().flat_map(|status| status.volumes_attached.iter().flatten());
    all.map(|volume| volume.name.as_str())
}

/// Something to tell about an object: how bad, the reason, and the message.
type EventMessage = (Severity, &'static str, String);

/// Tells why something waits, unless an Event says so already.
pub(crate) fn tell(
    world: &Cache,
    about: &ObjectKey,
    component: &'static str,
    word: EventMessage,
) -> Plan {
    let notice = world.object(about).map(|it| it.notice(component, word.0, word.1, word.2));
    let news = notice.filter(|notice| world.object(&notice.key()).is_none());
    let reports = news.map(|notice| Report { notice, of: None }).into_iter().collect();
    Plan { reports, ..Plan::nothing() }
}
