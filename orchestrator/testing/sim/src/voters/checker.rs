//! Invariants of the set of voters (control-plane machines), checked against the leader's view after every simulation step.
//!
//! - The number of voters is odd and at most five, except while an only voter hands over.
//! - Only eligible, caught-up machines are promoted.
//! - A reboot does not cause a demotion.

use std::collections::BTreeSet;

use podium_store::{MemberId, MembershipAdmin as _, MembershipSnapshot, StoreHandle as _};
use podium_types::ObjectKey;
use podium_types::kind::resources;

use super::{NODES, names};
use crate::cluster::Cluster;
use crate::consistency::Violation;
use crate::heartbeat::name_of;
use crate::invariants::text;
use crate::network::adapter::node_of;

const MOST: usize = 5;

#[derive(Default)]
pub(super) struct VoterChecker {
    voters: BTreeSet<MemberId>,
    /// The machine that is rebooting, if any.
    pub(super) reboots: Option<u16>,
}

/// Returns the leader's view of the membership.
pub(super) fn roll(cluster: &Cluster) -> Option<MembershipSnapshot> {
    cluster.store(cluster.leader()?)?.roll()
}

/// Returns whether a member is running and nearly caught up. The leader's own assessment uses a different clock.
pub(super) fn follows(cluster: &Cluster, member: MemberId) -> bool {
    let node = node_of(member);
    let applied = |node| cluster.store(node).map_or(0, |store| store.status().applied_index);
    cluster.member(node) == member
        && cluster.leader().is_some_and(|leader| applied(node) + 100 >= applied(leader))
        && cluster.store(node).is_some()
}

/// Returns whether a machine's `spec.voting` is one of these values.
fn is_said(cluster: &Cluster, node: u16, words: &[&str]) -> bool {
    let rules = cluster.rules();
    let machine = rules.objects().get(&ObjectKey::new(resources::MACHINES, "", name_of(node)));
    machine.is_some_and(|it| words.contains(&text(it, "/spec/voting")))
}

/// Returns whether a machine should fill a voter vacancy. Machines with the eligibility Reserve fill it only until such a machine exists.
pub(super) fn may_vote(cluster: &Cluster, node: u16) -> bool {
    is_said(cluster, node, &["Allowed", "Preferred"])
}

/// Whether an administrator has marked a machine as a preferred voter.
pub(super) fn is_preferred(cluster: &Cluster, node: u16) -> bool {
    is_said(cluster, node, &["Preferred"])
}

/// The running machines that are eligible to be voters.
pub(super) fn able(cluster: &Cluster) -> Vec<u16> {
    (1..=NODES).filter(|node| cluster.life(*node).is_some() && may_vote(cluster, *node)).collect()
}

impl VoterChecker {
    /// Checks the current state against the invariants.
    pub(super) fn look(&mut self, cluster: &Cluster) -> Result<(), Violation> {
        let Some(roll) = roll(cluster) else { return Ok(()) };
        let [voters] = roll.membership.voters.as_slice() else { return Ok(()) };
        if *voters == self.voters {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.voters, voters.clone());
        let broken = |what: String| Err(Violation::Rule(format!("{what}; {} vote", names(voters))));
        let is_demoted = |id: &MemberId| is_said(cluster, node_of(*id), &["Denied", "Reserve"]);
        let hands_over = voters.len() == 2 && before.len() == 1 && before.iter().all(is_demoted);
        if voters.len() > MOST || (voters.len().is_multiple_of(2) && !hands_over) {
            return broken(format!("{} voters are no number for them", voters.len()));
        }
        let founding = before.is_empty();
        for id in voters.difference(&before).filter(|_| !founding) {
            let node = node_of(*id);
            if !may_vote(cluster, node) && !is_said(cluster, node, &["Reserve"]) {
                return broken(format!("{} got a vote and may have none", name_of(node)));
            }
            let has_nothing = |store: crate::cluster::SimStore| store.local().revision().0 == 0;
            if cluster.store(node).is_some_and(has_nothing) {
                return broken(format!("{} got a vote before it had the log", name_of(node)));
            }
        }
        match before.difference(voters).find(|id| Some(node_of(**id)) == self.reboots) {
            Some(id) => broken(format!("{} lost its vote by a reboot", names([id]))),
            None => Ok(()),
        }
    }
}
