//! Content leases, as in containerd. They protect the content of running pulls from garbage collection, without making
//! pulls and garbage collection wait for each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};

use podium_std_ext::MutexExt as _;

use crate::reference::Digest;

/// The leases that protect content from garbage collection, by digest.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    counts: Mutex<BTreeMap<Digest, usize>>,
}

/// Protects content from garbage collection until dropped.
#[derive(Debug)]
pub(crate) struct Lease<'a> {
    leases: &'a Leases,
    digests: BTreeSet<Digest>,
}

/// Blocks new leases and image lookups while held.
pub(crate) struct LeaseLock<'a>(MutexGuard<'a, BTreeMap<Digest, usize>>);

impl Leases {
    /// Protects content from garbage collection, whether or not it exists yet. Take the lease before checking for the
    /// content.
    pub(crate) fn take<'a>(&self, digests: impl IntoIterator<Item = &'a Digest>) -> Lease<'_> {
        let digests: BTreeSet<Digest> = digests.into_iter().cloned().collect();
        let mut counts = self.counts();
        for digest in &digests {
            *counts.entry(digest.clone()).or_default() += 1;
        }
        Lease { leases: self, digests }
    }

    /// Locks the set of leased digests.
    pub(crate) fn hold(&self) -> LeaseLock<'_> {
        LeaseLock(self.counts())
    }

    fn counts(&self) -> MutexGuard<'_, BTreeMap<Digest, usize>> {
        // A panic cannot leave the map inconsistent.
        self.counts.lock_unpoisoned()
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
    fn content_is_leased_until_the_last_lease_is_dropped() {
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
