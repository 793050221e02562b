//! The cluster-wide lease on backup hooks. Without it, the second hook of a cancelled or concurrent backup could undo
//! the first hook of another before its snapshot.

use std::sync::Arc;
use std::time::Duration;

use podium_api::host_traits::{IdSource as _, SystemIds};
use podium_store::{Guard, Operation, Outcome, StoreHandle, Transaction, TransactionId};
use tokio::time::{Instant, sleep};

/// Its value identifies the holder.
pub(super) const KEY: &str = "/backup/hook-lock";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// The time without a renewal after which the holder counts as dead.
const EXPIRY: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub(super) enum LockError {
    #[error("another backup has run its hooks meanwhile")]
    Lost,
    #[error(transparent)]
    Store(#[from] podium_store::StoreError),
}

pub(super) struct HookLock {
    store: Arc<dyn StoreHandle>,
    holder: String,
}

impl HookLock {
    /// Waits until the lock is free, or has not been renewed for [`EXPIRY`], and takes it.
    pub(super) async fn acquire(store: Arc<dyn StoreHandle>) -> Result<Self, LockError> {
        let lock = Self { store, holder: SystemIds.random().to_string() };
        let mut last_revision = None;
        let mut changed_at = Instant::now();
        loop {
            let revision = lock.store.read().await?.get(KEY).map(|record| record.mod_revision);
            if std::mem::replace(&mut last_revision, revision) != revision {
                changed_at = Instant::now();
            }
            let guard = revision.map_or_else(
                || Guard::Absent(KEY.into()),
                |revision| Guard::At(KEY.into(), revision),
            );
            if (revision.is_none() || changed_at.elapsed() >= EXPIRY)
                && lock.submit(guard, lock.build_renewal()).await?
            {
                return Ok(lock);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Renews the lease while `work` runs, and then releases it. Fails if another backup may have had it meanwhile.
    pub(super) async fn hold<T>(self, work: impl Future<Output = T>) -> Result<T, LockError> {
        let mut work = std::pin::pin!(work);
        let output = loop {
            if let Ok(output) = tokio::time::timeout(RENEW_INTERVAL, &mut work).await {
                break output;
            }
            if let Err(error) = self.change(self.build_renewal()).await {
                tracing::debug!("cannot renew the lease on backup hooks: {error:#}");
            }
        };
        self.change(Operation::Delete { key: KEY.into() }).await.map(|()| output)
    }

    /// The value differs each time, so that each renewal has a new revision.
    fn build_renewal(&self) -> Operation {
        Operation::Put {
            key: KEY.into(),
            value: format!("{} {}", self.holder, SystemIds.random()).into(),
        }
    }

    async fn change(&self, operation: Operation) -> Result<(), LockError> {
        let view = self.store.read().await?;
        let own_record =
            view.get(KEY).filter(|record| record.value.starts_with(self.holder.as_bytes()));
        let record = own_record.ok_or(LockError::Lost)?;
        let is_committed =
            self.submit(Guard::At(KEY.into(), record.mod_revision), operation).await?;
        if is_committed { Ok(()) } else { Err(LockError::Lost) }
    }

    /// Returns whether the guard held.
    async fn submit(&self, guard: Guard, operation: Operation) -> Result<bool, LockError> {
        let transaction = Transaction {
            id: TransactionId(SystemIds.random()),
            guards: vec![guard],
            operations: vec![operation],
        };
        Ok(matches!(self.store.submit(transaction).await?, Outcome::Committed { .. }))
    }
}

#[cfg(test)]
mod tests {
    use podium_store::EphemeralStore;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lease_waits_for_a_live_holder_and_replaces_a_dead_one() {
        let store = Arc::new(EphemeralStore::default());
        let started = Instant::now();
        let acquire =
            async || (HookLock::acquire(store.clone()).await.unwrap(), started.elapsed().as_secs());
        let (first, _) = acquire().await;
        let (held, (dead, seconds)) =
            tokio::join!(first.hold(sleep(Duration::from_millis(299_500))), acquire());
        assert!(held.is_ok() && seconds == 300, "{seconds}");
        assert_eq!(acquire().await.1, 330);
        assert!(dead.hold(async {}).await.is_err());
    }
}
