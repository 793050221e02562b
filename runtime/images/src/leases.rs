//! Content that running pulls rely on. A collection takes none of it, and neither waits for the other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::reference::Digest;

/// Leases by digest.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    counts: Mutex<BTreeMap<Digest, usize>>,
}

/// Keeps content until it is dropped.
#[derive(Debug)]
pub(crate) struct Lease<'a> {
    leases: &'a Leases,
    digests: BTreeSet<Digest>,
}

/// While it exists, no lease is taken and no image is given out.
pub(crate) struct LeaseLock<'a>(MutexGuard<'a, BTreeMap<Digest, usize>>);

impl Leases {
    /// Keeps what has these digests, there or not. To be taken before it is looked at.
    pub(crate) fn take<'a>(&self, digests: impl IntoIterator<Item = &'a Digest>) -> Lease<'_> {
        let digests: BTreeSet<Digest> = digests.into_iter().cloned().collect();
        let mut counts = self.counts();
        for digest in &digests {
            *counts.entry(digest.clone()).or_default() += 1;
        }
        Lease { leases: self, digests }
    }

    /// What is leased, for as long as the answer is held.
    pub(crate) fn hold(&self) -> LeaseLock<'_> {
        LeaseLock(self.counts())
    }

    fn counts(&self) -> MutexGuard<'_, BTreeMap<Digest, usize>> {
        // No holder of the lock can leave it half changed.
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LeaseLock<'_> {
    pub(crate) fn digests(&self) -> impl Iterator<Item = &Digest> {
        self.0.keys()
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        let mut counts = self.leases.counts();
        for digest in &self.digests {
            if let Some(count) = counts.get_mut(digest) {
                *count -= 1;
                if *count == 0 {
                    counts.remove(digest);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Leases;
    use crate::reference::Digest;

    #[test]
    fn content_is_leased_until_the_last_who_took_it_is_done() {
        let leases = Leases::default();
        let (a, b) = (Digest::of(b"a"), Digest::of(b"b"));
        let first = leases.take([&a, &b, &a]);
        let second = leases.take([&a]);
        drop(first);
        assert_eq!(leases.hold().digests().collect::<Vec<_>>(), [&a]);
        drop(second);
        assert_eq!(leases.hold().digests().count(), 0);
    }
}
