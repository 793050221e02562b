//! A limit on a server resource, such as connections or memory, with a total and a maximum per client. It is unrelated
//! to Kubernetes' ResourceQuota.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;

use crate::{Limit, LimitReached, QuotaLimits};

/// A group may hold this many times the free amount. Busy groups thus converge to equal shares, and leave room for
/// another.
const GROUP_FACTOR: usize = 3;

/// A resource quota. Clones share the same usage counters.
#[derive(Debug)]
pub struct Quota<Who: Ord> {
    limit: &'static Limit,
    find_group: fn(&Who) -> Option<&str>,
    limits: QuotaLimits,
    usage: Arc<Mutex<QuotaUsage<Who>>>,
}

#[derive(Debug)]
struct QuotaUsage<Who> {
    all: usize,
    by_client: BTreeMap<Who, usize>,
    by_group: BTreeMap<String, usize>,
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
        Self { usage: Arc::clone(&self.usage), ..*self }
    }
}

impl<Who: Ord + Clone> Quota<Who> {
    #[must_use]
    pub fn new(limit: &'static Limit) -> Self {
        Self::with_size(limit, limit.quota())
    }

    /// Creates a quota that reports to `limit`, but has another size.
    #[must_use]
    pub fn with_size(limit: &'static Limit, limits: QuotaLimits) -> Self {
        let usage = QuotaUsage { all: 0, by_client: BTreeMap::new(), by_group: BTreeMap::new() };
        Self { limit, find_group: |_| None, limits, usage: Arc::new(Mutex::new(usage)) }
    }

    /// Also limits groups of clients, so that nobody can take everything under many names.
    #[must_use]
    pub fn grouped_by(self, find_group: fn(&Who) -> Option<&str>) -> Self {
        Self { find_group, ..self }
    }

    /// Reserves `amount`. Returns `None` if that would exceed either limit.
    #[must_use]
    pub fn take(&self, owner: Who, amount: usize) -> Option<QuotaPermit<Who>> {
        let permit = QuotaPermit { quota: self.clone(), owner, amount: AtomicUsize::new(0) };
        permit.grow(amount).then_some(permit)
    }

    /// Like [`Self::take`], for work that cannot continue without the amount.
    ///
    /// # Errors
    /// A limit would be exceeded, which is reported.
    pub fn require(&self, owner: Who, amount: usize) -> Result<QuotaPermit<Who>, LimitReached> {
        self.take(owner, amount).ok_or_else(|| self.limit.report())
    }

    /// The total reserved amount.
    #[must_use]
    pub fn taken(&self) -> usize {
        self.lock().all
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, QuotaUsage<Who>> {
        self.usage.lock_unpoisoned()
    }
}

impl<Who: Ord + Clone> QuotaPermit<Who> {
    /// Enlarges the reservation. Returns `false` and leaves it unchanged if a limit would be exceeded.
    #[must_use]
    pub fn grow(&self, more: usize) -> bool {
        let QuotaLimits { all: total_limit, each: client_limit } = self.quota.limits;
        let mut usage = self.quota.lock();
        let client_amount = usage.by_client.get(&self.owner).copied().unwrap_or_default();
        if more > total_limit.saturating_sub(usage.all)
            || more > client_limit.saturating_sub(client_amount)
        {
            return false;
        }
        if more > 0
            && let Some(group) = (self.quota.find_group)(&self.owner)
        {
            // The clients of one group, such as a namespace, must leave room for other groups.
            let group_amount = usage.by_group.get(group).copied().unwrap_or_default() + more;
            let free_amount = total_limit - usage.all - more;
            if group_amount > free_amount * GROUP_FACTOR {
                return false;
            }
            usage.by_group.insert(group.to_owned(), group_amount);
        }
        usage.all += more;
        usage.by_client.insert(self.owner.clone(), client_amount + more);
        self.amount.fetch_add(more, Ordering::Relaxed);
        true
    }

    /// Like [`Self::grow`], for work that cannot continue without the amount.
    ///
    /// # Errors
    /// A limit would be exceeded, which is reported.
    pub fn require(&self, more: usize) -> Result<(), LimitReached> {
        if self.grow(more) { Ok(()) } else { Err(self.quota.limit.report()) }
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
        let mut usage = self.quota.lock();
        usage.all = usage.all.saturating_sub(amount);
        if let Some(group) = (self.quota.find_group)(&self.owner)
            && let Some(group_amount) = usage.by_group.get_mut(group)
        {
            *group_amount = group_amount.saturating_sub(amount);
            if *group_amount == 0 {
                usage.by_group.remove(group);
            }
        }
        if let Some(client_amount) = usage.by_client.get_mut(&self.owner) {
            *client_amount = client_amount.saturating_sub(amount);
            if *client_amount == 0 {
                usage.by_client.remove(&self.owner);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::sizing::API_CONNECTIONS;

    #[test]
    fn per_client_limit_is_enforced_and_released_on_drop() {
        let quota = Quota::with_size(&API_CONNECTIONS, QuotaLimits { all: 10, each: 6 });
        let first = quota.take("a", 4).expect("there is room");
        assert!(!first.grow(3) && first.grow(2));
        assert!(quota.take("a", 1).is_none());
        assert!(quota.take("b", 5).is_none());
        let second = quota.take("b", 4).expect("there is room");
        assert!(quota.take("c", 1).is_none() && quota.take("c", usize::MAX).is_none());
        drop(first);
        assert_eq!(quota.taken(), 4);
        drop(second);
        assert!(quota.lock().by_client.is_empty(), "nobody is remembered for nothing");
    }

    proptest! {
        #[test]
        fn usage_never_exceeds_the_limits(steps in prop::collection::vec((0u8..4, 0usize..40, any::<bool>()), 0..60)) {
            let shares = Quota::with_size(&API_CONNECTIONS, QuotaLimits { all: 100, each: 50 });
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

    #[test]
    fn group_with_many_clients_leaves_room_for_others() {
        let quota = Quota::with_size(&API_CONNECTIONS, QuotaLimits { all: 64, each: 8 })
            .grouped_by(|name: &String| name.get(..1));
        let fill = |group| {
            (0..).map_while(|number| quota.take(format!("{group}{number}"), 1)).collect::<Vec<_>>()
        };
        let permits = ["a", "b", "c"].map(fill);
        assert_eq!(permits.map(|of_group| of_group.len()), [48, 12, 3]);
        assert_eq!(fill("c").len(), 48);
    }
}
