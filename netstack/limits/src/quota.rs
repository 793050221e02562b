//! A limit on a server resource, such as connections or memory, with a total and a maximum per client. It is unrelated to Kubernetes'
//! ResourceQuota.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crate::QuotaLimits;

/// A resource quota. Clones share the same usage counters.
#[derive(Debug)]
pub struct Quota<Who: Ord> {
    limits: QuotaLimits,
    taken: Arc<Mutex<QuotaUsage<Who>>>,
}

#[derive(Debug)]
struct QuotaUsage<Who> {
    all: usize,
    each: BTreeMap<Who, usize>,
}

/// A client's reserved amount, released on drop.
#[derive(Debug)]
pub struct QuotaPermit<Who: Ord + Clone> {
    quota: Quota<Who>,
    owner: Who,
    amount: AtomicUsize,
}

impl<Who: Ord> Clone for Quota<Who> {
    fn clone(&self) -> Self {
        Self { limits: self.limits, taken: Arc::clone(&self.taken) }
    }
}

impl<Who: Ord + Clone> Quota<Who> {
    #[must_use]
    pub fn new(limits: QuotaLimits) -> Self {
        let taken = QuotaUsage { all: 0, each: BTreeMap::new() };
        Self { limits, taken: Arc::new(Mutex::new(taken)) }
    }

    /// Reserves `amount`. Returns `None` if that would exceed either limit.
    #[must_use]
    pub fn take(&self, owner: Who, amount: usize) -> Option<QuotaPermit<Who>> {
        let permit = QuotaPermit { quota: self.clone(), owner, amount: AtomicUsize::new(0) };
        permit.grow(amount).then_some(permit)
    }

    /// The total reserved amount.
    #[must_use]
    pub fn taken(&self) -> usize {
        self.lock().all
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, QuotaUsage<Who>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<Who: Ord + Clone> QuotaPermit<Who> {
    /// Enlarges the reservation. Returns `false` and leaves it unchanged if a limit would be exceeded.
    #[must_use]
    pub fn grow(&self, more: usize) -> bool {
        let QuotaLimits { all, each } = self.quota.limits;
        let mut taken = self.quota.lock();
        let own = taken.each.get(&self.owner).copied().unwrap_or_default();
        if more > all.saturating_sub(taken.all) || more > each.saturating_sub(own) {
            return false;
        }
        taken.all += more;
        taken.each.insert(self.owner.clone(), own + more);
        self.amount.fetch_add(more, Ordering::Relaxed);
        true
    }

    /// The permit's owner.
    pub fn owner(&self) -> &Who {
        &self.owner
    }

    /// Acquires a separate permit for the same owner.
    #[must_use]
    pub fn sibling(&self, amount: usize) -> Option<Self> {
        self.quota.take(self.owner.clone(), amount)
    }

    /// Moves the whole reservation to a new permit, leaving this one empty.
    #[must_use]
    pub fn transfer(&self) -> Self {
        let amount = AtomicUsize::new(self.amount.swap(0, Ordering::Relaxed));
        Self { quota: self.quota.clone(), owner: self.owner.clone(), amount }
    }
}

impl<Who: Ord + Clone> Drop for QuotaPermit<Who> {
    fn drop(&mut self) {
        let amount = *self.amount.get_mut();
        let mut taken = self.quota.lock();
        taken.all = taken.all.saturating_sub(amount);
        if let Some(own) = taken.each.get_mut(&self.owner) {
            *own = own.saturating_sub(amount);
            if *own == 0 {
                taken.each.remove(&self.owner);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn per_client_limit_is_enforced_and_released_on_drop() {
        let quota = Quota::new(QuotaLimits { all: 10, each: 6 });
        let first = quota.take("a", 4).expect("there is room");
        assert!(!first.grow(3) && first.grow(2));
        assert!(quota.take("a", 1).is_none());
        assert!(quota.take("b", 5).is_none());
        let second = quota.take("b", 4).expect("there is room");
        assert!(quota.take("c", 1).is_none() && quota.take("c", usize::MAX).is_none());
        drop(first);
        assert_eq!(quota.taken(), 4);
        drop(second);
        assert!(quota.lock().each.is_empty(), "nobody is remembered for nothing");
    }

    proptest! {
        #[test]
        fn usage_never_exceeds_the_limits(steps in prop::collection::vec((0u8..4, 0usize..40, any::<bool>()), 0..60)) {
            let shares = Quota::new(QuotaLimits { all: 100, each: 50 });
            let mut held: Vec<QuotaPermit<u8>> = Vec::new();
            for (who, amount, gives_back) in steps {
                if gives_back && !held.is_empty() {
                    held.remove(amount % held.len());
                } else {
                    held.extend(shares.take(who, amount));
                }
                let of = |share: &QuotaPermit<u8>| share.amount.load(Ordering::Relaxed);
                prop_assert_eq!(shares.taken(), held.iter().map(of).sum::<usize>());
                prop_assert!(shares.taken() <= 100);
                for who in 0..4 {
                    prop_assert!(held.iter().filter(|share| share.owner == who).map(of).sum::<usize>() <= 50);
                }
            }
        }
    }
}
