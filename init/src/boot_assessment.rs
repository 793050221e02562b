//! Boot assessment (compare systemd's automatic boot assessment): a pure state machine that uses the node's health
//! reports to decide whether to keep a new OS version or to trigger an A/B rollback.
//!
//! ```text
//!  unhealthy ◄────────► serving ── for STEADY ──► Bless
//!     │  ▲
//!     │  └── no cluster leader: the LIMIT timer pauses
//!     └── LIMIT expired and a fallback version exists ──► GiveUp: reboot, using up one boot attempt
//! ```
//!
//! A serving node also counts as unhealthy while a boot phase hangs, or fails although it did not on the previous image.

use std::collections::BTreeSet;
use std::time::Duration;

use podium_init::protocol::{Health, PhaseOutcome, PhaseReport};

/// Time for which the node must be continuously healthy. Not scaled for slow machines, which have to do the same work
/// in that time.
const STEADY: Duration = Duration::from_secs(30);
/// Deadline, from kernel start, for the node to become healthy. Ten times what a working version needs.
const LIMIT: Duration = Duration::from_secs(120);
/// Health report timeout. The node reports every ten seconds and is considered hung after three missed reports.
pub(crate) const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

const NODE_EXITED_REASON: &str = "the node has ended";
/// The boot phases whose failure is not held against an image. They fail on a bad external config or on a late, locked,
/// full or unwritable disk, or PID 1 recovers from the failure. The node's health shows whether it matters.
const EXEMPT_PHASES: [&str; 6] = ["loader", "config", "state", "recorder", "slots", "node"];

/// Input to the boot assessment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The node reported its health.
    HealthReport(Health),
    /// The node process exited.
    NodeExited,
    /// A timer fired.
    Tick,
}

/// Result of the boot assessment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Mark the version as good.
    Bless,
    /// Reboot, into either another attempt or the previous version.
    GiveUp {
        /// The reason the node is unhealthy.
        why: String,
    },
}

/// Returns the first failed phase of a boot that is held against its image.
pub(crate) fn find_new_failure<'a>(
    boot_trace: &'a [PhaseReport],
    tolerated: &BTreeSet<String>,
) -> Option<&'a PhaseReport> {
    let mut failed = boot_trace.iter().filter(|phase| phase.outcome == PhaseOutcome::Failed);
    failed.find(|phase| {
        !EXEMPT_PHASES.contains(&phase.name.as_str()) && !tolerated.contains(&phase.name)
    })
}

/// Combines the node's health with the state of the boot. The node starts before the last phases, and can serve while
/// one of them hangs or after one has failed. A failed phase is named first, as the likely cause of what the node lacks.
pub(crate) fn include_boot(
    node: Health,
    waiting_phase: Option<&str>,
    new_failure: Option<&PhaseReport>,
) -> Health {
    if let Some(phase) = waiting_phase {
        return Health::Lacking(format!("the boot phase `{phase}` has not finished"));
    }
    let Some(PhaseReport { name, detail, .. }) = new_failure else { return node };
    let failure = format!("the boot phase `{name}` fails only on this image: {detail}");
    match node {
        Health::Serving => Health::Lacking(failure),
        Health::Lacking(symptom) => Health::Lacking(format!("{failure}; {symptom}")),
        Health::Leaderless(_) | Health::Unknown => node,
    }
}

/// Assessment state of a version that is not yet marked good.
#[derive(Clone, Debug)]
pub(crate) struct BootAssessment {
    /// Timeout multiplier for slow machines.
    factor: u32,
    has_fallback: bool,
    /// The reason the node is unhealthy, or `None` while it is serving.
    unhealthy_reason: Option<String>,
    serving_since: Duration,
    /// True if the cluster has no leader, which is not held against this version.
    leaderless: bool,
    /// Time of the last step, and the part of [`LIMIT`] used by then.
    last_step: Duration,
    time_counted: Duration,
    last_report: Duration,
}

