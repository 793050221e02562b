//! Making revisions go on behind those of another store, of which this one is to take the place.
//!
//! It is a transaction like any other, but for its key. A version that does not know that key would count on as before, so the level is
//! raised first: such a version stops there, and the cluster cannot go back to it.

use openraft::AsyncRuntime;

use super::Store;
use crate::error::StoreError;
use crate::handle::StoreHandle as _;
use crate::member::FeatureLevel;
use crate::record::{LEAP_KEY, Operation, Revision, Transaction, TransactionId};
use crate::state::{Command, Reply};

/// A member may announce its own level again between the others' word for it and the raise.
const ATTEMPTS: usize = 8;

impl<R: AsyncRuntime> Store<R> {
    /// No revision is less than `to` from now on, and all that are less are too old to watch from. The caller vouches that all members
    /// run this version; one that does not stops.
    ///
    /// # Errors
    /// Those of a write; it may be called again.
    pub async fn leap(&self, to: Revision, id: TransactionId) -> Result<(), StoreError> {
        let (level, mut behind) = (FeatureLevel::LEAP, None);
        for _ in 0..ATTEMPTS {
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
            behind = Some(member);
            let members = self.status().membership.members;
            let words: Vec<_> = members
                .into_keys()
                .map(|member| Command::Announce { member, knows: level })
                .collect();
            futures::future::try_join_all(words.iter().map(|word| self.core.attempt(word))).await?;
        }
        Err(StoreError::NotKnownByAll { level, member: behind.unwrap_or(self.core.member()) })
    }
}
