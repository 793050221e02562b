//! Detection of a hung disk on the primary (rule 7 in the crate documentation). Requests to a remote replica have a
//! timeout instead.

use std::time::Duration;

use super::ReconcilePass;
use crate::interface::RaidMemberState;

/// The time without a completed request after which a disk counts as hung. It is long, because the volume's pods must
/// then restart.
const DISK_TIMEOUT: Duration = Duration::from_secs(30);
/// The most time that one observation adds, so that a pause of the whole machine is not blamed on its disk.
const STEP_LIMIT: Duration = Duration::from_secs(2);

/// Measures for how long reads, or writes, have been in flight without a completion.
#[derive(Debug, Default)]
pub(super) struct StallTimer {
    observed_at: Duration,
    completions: [Option<u64>; 2],
    stalls: [Duration; 2],
}

impl StallTimer {
    fn observe(&mut self, completions: [Option<u64>; 2], now: Duration) -> Duration {
        let step = now.saturating_sub(self.observed_at).min(STEP_LIMIT);
        for (index, stall) in self.stalls.iter_mut().enumerate() {
            let is_stalled =
                completions[index].is_some() && completions[index] == self.completions[index];
            *stall = if is_stalled { stall.saturating_add(step) } else { Duration::ZERO };
        }
        self.observed_at = now;
        self.completions = completions;
        self.stalls[0].max(self.stalls[1])
    }
}

impl ReconcilePass<'_> {
    /// Marks the local replica as stale and hung if its disk has completed no request for [`DISK_TIMEOUT`] and other
    /// replicas can take over. Self-fences once that is committed, and clears the flag when the volume is closed.
    pub(super) fn handle_hung_disk(&mut self) {
        let id = self.own_replica.id;
        let status = &self.volume.status;
        let Some(open) = &self.observed.open_volume else {
            if status.copy(id).hung {
                self.next_status.copy_mut(id).hung = false;
            }
            return;
        };
        if status.copy(id).hung {
            return self.reconciler.self_fence("this node's disk does not respond");
        }
        let member = open.raid_members.get(&id);
        let completions = member.map(|member| member.completions).unwrap_or_default();
        let stall = self.reconciler.session.local_disk.observe(completions, self.now.monotonic);
        // If too few replicas would remain, the pods are better off waiting.
        let can_fail_over =
            self.count_others(id, open, &[RaidMemberState::InSync]) >= self.required_replicas();
        if stall >= DISK_TIMEOUT && can_fail_over && status.writer == Some(id) && status.open {
            self.mark_stale(id);
            self.next_status.copy_mut(id).hung = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_counts_observed_time_without_a_completion() {
        let mut timer = StallTimer::default();
        let mut observe =
            |reads, writes, now| timer.observe([reads, writes], Duration::from_secs(now)).as_secs();
        assert_eq!(observe(None, None, 1), 0);
        assert_eq!(observe(Some(1), Some(5), 2), 0);
        assert_eq!(observe(Some(2), Some(5), 3), 1, "reads do not hide a hung write");
        assert_eq!(observe(None, Some(5), 600), 3, "the machine was paused");
        assert_eq!(observe(None, Some(6), 601), 0);
    }
}
