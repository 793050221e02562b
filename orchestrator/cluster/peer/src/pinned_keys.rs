//! The public keys of the current Raft members. The peer transport accepts Raft connections only from these keys.

use std::collections::BTreeMap;

use podium_bootstrap::ClusterId;
use podium_store::MemberId;

/// The members of one cluster, and their keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PinnedKeys {
    /// `None` until the machine is in a cluster.
    pub cluster: Option<ClusterId>,
    /// Public keys (SubjectPublicKeyInfo, DER) by member.
    pub keys: BTreeMap<MemberId, Vec<u8>>,
}

impl PinnedKeys {
    pub(crate) fn member_of(&self, key: &[u8]) -> Option<MemberId> {
        self.keys.iter().find(|(_, pinned)| pinned.as_slice() == key).map(|(member, _)| *member)
    }
}
