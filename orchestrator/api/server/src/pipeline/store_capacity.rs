//! How full the store may become, and by whom.
//!
//! The store lives in the memory of every voter, so there is an end to what it takes. What users ask for ends at the quota. What
//! the cluster notes about it (statuses, bindings, addresses) may go on into a reserve, so that a full cluster works and can be
//! emptied; whatever deletes is never refused. Events end before all else, or who makes many keeps everybody else from writing.
//!
//! It is the store that decides, by the guard `Bytes` of the transaction, so servers that write at once cannot pass the quota
//! together. Here is what the guard says, and what people are told.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use podium_store::View;
use podium_types::GroupResource;
use podium_types::kind::resources;

use crate::authentication::User;
use crate::status::{Status, mebibytes};

/// An object that grows by no more may do so beyond the quota: a change of scale, a finalizer that goes and raises the generation.
const SMALL_BYTES: usize = 256;

/// How an object changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Growth {
    /// It is new.
    New,
    /// It becomes larger by so much, or by nothing.
    By(usize),
}

/// The most bytes that the store may hold behind such a write; none for what always finds room.
pub(super) fn limit(
    quota: u64,
    user: &User,
    resource: &GroupResource,
    growth: Growth,
) -> Option<u64> {
    let reserve = quota.saturating_add(quota / 4);
    let is_own = user.is_cluster();
    // Controllers make these because users want them.
    let is_wanted = [
        resources::PODS,
        resources::REPLICA_SETS,
        resources::CONTROLLER_REVISIONS,
        resources::JOBS,
    ]
    .contains(resource);
    match growth {
        _ if *resource == resources::EVENTS => Some((quota / 4).saturating_mul(3)),
        // Nodes make these, and one that makes many must not keep everybody else from writing either.
        Growth::New if *resource == resources::POD_CERTIFICATE_REQUESTS => {
            Some((quota / 8).saturating_mul(7))
        }
        _ if *resource == resources::LEASES && is_own => None,
        Growth::By(bytes) if is_own || bytes <= SMALL_BYTES => Some(reserve),
        Growth::New if is_own && !is_wanted => Some(reserve),
        Growth::New | Growth::By(_) => Some(quota),
    }
}

/// How much room there is, as people are told.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Level {
    #[default]
    Ample,
    /// Nine tenths of the quota are used.
    Scarce,
    /// Something was refused, or would be.
    Full,
}

impl Level {
    /// What follows when so much is used. Something has to go before the alarm does.
    fn next(self, used: u64, quota: u64) -> Self {
        match used {
            _ if used >= quota => Self::Full,
            _ if used >= (quota / 10).saturating_mul(9) => self.max(Self::Scarce),
            _ if used >= (quota / 10).saturating_mul(8) => self.min(Self::Scarce),
            _ => Self::Ample,
        }
    }
}

/// What is known of the room. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct CapacityAlarm(Arc<Mutex<ReportedLevel>>);

#[derive(Debug, Default)]
struct ReportedLevel {
    level: Level,
    /// What took most of the room…
    largest: String,
    /// …when so much was used.
    counted_at: u64,
}

impl CapacityAlarm {
    /// Whether users' objects are refused.
    pub(super) fn is_full(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).level == Level::Full
    }

    /// Looks at the room behind a write, and logs what changes.
    pub(super) fn look(&self, view: &View, quota: u64) {
        self.settle(view, quota, false);
    }

    /// The answer to a write for which there is no room below its limit.
    pub(super) fn refuse(&self, view: &View, quota: u64, limit: u64) -> Status {
        let largest = self.settle(view, quota, limit >= quota);
        Status::store_full(view.bytes() as u64, limit, &largest)
    }

    fn settle(&self, view: &View, quota: u64, is_refused: bool) -> String {
        let used = view.bytes() as u64;
        let mut told = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let level = if is_refused { Level::Full } else { told.level.next(used, quota) };
        let before = std::mem::replace(&mut told.level, level);
        // All keys are looked at, so only when it may have become another answer.
        if level > Level::Ample && used.abs_diff(told.counted_at) > quota / 16 {
            told.largest = largest(view);
            told.counted_at = used;
        }
        let (used, largest) = (mebibytes(used), told.largest.clone());
        let quota = mebibytes(quota);
        match level {
            _ if level == before => {}
            Level::Full => {
                tracing::warn!(
                    "the store is full, and takes no new objects: {used} of {quota} MiB, most of it {largest}"
                );
            }
            Level::Scarce if before == Level::Ample => {
                tracing::warn!(
                    "the store is nearly full: {used} of {quota} MiB, most of it {largest}"
                );
            }
            Level::Scarce | Level::Ample => {
                tracing::info!("the store has room again: {used} of {quota} MiB are used");
            }
        }
        largest
    }
}

/// The three resources that take most: `secrets (20.1 MiB), events (9.0 MiB)`.
fn largest(view: &View) -> String {
    let mut sums = BTreeMap::<&str, u64>::new();
    for record in view.range("") {
        // /registry/GROUP/RESOURCE/…; what is no object has other keys.
        let resource = record.key.split('/').nth(3).unwrap_or("others");
        let total = sums.entry(resource).or_default();
        *total = total.saturating_add(record.value.len() as u64);
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    let texts = sums.iter().take(3).map(|(name, sum)| format!("{name} ({} MiB)", mebibytes(*sum)));
    texts.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_cluster_notes_has_room_when_users_have_none() {
        let (admin, controller) = (User::admin(), User::system("controller:replicaset"));
        let node = User::node("n1", None);
        for (user, resource, growth, expected) in [
            (&admin, resources::CONFIG_MAPS, Growth::New, Some(400)),
            (&node, resources::POD_CERTIFICATE_REQUESTS, Growth::New, Some(350)),
            (&admin, resources::CONFIG_MAPS, Growth::By(10_000), Some(400)),
            (&admin, resources::DEPLOYMENTS, Growth::By(1), Some(500)),
            (&controller, resources::PODS, Growth::New, Some(400)),
            (&controller, resources::PODS, Growth::By(10_000), Some(500)),
            (&controller, resources::ENDPOINT_SLICES, Growth::New, Some(500)),
            (&node, resources::PODS, Growth::By(10_000), Some(500)),
            (&node, resources::EVENTS, Growth::New, Some(300)),
            (&admin, resources::EVENTS, Growth::By(1), Some(300)),
            (&controller, resources::LEASES, Growth::By(1), None),
            (&admin, resources::LEASES, Growth::New, Some(400)),
        ] {
            assert_eq!(limit(400, user, &resource, growth), expected, "{resource} {growth:?}");
        }
    }

    #[test]
    fn the_alarm_ends_only_when_something_has_gone() {
        let mut level = Level::Ample;
        let levels = [50, 89, 91, 85, 79, 95, 100, 95, 89, 85, 50].map(|used| {
            level = level.next(used, 100);
            level
        });
        use Level::{Ample, Full, Scarce};
        let expected =
            [Ample, Ample, Scarce, Scarce, Ample, Scarce, Full, Full, Scarce, Scarce, Ample];
        assert_eq!(levels, expected);
    }
}
