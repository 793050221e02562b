//! Encryption key rotation: rewrites data that uses the previous key or no key, then erases that key
//! ([`crate::encryption`]).
//!
//! Only the key file records a rotation in progress. After a restart it starts over, and each step is idempotent. The
//! in-memory log is untouched, so lagging members are unaffected.

use std::io;

use futures::channel::oneshot;
use openraft::AsyncRuntime;

use super::{Core, Store};
use crate::encryption::KeyStatus;
use crate::error::StoreError;

/// The progress of an encryption key rotation.
#[derive(Debug, Default)]
pub(super) enum Rotation {
    #[default]
    NotBegun,
    /// A new log segment has been requested.
    Cutting(oneshot::Receiver<u64>),
    /// The new log segment has started, and all older segments end at or before this index.
    Cut(u64),
}

impl<R: AsyncRuntime> Store<R> {
    /// Returns the current encryption key's status, or `None` while files are plaintext.
    #[must_use]
    pub fn key(&self) -> Option<KeyStatus> {
        self.core.keys.status()
    }

    /// Switches writes to a new key numbered at least `least`. The rotation then continues in the background until
    /// [`KeyStatus::alone`]. Does nothing while a rotation is in progress. `now_seconds` is Unix time.
    ///
    /// After the first key, only versions that support [`FeatureLevel::ENCRYPTED`](crate::FeatureLevel) can read this
    /// disk.
    ///
    /// # Errors
    /// [`StoreError::Disk`], also if [`Config::encryption`](crate::Config) is unset.
    pub async fn rotate_key(&self, least: u64, now_seconds: u64) -> Result<(), StoreError> {
        let added = self.core.keys.add(least, now_seconds, false).await;
        added.map_err(|error| StoreError::disk("storing a new encryption key", error))
    }
}

impl<R: AsyncRuntime> Core<R> {
    /// Advances the rotation as far as possible. Never waits for disk space, because the caller is also responsible for
    /// freeing space.
    pub(super) async fn rotate(&self, rotation: &mut Rotation) {
        let key = self.keys.status();
        let applied = self.replica.state().applied;
        // `alone` means that the previous key is already erased, so no rotation is in progress.
        let (Some(KeyStatus { alone: false, .. }), Some(applied)) = (key, applied) else { return };
        // Cut the log, so that later entries are in segments with only the new key. Once the entries up to the cut are
        // applied, a snapshot can replace the older segments.
        if let Rotation::NotBegun = rotation {
            *rotation = Rotation::Cutting(self.log.cut());
        }
        if let Rotation::Cutting(cut) = rotation
            && let Ok(Some(index)) = cut.try_recv()
        {
            *rotation = Rotation::Cut(index);
        }
        if let Rotation::Cut(index) = *rotation
            && applied.index >= index
            && !self.is_damaged()
        {
            match self.retire(index).await {
                Ok(()) => *rotation = Rotation::NotBegun,
                Err(error) => {
                    tracing::warn!(%error, "cannot retire the previous encryption key yet");
                }
            }
        }
    }

    /// Erases the previous encryption key, after writing a snapshot that covers the log up to `index` and removing the
    /// files that use that key.
    async fn retire(&self, index: u64) -> Result<(), StoreError> {
        self.snapshot().await?;
        let current =
            self.snapshots.current().filter(|snapshot| self.snapshots.has_current_key(snapshot));
        if current.and_then(|snapshot| snapshot.applied).is_none_or(|covered| covered.index < index)
        {
            // A snapshot from the leader was installed in the meantime.
            return Err(StoreError::Timeout);
        }
        let removed = R::timeout(self.config.timings.request, self.log.remove_files(index)).await;
        let failed = |error: io::Error| {
            StoreError::disk("removing files encrypted with the previous key", error)
        };
        removed.map_err(|_| StoreError::Timeout)?.map_err(failed)?;
        crate::quarantine::clear(&*self.disk).await.map_err(failed)?;
        self.keys.erase_previous().await.map_err(failed)
    }
}
