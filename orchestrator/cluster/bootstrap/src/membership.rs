//! Decides when a machine becomes a Raft member or stops being one, from the member lists that it receives from voters
//! (control-plane machines).
//!
//! ```text
//!            listed: Take                             caught up with the log
//!   Worker ───────────────────────► Worker (learner) ────────────────────► Member
//!     ▲ ▲                              │                                     │
//!     │ └────────── Leave ─────────────┘             no longer listed: Leave │
//!     └──────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Each list is tied to a Raft log position. A machine persists the last list it acted on and ignores older ones.
//! Otherwise a stale list from a long-partitioned voter could make the machine vote again after the cluster has removed
//! both of them.

use std::collections::BTreeMap;

use podium_store::{Membership, Position};
use serde::{Deserialize, Serialize};

/// A Raft log position, used to order member lists. After quorum recovery the store continues in a later term, so its
/// lists supersede all those of the lost voters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term of the entry.
    pub term: u64,
    /// The log index of the entry.
    pub index: u64,
}

impl From<Position> for LogPosition {
    fn from(Position { term, index }: Position) -> Self {
        Self { term, index }
    }
}

/// The Raft membership as of one log entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// The entry's log position.
    pub at: LogPosition,
    /// All voters and learners, by member ID.
    pub members: BTreeMap<u64, ListedMember>,
}

/// A member of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedMember {
    /// Public identity key (SubjectPublicKeyInfo, DER).
    pub key: Vec<u8>,
    /// False for a learner.
    pub votes: bool,
}

/// A machine's own Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipState {
    /// The machine's member ID, if it is a member.
    pub member: Option<u64>,
    /// The Raft member list from which this state was derived.
    pub list: MemberList,
}

/// The action required by a new member list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipAction {
    /// No change.
    Stay,
    /// Become a member: replicate the log into an empty store under this member ID.
    Take(MembershipState),
    /// Become a worker: continue without a store replica.
    Leave(MembershipState),
}

impl MemberList {
    /// Builds the list from the membership set by the log entry at this position.
    #[must_use]
    pub fn new(at: LogPosition, membership: &Membership) -> Self {
        let member = |(id, member): (&podium_store::MemberId, &podium_store::Member)| {
            let votes = membership.is_voter(*id);
            (id.0, ListedMember { key: member.public_key.clone(), votes })
        };
        Self { at, members: membership.members.iter().map(member).collect() }
    }

    /// Returns the voters' public keys.
    #[must_use]
    pub fn voters(&self) -> Vec<Vec<u8>> {
        let voters = self.members.values().filter(|member| member.votes);
        voters.map(|member| member.key.clone()).collect()
    }

    /// Returns the learners' public keys.
    #[must_use]
    pub fn learners(&self) -> Vec<Vec<u8>> {
        let learners = self.members.values().filter(|member| !member.votes);
        learners.map(|member| member.key.clone()).collect()
    }

    #[must_use]
    pub fn id_of(&self, key: &[u8]) -> Option<u64> {
        self.members.iter().find(|(_, member)| member.key == key).map(|(id, _)| *id)
    }
}

impl MembershipState {
    /// Decides how the machine with this key reacts to a received member list.
    #[must_use]
    pub fn transition(&self, key: &[u8], received: &MemberList) -> MembershipAction {
        if received.at <= self.list.at {
            return MembershipAction::Stay;
        }
        let to_state = |member| MembershipState { member, list: received.clone() };
        match (self.member, received.id_of(key)) {
            (current, listed) if current == listed => MembershipAction::Stay,
            (_, Some(member)) => MembershipAction::Take(to_state(Some(member))),
            (_, None) => MembershipAction::Leave(to_state(None)),
        }
    }

    /// Whether the machine is listed, but its store has only a part of the log from before its promotion. `applied` is
    /// the store's applied membership. Such a store may know none of the current members, so the machine must continue
    /// as a worker, which gets its member lists from the voters.
    #[must_use]
    pub fn is_promotion_unfinished(&self, applied: &MemberList) -> bool {
        let is_missing = |member| !applied.members.contains_key(&member);
        self.member.is_some_and(is_missing) && applied.at < self.list.at
    }

