//! Limits how long an upgrade keeps a machine cordoned while a PodDisruptionBudget blocks its drain.

use std::collections::BTreeMap;
use std::time::Duration;

use podium_types::Now;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;

use crate::pod::elapsed;

/// The time after which a blocked machine is uncordoned.
const CORDON_LIMIT: Duration = Duration::from_mins(5);
/// The time from the start of such an attempt until another blocked machine, or the same one, is cordoned.
const RETRY_INTERVAL: Duration = Duration::from_mins(30);

/// The time since which each machine's drain has been blocked. It is kept after the machine is uncordoned.
pub(super) struct BlockedDrains {
    times: BTreeMap<String, Time>,
    now: Now,
}

impl BlockedDrains {
    pub(super) fn new(times: BTreeMap<String, Time>, now: Now) -> Self {
        Self { times, now }
    }

    pub(super) fn into_times(self) -> BTreeMap<String, Time> {
        self.times
    }

    /// Records that a drain is blocked, and returns for how long it has been.
    pub(super) fn record(&mut self, name: &str) -> Duration {
        let since = self.times.entry(name.to_owned()).or_insert(Time(self.now.wall));
        elapsed(since.0, self.now)
    }

    pub(super) fn forget(&mut self, name: &str) {
        self.times.remove(name);
    }

    /// Whether a machine has been blocked for too long to stay cordoned.
    pub(super) fn has_expired(&self, name: &str) -> bool {
        self.times.get(name).is_some_and(|since| elapsed(since.0, self.now) >= CORDON_LIMIT)
    }

    /// Whether a drain has recently expired, so that only machines that no budget blocks are cordoned.
    pub(super) fn is_backing_off(&self) -> bool {
        let mut ages = self.times.values().map(|since| elapsed(since.0, self.now));
        ages.any(|age| (CORDON_LIMIT..RETRY_INTERVAL).contains(&age))
    }
}
