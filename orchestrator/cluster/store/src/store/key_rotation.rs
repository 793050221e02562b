//! How a member gets rid of the key before its current one, or of what it wrote before it had any ([`crate::encryption`]).
//!
//! Only the keys' file remembers that this is under way: after a restart it begins again, and each step may be made twice. The log
//! in memory is not touched, so members that are behind notice nothing.

use std::io;

use futures::channel::oneshot;
use openraft::AsyncRuntime;

use super::{Core, Store};
use crate::encryption::KeyStatus;
use crate::error::StoreError;

/// How far it has come.
#[derive(Debug, Default)]
pub(super) enum Rotation {
    #[default]
    NotBegun,
    /// The log was asked to go on in a new file.
    Cutting(oneshot::Receiver<u64>),
    /// No older file of the log has anything behind this index.
    Cut(u64),
}

impl<R: AsyncRuntime> Store<R> {
    /// The key that this member's files are written with; none while they are in the clear.
    #[must_use]
    pub fn key(&self) -> Option<KeyStatus> {
        self.core.keys.status()
    }

    /// Writes with a new key from now on, whose number is at least `least`; all else follows by itself, until [`KeyStatus::alone`].
    /// Does nothing while that is under way for the current one. `now_seconds`: since 1970.
    ///
    /// From the first key on, only programs that know [`FeatureLevel::ENCRYPTED`](crate::FeatureLevel) read this member's disk.
    ///
    /// # Errors
    /// [`StoreError::Disk`]; also if there is no [`Config::encryption`](crate::Config).
    pub async fn rotate_key(&self, least: u64, now_seconds: u64) -> Result<(), StoreError> {
        let added = self.core.keys.add(least, now_seconds, false).await;
        added.map_err(|error| StoreError::disk("keeping a new key", error))
    }
}

impl<R: AsyncRuntime> Core<R> {
    /// Goes as far as can be gone now. Never waits for room on the disk: making some is the caller's business too.
    pub(super) async fn rotate(&self, rotation: &mut Rotation) {
        let (key, applied) = (self.keys.status(), self.replica.state().applied);
        let (Some(KeyStatus { alone: false, .. }), Some(applied)) = (key, applied) else { return };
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
        {
            match self.retire(index).await {
                Ok(()) => *rotation = Rotation::NotBegun,
                Err(error) => tracing::warn!(%error, "the former key is still needed"),
            }
        }
    }

    async fn retire(&self, index: u64) -> Result<(), StoreError> {
        self.snapshot().await?;
        let current = self.snapshots.current().filter(|it| self.snapshots.has_current_key(it));
        if current.and_then(|it| it.applied).is_none_or(|covered| covered.index < index) {
            // One from the leader has come in between.
            return Err(StoreError::Timeout);
        }
        let removed = R::timeout(self.config.timings.request, self.log.remove_files(index)).await;
        let failed =
            |error: io::Error| StoreError::disk("removing what the former key opens", error);
        removed.map_err(|_| StoreError::Timeout)?.map_err(failed)?;
        self.keys.forget_former().await.map_err(failed)
    }
}
