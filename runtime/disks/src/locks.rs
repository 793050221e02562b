//! Per-volume locks, which serialize the operations on one volume.

use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use podium_std_ext::MutexExt as _;

use crate::error::{DiskError, check_name};

/// Timeout for acquiring a volume's lock, long enough for an open or close to finish. A copy can take an hour, so
/// callers that wait for one get an error and retry.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// The set of locked volume names.
#[derive(Debug)]
pub(crate) struct VolumeLocks {
    taken: Mutex<BTreeSet<String>>,
    freed: Condvar,
}

/// Releases the lock on drop.
pub(crate) struct VolumeGuard<'a> {
    locks: &'a VolumeLocks,
    name: &'a str,
}

impl VolumeLocks {
    pub(crate) const fn new() -> Self {
        Self { taken: Mutex::new(BTreeSet::new()), freed: Condvar::new() }
    }

    /// Acquires a lock without a timeout.
    pub(crate) fn wait_for<'a>(&'a self, name: &'a str) -> VolumeGuard<'a> {
        let taken = self.taken.lock_unpoisoned();
        let waited = self.freed.wait_while(taken, |taken| taken.contains(name));
        waited.unwrap_or_else(PoisonError::into_inner).insert(name.to_owned());
        VolumeGuard { locks: self, name }
    }

    pub(crate) fn is_locked(&self, name: &str) -> bool {
        self.taken.lock_unpoisoned().contains(name)
    }

    pub(crate) fn take<'a>(&'a self, name: &'a str) -> Result<VolumeGuard<'a>, DiskError> {
        check_name(name)?;
        let taken = self.taken.lock_unpoisoned();
        let waited =
            self.freed.wait_timeout_while(taken, LOCK_TIMEOUT, |taken| taken.contains(name));
        let (mut taken, _) = waited.unwrap_or_else(PoisonError::into_inner);
        if !taken.insert(name.to_owned()) {
            return Err(DiskError::InUse(name.to_owned()));
        }
        Ok(VolumeGuard { locks: self, name })
    }
}

impl Drop for VolumeGuard<'_> {
    fn drop(&mut self) {
        self.locks.taken.lock_unpoisoned().remove(self.name);
        self.locks.freed.notify_all();
    }
}
