//! How many pods a workload has, by what they are good for.

use std::time::Duration;

use podium_types::Now;
use podium_types::int_or_string::{Rounding, resolve};
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;

use crate::cache::{Cache, PodCounts};
use crate::plan::Plan;
use crate::pod::{Pod, rest_of};

/// Pods counted at one moment. Finished pods count nowhere, terminating ones only as such.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// Neither finished nor terminating.
    pub(crate) active: i32,
    /// Of those, ready.
    pub(crate) ready: i32,
    /// Of those, ready for long enough.
    pub(crate) available: i32,
    /// Terminating, but not finished.
    pub(crate) terminating: i32,
    /// When the next one becomes available if it stays ready.
    pub(crate) next: Option<Duration>,
}

impl Counts {
    /// Of these tallies together; ready pods are available after `min_ready_seconds`.
    pub(crate) fn of<'a>(
        tallies: impl Iterator<Item = &'a PodCounts>,
        min_ready_seconds: Option<i32>,
        now: Now,
    ) -> Self {
        let min_ready = u64::try_from(min_ready_seconds.unwrap_or_default()).unwrap_or_default();
        let mut counts = Self::default();
        for tally in tallies {
            let (available, next) = tally.available(Duration::from_secs(min_ready), now);
            counts.active = counts.active.saturating_add(number(tally.active));
            counts.ready = counts.ready.saturating_add(number(tally.ready));
            counts.available = counts.available.saturating_add(number(available));
            counts.terminating = counts.terminating.saturating_add(number(tally.terminating));
            counts.next = [counts.next, next].into_iter().flatten().min();
        }
        counts
    }

    /// Of all pods that the object with this uid manages.
    pub(crate) fn of_controller(
        world: &Cache,
        (namespace, uid): (&str, &str),
        min_ready_seconds: Option<i32>,
        now: Now,
    ) -> Self {
        let tallies = world.tallies_of(namespace, uid).map(|(_, tally)| tally);
        Self::of(tallies, min_ready_seconds, now)
    }
}

/// As statuses count.
pub(crate) fn number(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// The same where a status leaves out what is none.
pub(crate) fn nonzero(count: usize) -> Option<i32> {
    (count > 0).then(|| number(count))
}

/// A count of a spec or a status.
pub(crate) fn size(count: Option<i32>) -> usize {
    usize::try_from(count.unwrap_or_default()).unwrap_or_default()
}

/// How many of `total` a count or a percentage is; a part of a pod is a whole one.
pub(crate) fn share(amount: Option<&IntOrString>, total: usize) -> Option<usize> {
    let amount = podium_types::to_value(amount?).ok()?;
    usize::try_from(resolve(&amount, number(total).into(), Rounding::Up)?).ok()
}

/// Seconds of a spec.
pub(crate) fn seconds(count: impl TryInto<u64>) -> Duration {
    Duration::from_secs(count.try_into().unwrap_or_default())
}

/// Whether a pod has been ready for long enough. If only time is lacking, the plan looks again when it has.
pub(crate) fn available(
    pod: &Pod,
    min_ready_seconds: Option<i32>,
    now: Now,
    plan: &mut Plan,
) -> bool {
    let Some(since) = pod.ready_since.filter(|_| pod.active()) else { return false };
    let rest = rest_of(seconds(min_ready_seconds.unwrap_or_default()), since, now);
    rest.inspect(|rest| plan.wake(*rest)).is_none()
}
