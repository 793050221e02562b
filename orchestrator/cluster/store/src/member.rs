//! Raft membership types: member IDs and public keys, voters, learners, and feature levels (the store format versions
//! that members support).

use std::collections::BTreeMap;
use std::fmt;

/// A Raft member ID. It is generated randomly for a new disk, stored there and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

/// A member and its public key. Addresses come from discovery.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Member {
    pub id: MemberId,
    /// Public identity key (SubjectPublicKeyInfo, DER). The transport accepts only this key for the ID.
    pub public_key: Vec<u8>,
}

/// The Raft membership at one position of the log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Membership {
    /// All voters and learners.
    pub members: BTreeMap<MemberId, Member>,
    /// The sets of voters: normally one, but two during joint consensus, when each needs a majority.
    pub voters: Vec<std::collections::BTreeSet<MemberId>>,
}

impl Membership {
    /// Whether this member is a voter in any voter set. Raft has two such sets during a membership change.
    #[must_use]
    pub fn is_voter(&self, id: MemberId) -> bool {
        self.voters.iter().any(|set| set.contains(&id))
    }

    /// Whether this member is the only voter, so that no peer could repair it.
    #[must_use]
    pub fn is_alone(&self, id: MemberId) -> bool {
        !self.voters.is_empty() && self.voters.iter().all(|set| set.iter().eq([&id]))
    }
}

/// A format version of the store's records and commands. The cluster's level is replicated state and rises only when
/// every member has announced it.
///
/// A release reads [`FeatureLevel::SUPPORTED`] and announces [`FeatureLevel::OFFERED`], which the two previous releases
/// also read. Each member can therefore roll back two releases after a level is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct FeatureLevel(pub u32);

impl FeatureLevel {
    /// The level of the first release.
    pub const FIRST: Self = Self(1);
    /// Adds [`Guard::Bytes`](crate::Guard::Bytes).
    pub const BYTE_LIMIT: Self = Self(2);
    /// Adds the ability to read encrypted disks. Each member enables encryption by itself, even if the cluster is not
    /// at this level; see [`Encryption`](crate::Encryption).
    pub const ENCRYPTED: Self = Self(3);
    /// Adds [revision bumps](crate::Store::leap), in the same release as encryption.
    pub const LEAP: Self = Self(3);
    /// Gives each event of a transaction its own revision, and keeps large records out of the cache of outcomes. No
    /// encoding changes, but an earlier release would compute a different state from the same log.
    pub const EVENT_REVISIONS: Self = Self(4);
    /// The highest level that this release understands.
    pub const SUPPORTED: Self = Self::EVENT_REVISIONS;
    /// The level that this release announces, unless it is told that [no rollback needs it](crate::Store::offer).
    pub const OFFERED: Self = Self::BYTE_LIMIT;
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}