impl BootAssessment {
    /// Without `has_fallback` the assessment never gives up, because a reboot would start the same version.
    pub(crate) fn new(factor: u32, has_fallback: bool) -> Self {
        Self {
            factor,
            has_fallback,
            unhealthy_reason: Some("the node has not started".to_owned()),
            serving_since: Duration::ZERO,
            leaderless: false,
            last_step: Duration::ZERO,
            time_counted: Duration::ZERO,
            last_report: Duration::ZERO,
        }
    }

    /// Handles one event, and returns a verdict once the node has been healthy long enough or has used up its time.
    /// Time without a cluster leader does not count against the limit. `now` is the uptime.
    pub(crate) fn step(&mut self, now: Duration, event: Event) -> Option<Verdict> {
        if !self.leaderless {
            self.time_counted =
                self.time_counted.saturating_add(now.saturating_sub(self.last_step));
        }
        self.last_step = now;
        match event {
            Event::HealthReport(health) => {
                self.last_report = now;
                self.record_health(now, health);
            }
            Event::NodeExited => self.mark_unhealthy(NODE_EXITED_REASON),
            // The node's exit is a more useful reason than the missed reports that follow it.
            Event::Tick if self.unhealthy_reason.as_deref() == Some(NODE_EXITED_REASON) => {}
            Event::Tick if now >= self.report_deadline() => {
                self.mark_unhealthy("the node is silent");
            }
            Event::Tick => {}
        }
        match &self.unhealthy_reason {
            None if now >= self.serving_since.saturating_add(STEADY) => Some(Verdict::Bless),
            Some(why) if self.has_fallback && self.time_counted >= self.limit() => {
                Some(Verdict::GiveUp { why: why.clone() })
            }
            None | Some(_) => None,
        }
    }

    fn record_health(&mut self, now: Duration, health: Health) {
        self.leaderless = matches!(health, Health::Leaderless(_));
        self.unhealthy_reason = match health {
            Health::Serving => {
                if self.unhealthy_reason.is_some() {
                    self.serving_since = now;
                }
                None
            }
            Health::Unknown => Some("the node does not say how it is".to_owned()),
            Health::Lacking(reason) | Health::Leaderless(reason) => Some(reason),
        };
    }

    fn mark_unhealthy(&mut self, reason: &str) {
        self.leaderless = false;
        self.unhealthy_reason = Some(reason.to_owned());
    }

