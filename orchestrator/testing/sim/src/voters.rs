//! Simulation of how the cluster chooses its voters (control-plane machines). It runs the production `podium_controllers::machines::voters` and
//! `podium_leader` while machines are destroyed, rebooted and added.
//!
//! Joining and leaving are modeled: each store is open from boot, and a removed member restarts with a blank disk and a new ID. Timeouts
//! are a tenth of the defaults. Quorum loss uses [`crate::recovery`].

pub(crate) mod boot;
mod checker;
mod scenario;

use std::sync::Arc;
use std::time::Duration;

use podium_controllers::machines::voters::VoterTimeouts;
use podium_leader::VoterManager;
use podium_store::Member;

use crate::cluster::{Cluster, SimStore};
use crate::heartbeat::name_of;
use crate::network::adapter::node_of;

pub(crate) use scenario::live;

/// Total machines. A destroyed one returns with a new disk when no spare is left.
pub(crate) const NODES: u16 = 9;
/// The number of initial members.
const FOUNDERS: u16 = 3;

const PATIENCE: VoterTimeouts = VoterTimeouts {
    max_downtime: Duration::from_secs(60),
    max_cordoned_downtime: Duration::from_secs(360),
    stable_period: Duration::from_secs(60),
    learner_grace: Duration::from_secs(12),
};

/// Builds the leader's voter selection environment.
pub(crate) fn seats(cluster: &Cluster, store: SimStore) -> VoterManager {
    let cluster = cluster.clone();
    let id = move |name: &str| {
        let named = cluster.numbers().into_iter().find(|node| name_of(*node) == name);
        cluster.member(named.unwrap_or_default())
    };
    VoterManager { membership: store, ids: Arc::new(id), timeouts: PATIENCE, max_voters: None }
}

/// The initial Raft members.
fn founders(cluster: &Cluster) -> Vec<Member> {
    let member = |node| Member { id: cluster.member(node), public_key: key_of(node) };
    (1..=FOUNDERS).map(member).collect()
}

/// Returns a machine's placeholder identity key.
fn key_of(node: u16) -> Vec<u8> {
    name_of(node).into_bytes()
}

/// The names of members, for reports.
fn names<'a>(members: impl IntoIterator<Item = &'a podium_store::MemberId>) -> String {
    let names: Vec<String> = members.into_iter().map(|id| name_of(node_of(*id))).collect();
    names.join(", ")
}
