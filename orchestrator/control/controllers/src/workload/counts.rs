//! Replica counts of a workload: active, ready, available and terminating.

use std::time::Duration;

use podium_types::Now;
use podium_types::int_or_string::{Rounding, resolve};
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;

use crate::cache::{Cache, PodCounts};
use crate::plan::Plan;
use crate::pod::{Pod, remaining_delay};

/// A snapshot of pod counts. Finished pods are excluded, and terminating pods count only as terminating.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// The number of pods that are neither finished nor terminating.
    pub(crate) active: i32,
    /// The number of active pods that are Ready.
    pub(crate) ready: i32,
    /// The number of pods that have been Ready for at least `minReadySeconds`.
    pub(crate) available: i32,
    /// The number of pods that are terminating but not finished.
    pub(crate) terminating: i32,
    /// The time until the next ready pod becomes available.
    pub(crate) next: Option<Duration>,
}

impl Counts {
    /// Sums these pod groups. Ready pods are available after `min_ready_seconds`.
    pub(crate) fn sum<'a>(
        pod_groups: impl Iterator<Item = &'a PodCounts>,
        min_ready_seconds: Option<i32>,
        now: Now,
    ) -> Self {
        let min_ready = u64::try_from(min_ready_seconds.unwrap_or_default()).unwrap_or_default();
        let mut counts = Self::default();
        for group_counts in pod_groups {
            let (available, next) = group_counts.available(Duration::from_secs(min_ready), now);
            counts.active = counts.active.saturating_add(number(group_counts.active));
            counts.ready = counts.ready.saturating_add(number(group_counts.ready));
            counts.available = counts.available.saturating_add(number(available));
            counts.terminating =
                counts.terminating.saturating_add(number(group_counts.terminating));
            counts.next = [counts.next, next].into_iter().flatten().min();
        }
        counts
    }

    /// Counts the pods of the controller with this UID.
    pub(crate) fn of_controller(
        cache: &Cache,
        (namespace, uid): (&str, &str),
        min_ready_seconds: Option<i32>,
        now: Now,
    ) -> Self {
        let pod_groups = cache.pod_counts_of(namespace, uid).map(|(_, group_counts)| group_counts);
        Self::sum(pod_groups, min_ready_seconds, now)
    }
}

/// Converts a count to a status field, saturating.
pub(crate) fn number(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// Converts a count to a status field that omits zero.
pub(crate) fn nonzero(count: usize) -> Option<i32> {
    (count > 0).then(|| number(count))
}

/// Converts an optional API count; unset or negative gives zero.
pub(crate) fn size(count: Option<i32>) -> usize {
    usize::try_from(count.unwrap_or_default()).unwrap_or_default()
}

/// Resolves a count or percentage of `total`, rounding up.
pub(crate) fn resolve_count(amount: Option<&IntOrString>, total: usize) -> Option<usize> {
    let amount = podium_types::to_value(amount?).ok()?;
    usize::try_from(resolve(&amount, number(total).into(), Rounding::Up)?).ok()
}

/// Converts an API field that counts seconds to a duration.
pub(crate) fn seconds(count: impl TryInto<u64>) -> Duration {
    Duration::from_secs(count.try_into().unwrap_or_default())
}

/// Whether a pod has been ready for `min_ready_seconds`. If it is still within that time, requeues the plan.
pub(crate) fn available(
    pod: &Pod,
    min_ready_seconds: Option<i32>,
    now: Now,
    plan: &mut Plan,
) -> bool {
    if !pod.active() {
        return false;
    }
    let Some(since) = pod.ready_since else { return false };
    let remaining = remaining_delay(seconds(min_ready_seconds.unwrap_or_default()), since, now);
    if let Some(remaining) = remaining {
        plan.wake(remaining);
    }
    remaining.is_none()
}
