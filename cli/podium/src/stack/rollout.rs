//! Creates or updates each workload once its dependencies are met, and waits until all run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use podium_client::exit::ExitReason;
use podium_compose::Workload;

use super::namespace::{Namespace, POLL_INTERVAL};
use super::objects::{Object, WORKLOADS};
use super::plan::{Action, Change, Plan};
use super::state::{Phase, ServiceState};
use super::{obsolete, remove};
use crate::cluster::objects::{self, Pod};
use crate::connect::api;
use crate::{output, progress};

/// Restarts per pod after which a service has failed. They take over a minute, in which a database without a health check can start.
pub(super) const RESTARTS_MAX: u64 = 4;
/// How long a service may be blocked, as by a missing image. A registry's passing fault is retried twice in this time.
const BLOCKED_MAX: Duration = Duration::from_secs(45);
/// Leaves time for the node to run a health check and to report its result.
const UNHEALTHY_AFTER_MIN: Duration = Duration::from_secs(30);
/// How long a pod may be unschedulable before the obsolete services are removed to make room.
const UNSCHEDULABLE_MAX: Duration = Duration::from_secs(20);
const LOG_LINES: usize = 10;

struct Service<'a> {
    workload: &'a Workload,
    change: &'a Change,
    is_applied: bool,
    /// `None` until the workload has been seen after its change.
    phase: Option<Phase>,
    /// The start of the time in which neither the phase nor the restart count has changed.
    steady_since: Instant,
    blocked_since: Option<Instant>,
    unschedulable_since: Option<Instant>,
    /// When each run that has not passed its health check was first seen.
    starting_since: BTreeMap<String, Instant>,
    initial_restarts: Option<u64>,
    restarts: u64,
    /// The paths at which a node needs volumes before it starts the container.
    needed_volumes: Option<BTreeSet<String>>,
    has_reported_start: bool,
    is_rolled_back: bool,
    /// The diagnosis and log of the new pods, which a rollback would delete.
    saved_details: Vec<String>,
}

pub(super) enum Outcome {
    Done,
    /// Nodes have refused to start containers, and the stack must be translated again.
    NeedsVolumes {
        /// The `VOLUME`s of the images, by the name of the workload.
        volumes: BTreeMap<String, BTreeSet<String>>,
        /// The workloads that have been created or updated so far.
        applied: BTreeSet<String>,
    },
}

pub(super) struct Rollout<'a> {
    pub(super) namespace: &'a Namespace<'a>,
    pub(super) plan: &'a Plan,
    pub(super) deadline: Instant,
    /// The rollout is done as soon as every service has started a container.
    pub(super) is_detached: bool,
}

impl Rollout<'_> {
    /// `retained` has the obsolete objects that still exist. A workload among them is deleted once it is in the way.
    pub(super) fn run(
        &self,
        workloads: &[Workload],
        retained: &mut Vec<Object>,
    ) -> anyhow::Result<Outcome> {
        let Self { namespace, plan, deadline, is_detached, .. } = *self;
        let mut services: Vec<Service<'_>> = workloads
            .iter()
            .zip(&plan.workloads)
            .map(|(workload, change)| Service::new(workload, change))
            .collect();
        loop {
            for index in 0..services.len() {
                if !services[index].is_applied && find_unmet_dependency(&services, index).is_none()
                {
                    self.apply(&mut services[index], retained)?;
                }
            }
            if services.iter().any(Service::lacks_room) {
                self.delete_workloads(retained, |_| true)?;
            }
            let (objects, pods) = match observe(namespace) {
                Ok(observed) => observed,
                // The rollout goes on while the cluster elects a leader.
                Err(error) if Instant::now() < deadline && api::is_transient(&error) => {
                    std::thread::sleep(POLL_INTERVAL);
                    continue;
                }
                Err(error) => return Err(error),
            };
            for index in 0..services.len() {
                if let Some(failure) = services[index].update(namespace, &objects, &pods) {
                    if services[index].is_rolled_back {
                        plan.restore_services(namespace, services[index].name())?;
                    }
                    return Err(ExitReason::Trouble.because(explain(
                        namespace,
                        &services,
                        &services[index],
                        failure,
                        &pods,
                    )));
                }
            }
            if let Some(outcome) = collect_needed_volumes(&services) {
                return Ok(outcome);
            }
            let is_awaited = |service: &&Service<'_>| {
                if is_detached { !service.has_started() } else { !service.is_done() }
            };
            let Some(slow) = services.iter().find(is_awaited) else { return Ok(Outcome::Done) };
            if Instant::now() >= deadline {
                return Err(ExitReason::Late.because(explain(
                    namespace,
                    &services,
                    slow,
                    "is not ready in time",
                    &pods,
                )));
            }
            progress::set_detail("stack", slow.name());
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn apply(&self, service: &mut Service<'_>, retained: &mut Vec<Object>) -> anyhow::Result<()> {
        let change = service.change;
        if change.action != Action::Keep {
            self.delete_workloads(retained, |workload| {
                obsolete::blocks_workload(workload, &change.desired, service.workload.must_complete)
            })?;
        }
        if change.action == Action::Replace {
            self.namespace.delete(&Vec::from_iter(&change.live), self.deadline)?;
        }
        change.apply(self.namespace)?;
        super::deploy::report_change(change);
        service.is_applied = true;
        Ok(())
    }

    fn delete_workloads(
        &self,
        retained: &mut Vec<Object>,
        is_chosen: impl Fn(&Object) -> bool,
    ) -> anyhow::Result<()> {
        let chosen: Vec<Object> = retained
            .extract_if(.., |object| object.is_one_of(&WORKLOADS) && is_chosen(object))
            .collect();
        remove::delete_in_order(self.namespace, &chosen, &[&WORKLOADS], self.deadline)
    }
}

