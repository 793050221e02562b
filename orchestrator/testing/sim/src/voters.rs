//! Machines that come and go for good, and a cluster that chooses its voters among them: the shipped `podium_controllers::voters`,
//! carried out by `podium_leader` on the shipped store.
//!
//! ```text
//!   story ── losses, reboots, newcomers, an administrator's word ──► life (per boot): beats, Machine, Node
//!     │                                                                │
//!     └── judge ◄── the members, as their leader knows them ◄──────────┴── lead
//! ```
//!
//! What a machine does that is taken into the store, or out of it, is simulated: its store is open from the start and waits, and one
//! that is no member any more begins anew with a blank disk and another id. How long machines are waited for is a tenth of what ships.
//! How a survivor goes on when most voters are lost is [`crate::recovery`]'s.

pub(crate) mod boot;
mod checker;
mod scenario;

use std::sync::Arc;
use std::time::Duration;

use podium_controllers::voters::VoterTimeouts;
use podium_leader::VoterManager;
use podium_store::Member;

use crate::cluster::{Cluster, SimStore};
use crate::heartbeat::name_of;
use crate::network::adapter::node_of;

pub(crate) use scenario::live;

/// The machines that there are. One that was lost for good comes back with a new disk when no other is left.
pub(crate) const NODES: u16 = 9;
/// How many of them found the cluster.
const FOUNDERS: u16 = 3;

const PATIENCE: VoterTimeouts = VoterTimeouts {
    away: Duration::from_secs(60),
    maintenance: Duration::from_secs(360),
    steady: Duration::from_secs(60),
    entering: Duration::from_secs(12),
};

/// What a leader needs to choose voters.
pub(crate) fn seats(cluster: &Cluster, store: SimStore) -> VoterManager {
    let cluster = cluster.clone();
    let id = move |name: &str| {
        let named = cluster.numbers().into_iter().find(|node| name_of(*node) == name);
        cluster.member(named.unwrap_or_default())
    };
    VoterManager { electorate: store, ids: Arc::new(id), patience: PATIENCE, most: None }
}

/// The first members.
fn founders(cluster: &Cluster) -> Vec<Member> {
    let member = |node| Member { id: cluster.member(node), public_key: key_of(node) };
    (1..=FOUNDERS).map(member).collect()
}

/// What stands for the identity key of a machine.
fn key_of(node: u16) -> Vec<u8> {
    name_of(node).into_bytes()
}

/// The names of members, for reports.
fn names<'a>(members: impl IntoIterator<Item = &'a podium_store::MemberId>) -> String {
    let names: Vec<String> = members.into_iter().map(|id| name_of(node_of(*id))).collect();
    names.join(", ")
}
