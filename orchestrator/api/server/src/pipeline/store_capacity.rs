//! Storage quota enforcement (like etcd's space quota and NOSPACE alarm).
//!
//! Every control-plane machine holds the whole store in memory. Users' writes are rejected once the quota is reached.
//! Podium's own updates (statuses, bindings, addresses) may use a reserve above the quota, so a full cluster keeps
//! working and can be cleaned up. Deletes are never rejected. Events have the lowest limit, so that a flood of them
//! cannot block other writes.
//!
//! The store enforces the limit with the transaction's `Bytes` guard, so concurrent servers cannot jointly exceed it.
//! This module chooses the limit and reports the state.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;
use podium_store::View;
use podium_types::GroupResource;
use podium_types::kind::resources;

use crate::authentication::{MASTERS, User};
use crate::status::{Status, mebibytes};

/// Growth of an object that is allowed even above the storage quota, so that scaling or removing a finalizer still
/// works.
const SMALL_BYTES: usize = 256;

/// The size change caused by a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Growth {
    /// A new object.
    New,
    /// Growth of an existing object in bytes, possibly zero.
    By(usize),
}

/// Returns the maximum store size allowed after a write with this growth, or `None` if the write is always allowed.
pub(super) fn limit(
    quota: u64,
    user: &User,
    resource: &GroupResource,
    growth: Growth,
) -> Option<u64> {
    // The reserve has four parts. The more directly a user controls the size of a write, the fewer of them it may use.
    let with_reserve = |parts: u64| Some(quota.saturating_add((quota / 16).saturating_mul(parts)));
    let is_from_cluster = user.is_cluster();
    // Controllers create these on behalf of users.
    let is_workload = [
        resources::PODS,
        resources::REPLICA_SETS,
        resources::CONTROLLER_REVISIONS,
        resources::JOBS,
        resources::PERSISTENT_VOLUME_CLAIMS,
        resources::RESOURCE_CLAIMS,
    ]
    .contains(resource);
    let reports_health =
        [resources::PODS, resources::NODES, resources::MACHINES].contains(resource);
    match growth {
        _ if *resource == resources::EVENTS => Some((quota / 4).saturating_mul(3)),
        // Nodes create these, and a flood from one must not block other writes.
        Growth::New if *resource == resources::POD_CERTIFICATE_REQUESTS => {
            Some((quota / 8).saturating_mul(7))
        }
        _ if *resource == resources::LEASES && is_from_cluster => None,
        Growth::New if is_workload => Some(quota),
        Growth::By(..=SMALL_BYTES) if is_from_cluster => with_reserve(4),
        Growth::By(..=SMALL_BYTES) if user.is_in_group(MASTERS) => with_reserve(3),
        _ if is_from_cluster && reports_health => with_reserve(3),
        _ if is_from_cluster && !is_workload => with_reserve(2),
        Growth::By(0) => with_reserve(2),
        Growth::By(bytes) if is_from_cluster || bytes <= SMALL_BYTES => with_reserve(1),
        Growth::New | Growth::By(_) => Some(quota),
    }
}

/// How full the store is, as reported by the storage quota alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
enum Level {
    #[default]
    Ample,
    /// At least 90% of the storage quota is used.
    Scarce,
    /// The storage quota is reached, so users' writes are rejected.
    Full,
}

impl Level {
    /// Returns the next level. The alarm clears only after usage drops (hysteresis).
    fn next(self, used: u64, quota: u64) -> Self {
        match used {
            _ if used >= quota => Self::Full,
            _ if used >= (quota / 10).saturating_mul(9) => self.max(Self::Scarce),
            _ if used >= (quota / 10).saturating_mul(8) => self.min(Self::Scarce),
            _ => Self::Ample,
        }
    }
}

/// Quota alarm state, shared between clones.
#[derive(Debug, Clone, Default)]
pub(super) struct CapacityAlarm(Arc<Mutex<ReportedLevel>>);

#[derive(Debug, Default)]
struct ReportedLevel {
    level: Level,
    /// Description of the largest resources.
    largest: String,
    /// Store size when `largest` was computed.
    counted_at: u64,
}

