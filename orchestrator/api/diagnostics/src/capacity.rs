//! Whether the cluster has outgrown something: its leader, or its pod network.

use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::coordination::lease::{BEHIND, LEADER};
use podium_types::kinds::podium::pod_network;
use podium_types::namespace::SYSTEM;
use podium_types::object::annotation;

use crate::Reason;
use crate::namespace::ObjectCache;
use crate::trouble::{Finding, ObjectRef, Trouble, quote};

pub(crate) const CONTROLLERS: &str = "controllers";
pub(crate) const POD_NETWORK: &str = "pod-network";

/// A pod network is nearly full when no more than one in so many of its parts is free.
const NEARLY: usize = 10;

/// Whether they keep up, as the leader says in its Lease. Everybody may know that they do not; by how much tells of others' pods.
pub(crate) fn controllers(inquiry: &ObjectCache<'_>) -> Trouble {
    let about = ObjectRef::new("Cluster", "", CONTROLLERS);
    let lease = inquiry.get(resources::LEASES, SYSTEM, LEADER).unwrap_or_default();
    let Some(note) = annotation(&lease, BEHIND) else {
        return Trouble { cause: "The controllers keep up.".to_owned(), ..about.fine("") };
    };
    let far = if inquiry.look.sees_all { format!(" {}", quote(note)) } else { String::new() };
    let next = "Wait: what runs goes on, and the oldest work is done first. If it lasts, ask for less, or give the voters faster processors";
    let finding = Finding::new(Reason::Overloaded, format!("its leader is behind{far}"), next);
    finding.told(&about, "More is asked of the cluster than it can do at once")
}

/// Whether it has parts for more nodes.
pub(crate) fn pod_network(inquiry: &ObjectCache<'_>) -> Trouble {
    let about = ObjectRef::new("Cluster", "", POD_NETWORK);
    let fine = |cause: String| Trouble { cause, ..about.fine("") };
    let Some(network) = inquiry.look.pod_network else {
        return fine("Nodes say themselves which addresses their pods have.".to_owned());
    };
    let room = pod_network::room(network);
    let nodes = inquiry.look.state.under(&ObjectKey::prefix(&resources::NODES, None), room).len();
    let taken = format!("nodes have {nodes} of the {room} parts of {network}");
    let what = match room - nodes {
        0 => "No further machine can join",
        free if free <= room / NEARLY => "Few further machines can join",
        _ => return fine(format!("The pod network has room: {taken}.")),
    };
    let next = format!(
        "Make it larger by the PodNetwork `cluster`, whose spec.cidr holds {network} and nothing that is in use elsewhere; or remove machines that are gone"
    );
    Finding::new(Reason::PodNetworkFull, taken, next).told(&about, what)
}
