//! Decides from a container's restart history whether it is in a crash loop, also while it runs.

use podium_views::{ContainerStatus, TerminatedState};

use super::PodView;

/// A container that has not exited again for this long counts as recovered from a short run. The node uses the same
/// threshold.
pub(super) const RECOVERED_AFTER_SECONDS: i64 = 60;
/// Containers often exit a few times at their first start, until something that they need is up.
const STARTUP_RESTARTS_MAX: i64 = 3;
/// Two restarts are a pattern only if the last run was at most this long. Longer runs need a third restart.
const SHORT_RUN_SECONDS: i64 = 600;
/// Exits that are further apart than this are separate events.
const LONGEST_PERIOD_SECONDS: i64 = 24 * 3600;
/// Allows for the variation of very short runs.
const RUN_MARGIN_SECONDS: i64 = 10;

/// Returns the length of a finished run.
pub(super) fn measure_run_seconds(last_exit: &TerminatedState) -> Option<i64> {
    let started = last_exit.started_at.get()?;
    Some(last_exit.finished_at.get()?.as_second().saturating_sub(started.as_second()))
}

/// Whether a restarted container is expected to exit again. It has recovered once it has run twice as long as the last
/// time.
pub(super) fn is_likely_to_recur(
    pod: PodView<'_, '_>,
    status: &ContainerStatus,
    last_exit: &TerminatedState,
) -> bool {
    let restarts = status.restart_count;
    if restarts < 2 && last_exit.reason != "OOMKilled" {
        return false;
    }
    let cache = pod.view.cache;
    let has_just_exited = cache.is_within(RECOVERED_AFTER_SECONDS, last_exit.finished_at.get());
    let Some(run_seconds) = measure_run_seconds(last_exit) else { return has_just_exited };
    if has_just_exited
        && (!status.is_running()
            || restarts > STARTUP_RESTARTS_MAX
            || last_exit.reason == "OOMKilled")
    {
        return true;
    }
    // Longer runs count only if the container has restarted at least once per period on average.
    let is_frequent = restarts >= 3
        && run_seconds <= LONGEST_PERIOD_SECONDS
        && cache.is_within(
            restarts.saturating_mul(LONGEST_PERIOD_SECONDS),
            pod.object.status.start_time.get(),
        );
    let recovery_seconds = run_seconds.saturating_mul(2).saturating_add(RUN_MARGIN_SECONDS);
    (run_seconds <= SHORT_RUN_SECONDS || is_frequent)
        && cache.is_within(recovery_seconds, status.running_since())
}
