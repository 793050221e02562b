//! Reports the capacity limits that have recently refused work.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use podium_limits::{Limit, sizing};

use super::NodeProblem;

/// How long a limit is reported after its last refusal.
const REPORT_PERIOD: Duration = Duration::from_secs(300);

/// Each limit's count of refusals, and when it last rose.
#[derive(Default)]
pub(super) struct ReachedLimits(BTreeMap<&'static str, (u64, Instant)>);

impl ReachedLimits {
    /// Returns the problem to report if a limit has refused work within [`REPORT_PERIOD`].
    pub(super) fn check(&mut self, now: Instant) -> Option<NodeProblem> {
        if is_conntrack_full() == Some(true) {
            sizing::CONNTRACK_ENTRIES.report();
        }
        // A full store is a problem of the cluster, and has its own diagnosis.
        let limits = sizing::ALL.iter().filter(|limit| limit.name != sizing::STORE_BYTES.name);
        let recent: Vec<String> =
            limits.filter(|limit| self.is_recent(limit, now)).map(ToString::to_string).collect();
        (!recent.is_empty()).then(|| NodeProblem {
            condition: "LimitReached",
            reason: "WorkRefused",
            message: format!(
                "in the last five minutes it refused work at the limit {}",
                recent.join(" and ")
            ),
        })
    }

    fn is_recent(&mut self, limit: &Limit, now: Instant) -> bool {
        let count = limit.times_reached();
        let (last_count, rose_at) = self.0.entry(limit.name).or_insert((0, now));
        if count != *last_count {
            *last_count = count;
            *rose_at = now;
        }
        count > 0 && now.duration_since(*rose_at) < REPORT_PERIOD
    }
}

fn is_conntrack_full() -> Option<bool> {
    let read = |name| {
        fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"))
            .ok()?
            .trim()
            .parse::<u64>()
            .ok()
    };
    // Entries expire between checks, so a table that drops connections is rarely seen exactly full.
    Some(read("count")?.saturating_mul(100) >= read("max")?.saturating_mul(99))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_reported_for_five_minutes() {
        let (mut limits, start) = (ReachedLimits::default(), Instant::now());
        let mut check = |seconds| {
            limits.check(start + Duration::from_secs(seconds)).map(|problem| problem.message)
        };
        assert_eq!(check(0), None);
        sizing::API_CONNECTIONS.report();
        assert!(check(1000).unwrap().ends_with("api-connections (512 in total, 384 each)"));
        assert!(check(1299).is_some());
        assert_eq!(check(1300), None);
    }
}
