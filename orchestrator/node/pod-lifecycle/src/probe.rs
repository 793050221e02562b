//! Probe scheduling and result thresholds (the kubelet's prober workers).
//!
//! A probe runs once per period after its initial delay, never concurrently with itself. Its state changes after
//! `failureThreshold` consecutive failures or `successThreshold` consecutive successes. Liveness and readiness probes
//! wait for the startup probe to pass. The agent executes probes and enforces their timeouts.

use std::time::Duration;

use podium_types::k8s::api::core::v1 as core;

use super::interface::{ProbeKind, ProbeOutcome};

/// One probe of a running container.
#[derive(Debug, Clone)]
pub(super) struct Probe {
    pub(super) kind: ProbeKind,
    period: Duration,
    success_threshold: u32,
    failure_threshold: u32,
    next_at: Duration,
    in_flight: bool,
    state: ProbeState,
    /// Whether the latest result was a success.
    last_succeeded: bool,
    /// The number of consecutive results that equal the latest.
    streak: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProbeState {
    /// No threshold has been reached yet.
    Unknown,
    Passing,
    Failing,
}

impl Probe {
    /// Creates a probe for a container that started at `started_at`, with Kubernetes' defaults for unset fields.
    fn new(kind: ProbeKind, spec: &core::Probe, started_at: Duration) -> Self {
        let seconds = |value: Option<i32>, default: u64| {
            Duration::from_secs(
                value.and_then(|value| u64::try_from(value).ok()).unwrap_or(default),
            )
        };
        let threshold = |value: Option<i32>, default: u32| {
            value
                .and_then(|value| u32::try_from(value).ok())
                .filter(|value| *value > 0)
                .unwrap_or(default)
        };
        Self {
            kind,
            period: seconds(spec.period_seconds, 10).max(Duration::from_secs(1)),
            success_threshold: threshold(spec.success_threshold, 1),
            failure_threshold: threshold(spec.failure_threshold, 3),
            next_at: started_at.saturating_add(seconds(spec.initial_delay_seconds, 0)),
            in_flight: false,
            state: ProbeState::Unknown,
            last_succeeded: false,
            streak: 0,
        }
    }

    /// Records one result. Returns true if the state changed.
    fn record(&mut self, success: bool) -> bool {
        self.streak =
            if self.last_succeeded == success { self.streak.saturating_add(1) } else { 1 };
        self.last_succeeded = success;
        let threshold = if success { self.success_threshold } else { self.failure_threshold };
        if self.streak < threshold {
            return false;
        }
        let state = if success { ProbeState::Passing } else { ProbeState::Failing };
        std::mem::replace(&mut self.state, state) != state
    }
}

/// The action that a probe result requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeAction {
    /// No action is needed, other than updating the status.
    None,
    /// Restart the container, because this probe failed.
    Restart(ProbeKind),
}

/// The probes of one instance.
#[derive(Debug, Clone)]
pub(super) struct Probes {
    startup: Option<Probe>,
    others: Vec<Probe>,
}

impl Probes {
    /// The probes of an instance whose process started at `started_at` (monotonic).
    pub(super) fn new(container: &core::Container, started_at: Duration) -> Self {
        let startup = container
            .startup_probe
            .as_ref()
            .map(|spec| Probe::new(ProbeKind::Startup, spec, started_at));
        let liveness = container
            .liveness_probe
            .as_ref()
            .map(|spec| Probe::new(ProbeKind::Liveness, spec, started_at));
        let readiness = container
            .readiness_probe
            .as_ref()
            .map(|spec| Probe::new(ProbeKind::Readiness, spec, started_at));
        Self { startup, others: liveness.into_iter().chain(readiness).collect() }
    }

