//! Raises the store's revision, so that a store that replaces another continues after the old store's revisions (the
//! counterpart of etcd's --bump-revision).
//!
//! The bump is an ordinary transaction on a special key. An older Podium version would apply it without raising its
//! revision, so the cluster's store format version (feature level) is raised first. A member with such a version then
//! stops, and the cluster cannot roll back to it.

use openraft::AsyncRuntime;

use super::Store;
use crate::error::StoreError;
use crate::handle::StoreHandle as _;
use crate::member::FeatureLevel;
use crate::record::{LEAP_KEY, Operation, Revision, Transaction, TransactionId};
use crate::state::{Command, Reply};

/// Number of attempts to raise the feature level. One can fail if a member re-announces its own level between the
/// announcement made on its behalf and the raise.
const ATTEMPTS: usize = 8;

impl<R: AsyncRuntime> Store<R> {
    /// Raises the revision to at least `to` and compacts all earlier ones. The caller must ensure that all members run
    /// this version; any that does not will stop. Fails like a write and may be retried.
    pub async fn leap(&self, to: Revision, id: TransactionId) -> Result<(), StoreError> {
        let level = FeatureLevel::LEAP;
        let mut behind = None;
        for _ in 0..ATTEMPTS {
            // Once the feature level is raised, writing `LEAP_KEY` raises the revision.
            let Reply::NotKnownBy(member) =
                self.core.attempt(&Command::Raise { to: level }).await?
            else {
                let value = to.0.to_le_bytes().to_vec().into();
                let operations = vec![Operation::Put { key: LEAP_KEY.into(), value }];
                return self
                    .submit(Transaction { id, guards: Vec::new(), operations })
                    .await
                    .map(drop);
            };
            // A member has not announced the level yet, so announce it on every member's behalf and retry.
            behind = Some(member);
            let members = self.status().membership.members;
            let announcements: Vec<_> = members
                .into_keys()
                .map(|member| Command::Announce { member, knows: level })
                .collect();
            futures::future::try_join_all(
                announcements.iter().map(|announcement| self.core.attempt(announcement)),
            )
            .await?;
        }
        Err(StoreError::NotKnownByAll { level, member: behind.unwrap_or(self.core.member()) })
    }
}
