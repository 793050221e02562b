//! Per-digest async locks, which exist only while in use.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use podium_std_ext::MutexExt as _;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use crate::reference::Digest;

/// Locks by digest.
#[derive(Debug, Default)]
pub(crate) struct Locks {
    locks: Mutex<BTreeMap<Digest, Weak<AsyncMutex<()>>>>,
}

impl Locks {
    /// Acquires the digest's lock.
    pub(crate) async fn hold(&self, digest: &Digest) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.locks.lock_unpoisoned();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(digest).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(digest.clone(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }
}