    /// Restores probe states from an adopted instance's status, so that a node process restart does not remove ready
    /// pods from their Services.
    pub(super) fn inherit(&mut self, started: bool, ready: bool) {
        if started && let Some(startup) = &mut self.startup {
            startup.state = ProbeState::Passing;
        }
        for probe in &mut self.others {
            if probe.kind == ProbeKind::Readiness && ready {
                probe.state = ProbeState::Passing;
            }
        }
    }

    /// Returns the probes that continue while the pod terminates: the readiness probe of a container that has started.
    pub(super) fn for_termination(&self) -> Option<Self> {
        let readiness = self.others.iter().filter(|probe| probe.kind == ProbeKind::Readiness);
        self.started().then(|| Self { startup: None, others: readiness.cloned().collect() })
    }

    /// Whether the startup probe has passed or the container has none.
    pub(super) fn started(&self) -> bool {
        self.startup.as_ref().is_none_or(|probe| probe.state == ProbeState::Passing)
    }

    /// Whether the probes consider the container ready.
    pub(super) fn ready(&self) -> bool {
        self.started()
            && self
                .others
                .iter()
                .filter(|probe| probe.kind == ProbeKind::Readiness)
                .all(|probe| probe.state == ProbeState::Passing)
    }

    /// Returns the due probes and marks them as in flight.
    pub(super) fn due(&mut self, now: Duration) -> Vec<ProbeKind> {
        let mut due = Vec::new();
        for probe in self.eligible() {
            if !probe.in_flight && probe.next_at <= now {
                probe.in_flight = true;
                probe.next_at = now.saturating_add(probe.period);
                due.push(probe.kind);
            }
        }
        due
    }

    /// When the next probe is due.
    pub(super) fn next_wake(&self) -> Option<Duration> {
        let eligible =
            if self.started() { self.others.as_slice() } else { self.startup.as_slice() };
        eligible.iter().filter(|probe| !probe.in_flight).map(|probe| probe.next_at).min()
    }

    /// Records a probe result, and returns whether the container must restart. A successful startup probe starts the
    /// other probes.
    pub(super) fn record_result(
        &mut self,
        kind: ProbeKind,
        outcome: &ProbeOutcome,
        now: Duration,
    ) -> ProbeAction {
        let Some(probe) =
            self.startup.iter_mut().chain(&mut self.others).find(|probe| probe.kind == kind)
        else {
            return ProbeAction::None;
        };
        probe.in_flight = false;
        let success = match outcome {
            ProbeOutcome::Success | ProbeOutcome::Warning(_) => true,
            ProbeOutcome::Failure(_) => false,
            ProbeOutcome::Unknown(_) => return ProbeAction::None,
        };
        let has_state_changed = probe.record(success);
        match (kind, success) {
            (ProbeKind::Startup, true) => {
                if has_state_changed {
                    self.run_others_at_once(now);
                }
                ProbeAction::None
            }
            (ProbeKind::Startup | ProbeKind::Liveness, false) if has_state_changed => {
                ProbeAction::Restart(kind)
            }
            (ProbeKind::Startup | ProbeKind::Liveness | ProbeKind::Readiness, _) => {
                ProbeAction::None
            }
        }
    }

    /// Makes the readiness probe due now, so that a slow-starting container does not wait another period.
    fn run_others_at_once(&mut self, now: Duration) {
        for probe in &mut self.others {
            if probe.next_at > now && probe.kind == ProbeKind::Readiness {
                probe.next_at = now;
            }
        }
    }

    /// The probes that may run: only the startup probe until it has passed, and then the others.
    fn eligible(&mut self) -> &mut [Probe] {
        if self.started() { self.others.as_mut_slice() } else { self.startup.as_mut_slice() }
    }
}

#[cfg(test)]
mod tests {
    use super::{ProbeAction, Probes};
    use crate::interface::{ProbeKind, ProbeOutcome};
    use podium_types::k8s::api::core::v1 as core;
    use std::time::Duration;