impl CapacityAlarm {
    /// Returns true if user writes are rejected.
    pub(super) fn is_full(&self) -> bool {
        self.0.lock_unpoisoned().level == Level::Full
    }

    /// Updates the alarm after a write and logs transitions.
    pub(super) fn observe(&self, view: &View, quota: u64) {
        self.update_level(view, quota, false);
    }

    /// Builds the error for a write that exceeds its limit.
    pub(super) fn reject(&self, view: &View, quota: u64, limit: u64) -> Status {
        podium_limits::sizing::STORE_BYTES.report();
        let largest = self.update_level(view, quota, limit >= quota);
        Status::store_full(view.bytes() as u64, limit, &largest)
    }

    /// Updates the alarm level and logs a change. `is_refused` forces it to full. Returns a description of the largest
    /// resources.
    fn update_level(&self, view: &View, quota: u64, is_refused: bool) -> String {
        let used = view.bytes() as u64;
        let mut state = self.0.lock_unpoisoned();
        let level = if is_refused { Level::Full } else { state.level.next(used, quota) };
        let previous_level = std::mem::replace(&mut state.level, level);
        // This scans all keys, so recompute only after a significant change.
        if level > Level::Ample && used.abs_diff(state.counted_at) > quota / 16 {
            state.largest = largest(view);
            state.counted_at = used;
        }
        let used = mebibytes(used);
        let largest = state.largest.clone();
        let quota = mebibytes(quota);
        match level {
            _ if level == previous_level => {}
            Level::Full => {
                tracing::warn!(
                    "the store is full and rejects new objects: {used} of {quota} MiB used, mostly by {largest}"
                );
            }
            Level::Scarce if previous_level == Level::Ample => {
                tracing::warn!(
                    "the store is nearly full: {used} of {quota} MiB used, mostly by {largest}"
                );
            }
            Level::Scarce | Level::Ample => {
                tracing::info!("the store has room again: {used} of {quota} MiB are used");
            }
        }
        largest
    }
}

/// Describes the three largest resources: `secrets (20.1 MiB), events (9.0 MiB)`.
fn largest(view: &View) -> String {
    let mut sums = BTreeMap::<&str, u64>::new();
    for record in view.range("") {
        // Object keys are /registry/GROUP/RESOURCE/…. Other keys have different forms.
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
    fn updates_by_cluster_components_may_exceed_the_storage_quota() {
        let (admin, controller) = (User::admin(), User::system("controller:replicaset"));
        let (node, team) = (User::node("n1", None), User::authenticated("team", []));
        for (user, resource, growth, expected) in [
            (&admin, resources::CONFIG_MAPS, Growth::New, Some(400)),
            (&node, resources::POD_CERTIFICATE_REQUESTS, Growth::New, Some(350)),
            (&admin, resources::CONFIG_MAPS, Growth::By(10_000), Some(400)),
            (&admin, resources::DEPLOYMENTS, Growth::By(1), Some(475)),
            (&team, resources::SERVICE_ACCOUNTS, Growth::By(200), Some(425)),
            (&team, resources::LEASES, Growth::By(0), Some(450)),
            (&controller, resources::PERSISTENT_VOLUME_CLAIMS, Growth::New, Some(400)),
            (&controller, resources::RESOURCE_CLAIMS, Growth::New, Some(400)),
            (&controller, resources::REPLICA_SETS, Growth::By(10_000), Some(425)),
            (&node, resources::PODS, Growth::By(200), Some(500)),
            (&controller, resources::PODS, Growth::New, Some(400)),
            (&controller, resources::PODS, Growth::By(10_000), Some(475)),
            (&controller, resources::ENDPOINT_SLICES, Growth::New, Some(450)),
            (&node, resources::PODS, Growth::By(10_000), Some(475)),
            (&node, resources::EVENTS, Growth::New, Some(300)),
            (&admin, resources::EVENTS, Growth::By(1), Some(300)),
            (&controller, resources::LEASES, Growth::By(1), None),
            (&admin, resources::LEASES, Growth::New, Some(400)),
        ] {
            assert_eq!(limit(400, user, &resource, growth), expected, "{resource} {growth:?}");
        }
    }

    #[test]
    fn alarm_clears_only_after_usage_drops() {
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