    /// Returns the newest of the known member lists, whose members may contact the store of a joining learner. The log
    /// alone is not enough, because it replays old memberships that may not include the current leader.
    #[must_use]
    pub fn allowed_peers<'a>(
        &'a self,
        received: &'a MemberList,
        logged: &'a MemberList,
    ) -> &'a MemberList {
        [received, logged]
            .into_iter()
            .fold(&self.list, |newest, list| if list.at > newest.at { list } else { newest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(index: u64, members: &[(u64, u8)]) -> MemberList {
        let member =
            |(id, key): &(u64, u8)| (*id, ListedMember { key: vec![*key], votes: *id < 9 });
        let at = LogPosition { term: 1, index };
        MemberList { at, members: members.iter().map(member).collect() }
    }

    #[test]
    fn machine_follows_newest_member_list_and_ignores_older() {
        let outside = MembershipState { member: None, list: list(5, &[(1, 1)]) };
        assert_eq!(outside.transition(&[4], &list(6, &[(1, 1), (2, 2)])), MembershipAction::Stay);
        let received = list(7, &[(1, 1), (9, 4)]);
        assert_eq!(received.voters(), [[1]]);
        let MembershipAction::Take(inside) = outside.transition(&[4], &received) else {
            panic!("it is on the list")
        };
        assert_eq!(inside, MembershipState { member: Some(9), list: received });
        assert_eq!(inside.transition(&[4], &list(8, &[(9, 4)])), MembershipAction::Stay);
        assert_eq!(inside.transition(&[4], &list(7, &[(1, 1)])), MembershipAction::Stay);
        let MembershipAction::Leave(left) = inside.transition(&[4], &list(9, &[(1, 1)])) else {
            panic!("it is not")
        };
        // A stale voter has missed the removal.
        assert_eq!(left.transition(&[4], &list(8, &[(1, 1), (9, 4)])), MembershipAction::Stay);
    }

    #[test]
    fn learner_accepts_leader_while_replaying_old_memberships() {
        let membership = MembershipState { member: Some(9), list: list(70, &[(4, 4), (9, 9)]) };
        let (nothing, long_ago) = (MemberList::default(), list(1, &[(1, 1), (2, 2)]));
        assert_eq!(membership.allowed_peers(&nothing, &long_ago), &membership.list);
        let later = list(80, &[(5, 5), (9, 9)]);
        assert_eq!(
            [
                membership.allowed_peers(&later, &long_ago),
                membership.allowed_peers(&nothing, &later)
            ],
            [&later; 2]
        );
    }

    #[test]
    fn promotion_is_unfinished_until_the_store_has_applied_it() {
        let promoted = MembershipState { member: Some(9), list: list(70, &[(4, 4), (9, 9)]) };
        for (applied, is_unfinished) in [
            (MemberList::default(), true),
            (list(1, &[(1, 1)]), true),
            // The machine's previous membership, under another ID.
            (list(30, &[(1, 1), (8, 9)]), true),
            (list(60, &[(1, 1), (9, 9)]), false),
            // Its removal.
            (list(80, &[(4, 4)]), false),
        ] {
            assert_eq!(promoted.is_promotion_unfinished(&applied), is_unfinished, "{applied:?}");
        }
        assert!(!MembershipState::default().is_promotion_unfinished(&list(1, &[(1, 1)])));
    }

    #[test]
    fn member_list_after_recovery_supersedes_longer_logs() {
        let membership =
            MembershipState { member: Some(3), list: list(500, &[(1, 1), (2, 2), (3, 3)]) };
        let received =
            MemberList { at: LogPosition { term: 1 << 32, index: 400 }, ..list(0, &[(1, 1)]) };
        assert_eq!(
            membership.transition(&[3], &received),
            MembershipAction::Leave(MembershipState { member: None, list: received.clone() })
        );
    }

    #[test]
    fn readded_machine_gets_new_member_id() {
        let membership = MembershipState { member: Some(3), list: list(5, &[(3, 4)]) };
        let received = list(9, &[(8, 4)]);
        assert_eq!(
            membership.transition(&[4], &received),
            MembershipAction::Take(MembershipState { member: Some(8), list: received.clone() })
        );
    }
}
