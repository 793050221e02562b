//! The public keys that this node trusts as voters (control-plane machines).
//!
//! Voters have full access, so a compromised node must not be able to claim that role. Nothing that a node writes is
//! trusted, least of all its Machine's `status.voter`. A machine with a replica of the store uses the keys in the Raft
//! membership. A worker starts with the keys in its join response and accepts updates only from a trusted voter
//! ([`crate::worker`]). It stores them on the STATE partition, so that it trusts no others after a restart.
//!
//! Learners have the store too, and one may take over from the only voter. They are trusted like voters, but count
//! towards no quorum.
//!
//! A machine that stays offline until all voters it knew have been replaced must be wiped and joined again.

use std::collections::BTreeSet;

use futures::executor::block_on;
use podium_bootstrap::JoinResponse;
use podium_bootstrap::StateFiles;
use podium_store::Membership;
use tokio::sync::watch;

/// Public keys (SubjectPublicKeyInfo, DER).
pub type Keys = BTreeSet<Vec<u8>>;

/// The public keys of all voters and learners, as far as this machine currently knows.
#[derive(Clone, Debug)]
pub struct Voters {
    voters: watch::Sender<Keys>,
    learners: watch::Sender<Keys>,
}

impl Voters {
    /// Creates the set with these initial keys.
    pub fn new(keys: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let keys = keys.into_iter().filter(|key| !key.is_empty()).collect();
        Self { voters: watch::Sender::new(keys), learners: watch::Sender::default() }
    }

    /// Replaces the keys and returns whether they changed. An empty set is ignored, because every cluster has voters.
    pub fn replace(&self, keys: impl IntoIterator<Item = Vec<u8>>) -> bool {
        let keys: Keys = keys.into_iter().filter(|key| !key.is_empty()).collect();
        self.voters.send_if_modified(|current| {
            let changed = !keys.is_empty() && *current != keys;
            if changed {
                *current = keys;
            }
            changed
        })
    }

    /// Whether this is a voter's key.
    pub fn has(&self, key: &[u8]) -> bool {
        self.voters.borrow().contains(key)
    }

    pub fn keys(&self) -> Keys {
        self.voters.borrow().clone()
    }

    /// Replaces the learners' keys and returns whether they changed.
    pub fn replace_learners(&self, keys: impl IntoIterator<Item = Vec<u8>>) -> bool {
        let keys: Keys = keys.into_iter().filter(|key| !key.is_empty()).collect();
        self.learners.send_if_modified(|current| std::mem::replace(current, keys) != *current)
    }

    /// Replaces the keys by those of a Raft membership.
    pub fn follow(&self, membership: &Membership) {
        self.replace(pinned(membership));
        let learners = membership.members.values().filter(|member| !membership.is_voter(member.id));
        self.replace_learners(learners.map(|member| member.public_key.clone()));
    }

    pub fn learner_keys(&self) -> Keys {
        self.learners.borrow().clone()
    }

    /// Whether this is the key of a voter or learner.
    pub fn trusts(&self, key: &[u8]) -> bool {
        self.has(key) || self.learners.borrow().contains(key)
    }

    /// Subscribes to the learners' keys.
    pub fn subscribe_to_learners(&self) -> watch::Receiver<Keys> {
        self.learners.subscribe()
    }

    /// Subscribes to the voter keys.
    pub fn subscribe(&self) -> watch::Receiver<Keys> {
        self.voters.subscribe()
    }
}

/// Returns the public keys of the voters in a Raft membership.
pub fn pinned(membership: &Membership) -> impl Iterator<Item = Vec<u8>> {
    let members = membership.members.values();
    members.filter(|member| membership.is_voter(member.id)).map(|member| member.public_key.clone())
}

/// A worker's on-disk copy of the voter keys.
pub struct VoterKeyCache {
    voters: Voters,
    joined: JoinResponse,
    files: StateFiles,
}

impl VoterKeyCache {
    /// Starts from the persisted state.
    pub fn new(voters: Voters, joined: JoinResponse, files: StateFiles) -> Self {
        Self { voters, joined, files }
    }

    /// Stores the voter keys reported by a trusted voter.
    pub fn update(&mut self, keys: Vec<Vec<u8>>) {
        if !self.voters.replace(keys) {
            return;
        }
        self.joined.voters = self.voters.keys().into_iter().collect();
        tracing::info!(voters = self.joined.voters.len(), "the set of trusted voters has changed");
        // If this fails, a restart uses the previous voters, one of which sends the update again. Blocking is
        // acceptable: this is one rare, small fsync.
        if let Err(error) = block_on(self.files.write_joined(&self.joined)) {
            tracing::warn!(error = &error as &dyn std::error::Error, "cannot save the voter keys");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use podium_bootstrap::ClusterId;
    use podium_store::disk::memory::MemoryDisk;
    use podium_store::{Member, MemberId};

    #[test]
    fn voter_keys_come_from_raft_membership() {
        let member = |id: u64| Member { id: MemberId(id), public_key: vec![id as u8; 3] };
        let members = (1..=4).map(|id| (MemberId(id), member(id))).collect();
        let voting = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        let membership = Membership { members, voters: vec![voting(&[1, 2]), voting(&[2, 3])] };
        let voters = Voters::new([]);
        voters.follow(&membership);
        for (key, votes) in [(1, true), (2, true), (3, true), (4, false), (5, false)] {
            assert_eq!(voters.has(&[key; 3]), votes, "{key}");
            assert_eq!(voters.trusts(&[key; 3]), key < 5, "{key}");
        }
        assert!(!voters.has(&[]));
    }

    #[test]
    fn empty_sets_and_empty_keys_are_ignored() {
        let voters = Voters::new([vec![1], Vec::new()]);
        assert!(!voters.has(&[]));
        assert!(!voters.replace([]) && !voters.replace([Vec::new()]) && !voters.replace([vec![1]]));
        assert!(voters.replace([vec![2]]));
        assert_eq!(voters.keys(), Keys::from([vec![2]]));
    }

    #[test]
    fn voter_keys_persist_across_restart() {
        let files = StateFiles::new(Arc::new(MemoryDisk::new()));
        let joined = JoinResponse {
            cluster: ClusterId(1),
            authority_pem: "pem".to_owned(),
            pods: "10.244.3.0/24".to_owned(),
            voters: vec![vec![1]],
        };
        block_on(files.write_joined(&joined)).expect("kept");
        let voters = Voters::new(joined.voters.clone());
        let mut hearsay = VoterKeyCache::new(voters.clone(), joined.clone(), files.clone());
        hearsay.update(Vec::new());
        assert!(voters.has(&[1]));
        hearsay.update(vec![vec![3], vec![2]]);
        assert!(!voters.has(&[1]) && voters.has(&[2]) && voters.has(&[3]));
        let kept = block_on(files.read_joined()).expect("read").expect("joined");
        assert_eq!(kept, JoinResponse { voters: vec![vec![2], vec![3]], ..joined });
    }
}