fn collect_needed_volumes(services: &[Service<'_>]) -> Option<Outcome> {
    let volumes: BTreeMap<String, BTreeSet<String>> = services
        .iter()
        .filter_map(|service| Some((service.name().to_owned(), service.needed_volumes.clone()?)))
        .collect();
    if volumes.is_empty() {
        return None;
    }
    let applied = services.iter().filter(|service| service.is_applied);
    let applied = applied.map(|service| service.name().to_owned()).collect();
    Some(Outcome::NeedsVolumes { volumes, applied })
}

fn observe(namespace: &Namespace<'_>) -> anyhow::Result<(Vec<objects::Workload>, Vec<Pod>)> {
    let workloads = namespace.list_own_workloads()?;
    Ok((workloads, namespace.list_own_pods()?))
}

fn find_unmet_dependency<'a>(services: &'a [Service<'_>], index: usize) -> Option<&'a str> {
    let dependencies = &services[index].workload.dependencies;
    let is_unmet = |other: &&Service<'_>| {
        dependencies
            .get(other.name())
            .is_some_and(|condition| !other.phase.is_some_and(|phase| phase.meets(*condition)))
    };
    services.iter().find(is_unmet).map(Service::name)
}

impl<'a> Service<'a> {
    fn new(workload: &'a Workload, change: &'a Change) -> Self {
        Self {
            workload,
            change,
            is_applied: false,
            phase: None,
            steady_since: Instant::now(),
            blocked_since: None,
            unschedulable_since: None,
            starting_since: BTreeMap::new(),
            initial_restarts: None,
            restarts: 0,
            needed_volumes: None,
            has_reported_start: false,
            is_rolled_back: false,
            saved_details: Vec::new(),
        }
    }

    fn name(&self) -> &str {
        self.workload.object.name()
    }

    /// Whether the scheduler finds no node for a pod, which the removal of other services may change.
    fn lacks_room(&self) -> bool {
        self.unschedulable_since.is_some_and(|since| since.elapsed() >= UNSCHEDULABLE_MAX)
    }

    fn has_started(&self) -> bool {
        self.restarts > 0 || self.phase.is_some_and(|phase| phase != Phase::Pending)
    }

    fn is_done(&self) -> bool {
        // A pod that has restarted may be between two crashes.
        let is_trusted = self.change.action == Action::Keep && self.restarts == 0;
        match self.phase {
            Some(Phase::Completed) => true,
            Some(Phase::Healthy) => {
                !self.workload.must_complete
                    && (is_trusted || self.steady_since.elapsed() >= self.workload.monitor)
            }
            Some(Phase::Pending | Phase::Started | Phase::Stopped | Phase::Failed) | None => false,
        }
    }

    /// Records the current state, and returns what is wrong if the service has failed.
    fn update(
        &mut self,
        namespace: &Namespace<'_>,
        workloads: &[objects::Workload],
        pods: &[Pod],
    ) -> Option<&'static str> {
        if !self.is_applied {
            return None;
        }
        let found = workloads.iter().find(|object| {
            object.kind == self.workload.object.kind() && object.name() == self.name()
        });
        let Some(workload) = found else { return Some("was deleted during the deployment") };
        let state = ServiceState::new(workload, pods);
        let rolls_back = workload.metadata.annotation(podium_types::feature_annotations::ROLL_BACK)
            == Some("true");
        if workload.revision() != self.workload.revision {
            self.is_rolled_back = rolls_back;
            return Some(if rolls_back {
                "failed, and was rolled back"
            } else {
                "was changed by another client"
            });
        }
        self.needed_volumes = state.find_mismatch().map(|mismatch| mismatch.needed);
        if self.needed_volumes.is_some() {
            return None;
        }
        let phase = state.phase();
        if rolls_back && phase != Phase::Healthy {
            self.save_details(namespace, pods);
        }
        if self.phase != Some(phase) || self.restarts != state.restarts() {
            self.steady_since = Instant::now();
        }
        let is_changed = self.change.action != Action::Keep;
        if phase.meets(podium_compose::Condition::Healthy) && is_changed && !self.has_reported_start
        {
            let is_idle = phase == Phase::Healthy && state.pods.is_empty();
            progress::note(format!(
                "{} is {}",
                self.name(),
                if is_idle { "scaled to zero" } else { phase.name() }
            ));
            self.has_reported_start = true;
        }
        if self.initial_restarts == Some(self.restarts) && state.restarts() > self.restarts {
            let lines = [
                vec![format!("{} has exited, and is restarted", self.name())],
                self.describe_pods(namespace, pods),
            ];
            progress::note(lines.concat().join("\n"));
        }
        self.phase = Some(phase);
        self.restarts = state.restarts();
        self.blocked_since =
            state.is_blocked().then(|| self.blocked_since.unwrap_or_else(Instant::now));
        self.unschedulable_since =
            state.is_unschedulable().then(|| self.unschedulable_since.unwrap_or_else(Instant::now));
        self.record_starting_runs(&state);
        let new_restarts =
            self.restarts.saturating_sub(*self.initial_restarts.get_or_insert(self.restarts));
        let is_crashing = new_restarts >= RESTARTS_MAX * (state.pods.len().max(1) as u64);
        if rolls_back
            && self.change.action == Action::Update
            && self.steady_since.elapsed() < Duration::from_secs(10)
        {
            // The rollback is about to follow a failure.
            return None;
        }
        match phase {
            Phase::Failed => Some("has failed"),
            Phase::Stopped => Some("was stopped during the deployment"),
            _ if self.workload.is_server && !self.workload.must_complete && state.has_exited() => {
                Some("has exited, although it has ports or a health check")
            }
            _ if is_crashing => Some("keeps exiting"),
            _ if !rolls_back && self.is_unhealthy() => {
                Some("is unhealthy; it keeps running, so deploy again if it only needs more time")
            }
            _ if !rolls_back
                && self.blocked_since.is_some_and(|since| since.elapsed() >= BLOCKED_MAX) =>
            {
                Some("cannot start")
            }
            _ => None,
        }
    }

    fn record_starting_runs(&mut self, state: &ServiceState<'_>) {
        let runs = state.list_starting_runs();
        self.starting_since.retain(|run, _| runs.contains(run));
        for run in runs {
            self.starting_since.entry(run).or_insert_with(Instant::now);
        }
    }

    fn is_unhealthy(&self) -> bool {
        let Some(limit) = self.workload.unhealthy_after else { return false };
        let limit = limit.max(UNHEALTHY_AFTER_MIN);
        self.starting_since.values().any(|since| since.elapsed() >= limit)
    }

    fn save_details(&mut self, namespace: &Namespace<'_>, pods: &[Pod]) {
        let details = self.describe_pods(namespace, pods);
        if !details.is_empty() {
            self.saved_details = details;
        }
    }

    /// Returns the cluster's diagnosis, and the end of the log of a new pod.
    fn describe_pods(&self, namespace: &Namespace<'_>, pods: &[Pod]) -> Vec<String> {
        let mut lines =
            Vec::from_iter(namespace.diagnose(self.workload.object.kind(), self.name()));
        let is_new = |pod: &&Pod| pod.metadata.revision() == self.workload.revision;
        let Some(pod) = pods.iter().rfind(is_new) else { return lines };
        let path = format!("{}/log?tailLines={LOG_LINES}", namespace.path("Pod", pod.name()));
        // A container that has not started has no log.
        let log =
            namespace.api.get(&path).and_then(|response| api::text(&response)).unwrap_or_default();
        lines.extend(log.lines().map(|line| format!("  {} | {line}", pod.name())));
        if pod.container_status().last_state.exit_code() == Some(0)
            && pod.spec.restart_policy == "Always"
            && pod.metadata.annotation(podium_types::stack_annotations::FINISH_ON_SUCCESS).is_none()
        {
            lines.push(
                "  If the service is meant to run once, give it `restart: \"no\"`.".to_owned(),
            );
        }
        lines
    }
}

/// Describes a failure with the cluster's diagnosis and the end of the service's log.
fn explain(
    namespace: &Namespace<'_>,
    services: &[Service<'_>],
    service: &Service<'_>,
    failure: &str,
    pods: &[Pod],
) -> String {
    let mut lines = vec![format!("service {} {failure}", service.name())];
    if service.saved_details.is_empty() {
        lines.extend(service.describe_pods(namespace, pods));
    } else {
        lines.extend_from_slice(&service.saved_details);
    }
    let waiting: Vec<&str> =
        services.iter().filter(|other| !other.is_applied).map(Service::name).collect();
    if !waiting.is_empty() {
        lines.push(format!(
            "not deployed yet, because of `depends_on`: {}; deploy again to continue",
            waiting.join(", ")
        ));
    }
    output::sanitize(&lines.join("\n"))
}