    /// Time of the next [`Event::Tick`], unless another event arrives first.
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        let is_serving = self.unhealthy_reason.is_none();
        let bless_at = is_serving.then_some(self.serving_since.saturating_add(STEADY));
        let is_limit_running = self.has_fallback && !is_serving && !self.leaderless;
        let give_up_at = is_limit_running
            .then(|| self.last_step.saturating_add(self.limit().saturating_sub(self.time_counted)));
        let silent_at = Some(self.report_deadline()).filter(|deadline| *deadline > self.last_step);
        [bless_at, give_up_at, silent_at].into_iter().flatten().min()
    }

    /// Returns true while the watchdog should still be fed. This deadline is later than PID 1's own recovery actions,
    /// which record a reason and so should act first.
    pub(crate) fn should_feed_watchdog(&self, now: Duration) -> bool {
        let last_action_at = self.report_deadline().max(self.limit());
        let margin = REPORT_TIMEOUT.saturating_mul(self.factor);
        !self.has_fallback || now < last_action_at.saturating_add(margin)
    }

    fn report_deadline(&self) -> Duration {
        self.last_report.saturating_add(REPORT_TIMEOUT.saturating_mul(self.factor))
    }

    fn limit(&self) -> Duration {
        LIMIT.saturating_mul(self.factor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lacking(what: &str) -> Event {
        Event::HealthReport(Health::Lacking(what.to_owned()))
    }

    const SERVING: Event = Event::HealthReport(Health::Serving);

    fn leaderless() -> Event {
        Event::HealthReport(Health::Leaderless("nobody leads".to_owned()))
    }

    fn gives_up(why: &str) -> Option<Verdict> {
        Some(Verdict::GiveUp { why: why.to_owned() })
    }

    /// Replays timestamped events with the requested ticks in between. Returns the verdict and its time in seconds.
    fn verdict(
        mut trial: BootAssessment,
        timeline: &[(u64, Event)],
        end: u64,
    ) -> Option<(u64, Verdict)> {
        let mut timeline = timeline.iter().peekable();
        let mut now = Duration::ZERO;
        loop {
            let wake = trial.next_wake();
            let (at, event) = match timeline.peek() {
                Some((at, event)) if wake.is_none_or(|wake| Duration::from_secs(*at) <= wake) => {
                    let next = (Duration::from_secs(*at), event.clone());
                    timeline.next();
                    next
                }
                Some(_) | None => (wake?, Event::Tick),
            };
            assert!(at > now || event != Event::Tick, "it does not wait: {trial:?}");
            now = at;
            if now > Duration::from_secs(end) {
                return None;
            }
            if let Some(verdict) = trial.step(now, event) {
                return Some((now.as_secs(), verdict));
            }
        }
    }

    /// Repeats an event every ten seconds over a time range.
    fn every_ten(event: &Event, from: u64, to: u64) -> Vec<(u64, Event)> {
        (from..to).step_by(10).map(|at| (at, event.clone())).collect()
    }

    #[test]
    fn version_is_not_marked_good_while_a_boot_phase_hangs() {
        let report = Event::HealthReport(include_boot(Health::Serving, Some("late"), None));
        let (at, found) =
            verdict(BootAssessment::new(1, true), &every_ten(&report, 15, 200), 200).unzip();
        assert_eq!((at, found), (Some(120), gives_up("the boot phase `late` has not finished")));
        assert_eq!(include_boot(Health::Serving, None, None), Health::Serving);
    }

    fn serving_after_failure(phase: &str, tolerated: &str) -> Event {
        report_after_failure(Health::Serving, phase, tolerated)
    }

    /// Returns the report of a node after a boot in which one phase has failed.
    fn report_after_failure(node: Health, phase: &str, tolerated: &str) -> Event {
        let report = |name: &str, outcome| PhaseReport {
            name: name.to_owned(),
            began: Duration::ZERO,
            took: Duration::ZERO,
            outcome,
            detail: "no tcp_bbr".to_owned(),
        };
        let trace = [report("root", PhaseOutcome::Done), report(phase, PhaseOutcome::Failed)];
        let failure = find_new_failure(&trace, &[tolerated.to_owned()].into());
        Event::HealthReport(include_boot(node, None, failure))
    }

    #[test]
    fn version_is_not_marked_good_if_a_boot_phase_newly_fails() {
        let timeline = every_ten(&serving_after_failure("tuning", "watchdog"), 15, 200);
        let (at, found) = verdict(BootAssessment::new(1, true), &timeline, 200).unzip();
        let reason = "the boot phase `tuning` fails only on this image: no tcp_bbr";
        assert_eq!((at, found), (Some(120), gives_up(reason)));
    }

    #[test]
    fn failed_boot_phase_is_named_before_what_the_node_lacks() {
        let report = |node| report_after_failure(node, "devices", "watchdog");
        assert_eq!(
            report(Health::Lacking("no address".to_owned())),
            lacking("the boot phase `devices` fails only on this image: no tcp_bbr; no address")
        );
        let leaderless = Health::Leaderless("no leader".to_owned());
        assert_eq!(report(leaderless.clone()), Event::HealthReport(leaderless));
    }

    #[test]
    fn tolerated_exempt_or_temporary_phase_failure_causes_no_rollback() {
        assert_eq!(serving_after_failure("tuning", "tuning"), SERVING);
        assert_eq!(serving_after_failure("recorder", "tuning"), SERVING);
        let failing = every_ten(&serving_after_failure("tuning", "watchdog"), 10, 100);
        let timeline = [failing, every_ten(&SERVING, 100, 200)].concat();
        assert_eq!(
            verdict(BootAssessment::new(1, true), &timeline, 200),
            Some((130, Verdict::Bless))
        );
    }

    #[test]
    fn version_is_marked_good_after_30_healthy_seconds() {
        let timeline = every_ten(&SERVING, 15, 100);
        assert_eq!(
            verdict(BootAssessment::new(1, true), &timeline, 200),
            Some((45, Verdict::Bless))
        );
    }

    #[test]
    fn unhealthy_report_restarts_healthy_period() {
        let timeline = [
            every_ten(&SERVING, 10, 30),
            every_ten(&lacking("the API is silent"), 30, 40),
            every_ten(&SERVING, 40, 200),
        ];
        assert_eq!(
            verdict(BootAssessment::new(1, true), &timeline.concat(), 200),
            Some((70, Verdict::Bless))
        );
    }

    #[test]
    fn assessment_fails_after_two_minutes_with_last_reason() {
        let timeline = every_ten(&lacking("the API is silent"), 10, 300);
        let (at, found) = verdict(BootAssessment::new(1, true), &timeline, 300).expect("a verdict");
        assert_eq!((at, Some(found)), (120, gives_up("the API is silent")));
        let (at, _) = verdict(BootAssessment::new(2, true), &timeline, 300).expect("a verdict");
        assert_eq!(at, 240, "an emulated machine has longer");
        let (at, found) = verdict(BootAssessment::new(1, true), &[], 300).expect("a verdict");
        assert_eq!((at, Some(found)), (120, gives_up("the node is silent")));
    }

    #[test]
    fn node_healthy_at_deadline_may_finish_healthy_period() {
        let mut timeline = every_ten(&lacking("it has not caught up"), 10, 110);
        timeline.extend(every_ten(&SERVING, 110, 200));
        assert_eq!(
            verdict(BootAssessment::new(1, true), &timeline, 200),
            Some((140, Verdict::Bless))
        );
        timeline.retain(|(at, _)| *at < 130);
        timeline.push((131, Event::NodeExited));
        let (at, found) = verdict(BootAssessment::new(1, true), &timeline, 200).expect("a verdict");
        assert_eq!((at, Some(found)), (131, gives_up("the node has ended")));
    }

    #[test]
    fn deadline_pauses_while_cluster_has_no_leader() {
        let mut timeline = every_ten(&leaderless(), 20, 1000);
        assert_eq!(verdict(BootAssessment::new(1, true), &timeline, 999), None);
        timeline.extend(every_ten(&lacking("the API is silent"), 1000, 1200));
        let (at, _) = verdict(BootAssessment::new(1, true), &timeline, 2000).expect("a verdict");
        assert_eq!(at, 1100, "20 seconds were gone before");
    }

    #[test]
    fn assessment_never_fails_without_fallback() {
        let timeline = every_ten(&lacking("the API is silent"), 10, 5000);
        assert_eq!(verdict(BootAssessment::new(1, false), &timeline, 10_000), None);
        let trial = BootAssessment::new(1, false);
        assert!(trial.should_feed_watchdog(Duration::from_secs(5000)));
    }

    #[test]
    fn watchdog_expires_as_last_resort() {
        let mut trial = BootAssessment::new(1, true);
        let ends = |trial: &BootAssessment| {
            let mut seconds = (0..1000).map(Duration::from_secs);
            seconds.find(|now| !trial.should_feed_watchdog(*now)).map(|now| now.as_secs())
        };
        assert_eq!(ends(&trial), Some(150), "it is given up before that");
        trial.step(Duration::from_secs(110), SERVING);
        assert_eq!(ends(&trial), Some(170));
    }

    #[test]
    fn exit_before_first_report_is_not_reported_as_timeout() {
        let mut trial = BootAssessment::new(1, true);
        assert_eq!(trial.step(Duration::from_secs(105), Event::NodeExited), None);
        let verdict = trial.step(Duration::from_secs(120), Event::Tick);
        assert_eq!(verdict, gives_up("the node has ended"));
    }
}