    fn probe(delay: i32, period: i32, success: i32, failure: i32) -> core::Probe {
        core::Probe {
            initial_delay_seconds: Some(delay),
            period_seconds: Some(period),
            success_threshold: Some(success),
            failure_threshold: Some(failure),
            ..core::Probe::default()
        }
    }

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn failure() -> ProbeOutcome {
        ProbeOutcome::Failure("no".to_owned())
    }

    #[test]
    fn probe_waits_its_delay_then_runs_every_period_one_at_a_time() {
        let spec = core::Container {
            readiness_probe: Some(probe(5, 10, 1, 3)),
            ..core::Container::default()
        };
        let mut probes = Probes::new(&spec, at(100));
        assert_eq!(probes.next_wake(), Some(at(105)));
        assert!(probes.due(at(104)).is_empty());
        assert_eq!(probes.due(at(105)), [ProbeKind::Readiness]);
        assert!(probes.due(at(200)).is_empty(), "a second run started before the first ended");
        assert_eq!(
            probes.record_result(ProbeKind::Readiness, &ProbeOutcome::Success, at(106)),
            ProbeAction::None
        );
        assert_eq!(probes.next_wake(), Some(at(115)));
    }

    #[test]
    fn readiness_changes_only_after_its_thresholds() {
        let spec = core::Container {
            readiness_probe: Some(probe(0, 1, 2, 3)),
            ..core::Container::default()
        };
        let mut probes = Probes::new(&spec, at(0));
        let mut seen = Vec::new();
        for (second, success) in [true, true, false, false, true, false, false, false, true, true]
            .into_iter()
            .enumerate()
        {
            let now = at(second as u64);
            assert_eq!(probes.due(now).len(), 1);
            let outcome = if success { ProbeOutcome::Success } else { failure() };
            probes.record_result(ProbeKind::Readiness, &outcome, now);
            seen.push(probes.ready());
        }
        assert_eq!(seen, [false, true, true, true, true, true, true, false, false, true]);
    }

    #[test]
    fn liveness_probe_requests_one_restart_at_its_failure_threshold() {
        let spec = core::Container {
            liveness_probe: Some(probe(0, 1, 1, 2)),
            ..core::Container::default()
        };
        let mut probes = Probes::new(&spec, at(0));
        let answers: Vec<_> = (0..4)
            .map(|second| probes.record_result(ProbeKind::Liveness, &failure(), at(second)))
            .collect();
        let restart = ProbeAction::Restart(ProbeKind::Liveness);
        assert_eq!(answers, [ProbeAction::None, restart, ProbeAction::None, ProbeAction::None]);
    }

    #[test]
    fn startup_probe_delays_the_other_probes_until_it_passes() {
        let spec = core::Container {
            startup_probe: Some(probe(0, 1, 1, 3)),
            liveness_probe: Some(probe(0, 1, 1, 1)),
            readiness_probe: Some(probe(30, 10, 1, 1)),
            ..core::Container::default()
        };
        let mut probes = Probes::new(&spec, at(0));
        assert_eq!(probes.due(at(1)), [ProbeKind::Startup]);
        assert!(!probes.started());
        probes.record_result(ProbeKind::Startup, &ProbeOutcome::Success, at(2));
        assert!(probes.started() && !probes.ready());
        assert_eq!(probes.due(at(2)), [ProbeKind::Liveness, ProbeKind::Readiness]);
    }

    #[test]
    fn unknown_probe_result_is_not_counted() {
        let spec = core::Container {
            liveness_probe: Some(probe(0, 1, 1, 1)),
            ..core::Container::default()
        };
        let mut probes = Probes::new(&spec, at(0));
        let unknown = ProbeOutcome::Unknown("shim is busy".to_owned());
        assert_eq!(probes.record_result(ProbeKind::Liveness, &unknown, at(1)), ProbeAction::None);
        assert_eq!(
            probes.record_result(ProbeKind::Liveness, &failure(), at(2)),
            ProbeAction::Restart(ProbeKind::Liveness)
        );
    }
}
