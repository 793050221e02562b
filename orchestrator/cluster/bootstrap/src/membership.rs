//! Whether a machine belongs to the store: what voters tell, and what follows from it.
//!
//! ```text
//!            is on the list: Take                     has all of the log
//!   Worker ───────────────────────► Worker, learning ────────────────────► Member
//!     ▲ ▲                              │                                     │
//!     │ └────────── Leave ─────────────┘         is on the list no more: Leave │
//!     └──────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! A list is as of one entry of the store's log. A machine keeps the last that it has acted on, and no older one counts: a voter that
//! was cut off for long would let it vote once more in a cluster that has gone on without both.

use std::collections::BTreeMap;

use podium_store::{Membership, Position};
use serde::{Deserialize, Serialize};

/// A place in the store's log, which orders lists. A store that was founded anew by a survivor goes on in a later term, so whatever it says
/// counts more than all that the lost have ever said.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    /// The term of the entry.
    pub term: u64,
    /// How many entries are in front of it.
    pub index: u64,
}

impl From<Position> for LogPosition {
    fn from(Position { term, index }: Position) -> Self {
        Self { term, index }
    }
}

/// Who belongs to the store, as of one entry of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// Where the entry stands.
    pub at: LogPosition,
    /// All who get the log, by their ids.
    pub members: BTreeMap<u64, ListedMember>,
}

/// A member of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedMember {
    /// Its public identity key (SubjectPublicKeyInfo in DER).
    pub key: Vec<u8>,
    /// Whether it votes.
    pub votes: bool,
}

/// How a machine stands to the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipState {
    /// Its id there, if it belongs to it.
    pub member: Option<u64>,
    /// The list that says so.
    pub list: MemberList,
}

/// What a machine has to do about a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MembershipAction {
    /// Nothing.
    Stay,
    /// Take the log, with a blank disk and this id.
    Take(MembershipState),
    /// Go on without a replica.
    Leave(MembershipState),
}

impl MemberList {
    /// Of the members that the entry at this place has made.
    #[must_use]
    pub fn new(at: LogPosition, membership: &Membership) -> Self {
        let member = |(id, member): (&podium_store::MemberId, &podium_store::Member)| {
            let votes = membership.is_voter(*id);
            (id.0, ListedMember { key: member.public_key.clone(), votes })
        };
        Self { at, members: membership.members.iter().map(member).collect() }
    }

    /// The keys of all who vote.
    #[must_use]
    pub fn voters(&self) -> Vec<Vec<u8>> {
        let voters = self.members.values().filter(|member| member.votes);
        voters.map(|member| member.key.clone()).collect()
    }

    fn id_of(&self, key: &[u8]) -> Option<u64> {
        self.members.iter().find(|(_, member)| member.key == key).map(|(id, _)| *id)
    }
}

impl MembershipState {
    /// Decides what the machine with this key, which stands so, does about what it was told.
    #[must_use]
    pub fn turn(&self, key: &[u8], told: &MemberList) -> MembershipAction {
        if told.at <= self.list.at {
            return MembershipAction::Stay;
        }
        let seat = |member| MembershipState { member, list: told.clone() };
        match (self.member, told.id_of(key)) {
            (mine, theirs) if mine == theirs => MembershipAction::Stay,
            (_, Some(member)) => MembershipAction::Take(seat(Some(member))),
            (_, None) => MembershipAction::Leave(seat(None)),
        }
    }

    /// Who may speak to the store of a machine that takes this seat, by what it was told last and by its log. The log tells its way
    /// through all who ever were members, and whoever sends it may be none of those that it has come to.
    #[must_use]
    pub fn speakers<'a>(&'a self, told: &'a MemberList, logged: &'a MemberList) -> &'a MemberList {
        [told, logged]
            .into_iter()
            .fold(&self.list, |newest, it| if it.at > newest.at { it } else { newest })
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
    fn machine_follows_the_newest_list_and_no_older_one() {
        let outside = MembershipState { member: None, list: list(5, &[(1, 1)]) };
        assert_eq!(outside.turn(&[4], &list(6, &[(1, 1), (2, 2)])), MembershipAction::Stay);
        let told = list(7, &[(1, 1), (9, 4)]);
        assert_eq!(told.voters(), [[1]]);
        let MembershipAction::Take(inside) = outside.turn(&[4], &told) else {
            panic!("it is on the list")
        };
        assert_eq!(inside, MembershipState { member: Some(9), list: told });
        assert_eq!(inside.turn(&[4], &list(8, &[(9, 4)])), MembershipAction::Stay);
        assert_eq!(inside.turn(&[4], &list(7, &[(1, 1)])), MembershipAction::Stay);
        let MembershipAction::Leave(left) = inside.turn(&[4], &list(9, &[(1, 1)])) else {
            panic!("it is not")
        };
        // Somebody has missed that.
        assert_eq!(left.turn(&[4], &list(8, &[(1, 1), (9, 4)])), MembershipAction::Stay);
    }

    #[test]
    fn who_takes_a_seat_hears_the_leader_while_its_log_tells_of_members_long_gone() {
        let seat = MembershipState { member: Some(9), list: list(70, &[(4, 4), (9, 9)]) };
        let (nothing, long_ago) = (MemberList::default(), list(1, &[(1, 1), (2, 2)]));
        assert_eq!(seat.speakers(&nothing, &long_ago), &seat.list);
        let later = list(80, &[(5, 5), (9, 9)]);
        assert_eq!(
            [seat.speakers(&later, &long_ago), seat.speakers(&nothing, &later)],
            [&later; 2]
        );
    }

    #[test]
    fn list_of_a_store_that_was_founded_anew_counts_more_than_longer_logs() {
        let seat = MembershipState { member: Some(3), list: list(500, &[(1, 1), (2, 2), (3, 3)]) };
        let told =
            MemberList { at: LogPosition { term: 1 << 32, index: 400 }, ..list(0, &[(1, 1)]) };
        assert_eq!(
            seat.turn(&[3], &told),
            MembershipAction::Leave(MembershipState { member: None, list: told.clone() })
        );
    }

    #[test]
    fn machine_that_was_taken_in_again_has_another_id() {
        let seat = MembershipState { member: Some(3), list: list(5, &[(3, 4)]) };
        let told = list(9, &[(8, 4)]);
        assert_eq!(
            seat.turn(&[4], &told),
            MembershipAction::Take(MembershipState { member: Some(8), list: told.clone() })
        );
    }
}
