//! In-place pod resize (KEP-1287).
//!
//! ```text
//! desired ──(fits on the node)──> allocated ──(containers that must restart have exited)──> applied
//! spec        PodResizePending    allocatedResources        PodResizeInProgress             status resources
//! ```
//!
//! The state machine and its commands use the allocated resources, so a container that starts during a resize gets no
//! more than that. The allocation is stored only in the status: a restarted node process resumes from the reported
//! values and requests the resize again.

use std::sync::Arc;
use std::time::Duration;

use podium_types::Now;
use podium_types::k8s::api::core::v1::{self as core, Pod, ResourceRequirements};
use podium_types::kinds::core::pod::{INFEASIBLE, RESIZE_PENDING};

use super::admission::out_of;
use super::conditions::ConditionState;
use super::container::{Container, State, StopCause};
use super::resources::{Resources, pod_requests};
use super::{Intent, NodeAllocatable, PodCommand, PodLifecycle, Rejection, Stage, events};

/// The type of the pod condition that is set while allocated resources have not been applied yet.
pub(super) const IN_PROGRESS: &str = "PodResizeInProgress";

/// Retry interval for a failed resize. The usual cause is a limit below current memory usage, which can drop at any
/// time. A retry reads only a few files.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The progress of a pod's resize.
#[derive(Debug, Clone, Default)]
pub(super) struct Resize {
    /// The Pod with the requested resources, until the node has allocated them.
    requested_resize: Option<Arc<Pod>>,
    /// The reason why the resize is pending.
    rejection: Option<Rejection>,
    step: Step,
    /// The error of the last attempt.
    failure: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Settled,
    Due,
    Running,
    Failed {
        again_at: Duration,
    },
}

/// Admits or rejects a resize. The node's usage includes the pod's current requests. Requests that do not grow always
/// fit.
pub(super) fn admit_resize(
    pod: &Pod,
    requested_resize: &Pod,
    node: &NodeAllocatable,
) -> Result<(), Rejection> {
    let current = pod_requests(pod);
    let requests = pod_requests(requested_resize);
    let mut decision = Ok(());
    for (name, requested) in
        requests.iter().filter(|(name, requested)| *requested > current.get(name))
    {
        let allocatable = node.allocatable.get(name);
        let used_by_others = node.used.requests.get(name).saturating_sub(current.get(name));
        let reject = |reason: &str| Rejection {
            reason: reason.to_owned(),
            ..out_of(name, requested, used_by_others, allocatable)
        };
        if requested > allocatable {
            return Err(reject(INFEASIBLE));
        }
        if requested > allocatable.saturating_sub(used_by_others) {
            decision = Err(reject("Deferred"));
        }
    }
    decision
}

impl PodLifecycle {
    /// The Pod with its requested resources, if a resize is pending. The caller must respond with
    /// [`PodEvent::ResizeAdmission`](super::PodEvent::ResizeAdmission) immediately, and again when capacity may have
    /// been freed.
    #[must_use]
    pub fn requested_resize(&self) -> Option<&Arc<Pod>> {
        let may_change = self.intent == Intent::Run && self.resize.step != Step::Running;
        if may_change { self.resize.requested_resize.as_ref() } else { None }
    }

    /// Whether a resize awaits admission. A status sent now would wrongly imply that this generation is applied.
    pub(super) fn awaits_resize_admission(&self) -> bool {
        self.requested_resize().is_some() && self.resize.rejection.is_none()
    }

    /// Takes over a new version of the Pod, but keeps the currently allocated resources. Changed resources become a
    /// pending resize.
    pub(super) fn set_pod(&mut self, pod: Arc<Pod>) {
        let pending = self.resize.requested_resize.as_ref();
        let is_same_request = pending
            .is_some_and(|pending| container_resources(pending).eq(container_resources(&pod)));
        if !is_same_request {
            self.resize.rejection = None;
        }
        if container_resources(&pod).eq(container_resources(&self.pod)) {
            self.resize.requested_resize = None;
            self.pod = pod;
            return;
        }
        let mut granted = Pod::clone(&pod);
        for (container, resources) in
            containers_mut(&mut granted).zip(container_resources(&self.pod))
        {
            container.resources = resources.cloned();
        }
        self.pod = Arc::new(granted);
        self.resize.requested_resize = Some(pod);
    }

    /// Restores the allocated resources from the status that an earlier node process reported.
    pub(super) fn restore_resources(&mut self) {
        let object = Arc::clone(&self.pod);
        let Some(status) = &object.status else { return };
        let statuses = status.init_container_statuses.iter().chain(&status.container_statuses);
        let specs = containers_mut(Arc::make_mut(&mut self.pod));
        for ((spec, container), status) in specs.zip(&mut self.containers).zip(statuses.flatten()) {
            if status.resources.is_some() {
                spec.resources.clone_from(&status.resources);
                container.applied_resources.clone_from(&status.resources);
            }
        }
        // The cgroups may have values that were never reported and have since been reverted in the spec.
        let was_under_way =
            status.conditions.iter().flatten().any(|condition| condition.type_ == IN_PROGRESS);
        let generations = status.observed_generation.zip(object.metadata.generation);
        if was_under_way || generations.is_some_and(|(observed, newest)| observed < newest) {
            self.resize.step = Step::Due;
        }
        self.set_pod(object);
    }

    /// Starts a resize that the node has admitted, or records why it stays pending.
    pub(super) fn on_resize_admission(
        &mut self,
        decision: Result<(), Rejection>,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(requested_resize) = self.requested_resize().cloned() else { return };
        match decision {
            Ok(()) => {
                self.pod = requested_resize;
                self.resize = Resize { step: Step::Due, ..Resize::default() };
                out.push(events::normal("ResizeStarted", "Pod resize started".to_owned()));
            }
            Err(rejection) if self.resize.rejection.is_none() => {
                let reason = format!("Resize{}", rejection.reason);
                out.push(events::warning_named(reason, rejection.message.clone()));
                self.resize.rejection = Some(rejection);
            }
            // Keep the first rejection, to avoid a status write whenever another pod starts or stops.
            Err(_) => {}
        }
    }

    /// Advances a resize that is due: stops the containers that need a restart for it, and then applies the allocated
    /// resources. Returns whether containers may start, which they must not while one is stopping for the resize.
    pub(super) fn drive_resize(&mut self, now: Now, out: &mut Vec<PodCommand>) -> bool {
        if self.resize_wake().is_some_and(|at| at <= now.monotonic) {
            self.resize.step = Step::Due;
        }
        if self.resize.step != Step::Due || self.intent != Intent::Run {
            return true;
        }
        let mut needs_restart = false;
        let mut is_stopping = false;
        for index in 0..self.containers.len() {
            if self.must_restart(index) {
                self.begin_stop(index, StopCause::Resize, None, now, out);
                let state = self.containers.get(index).map(|container| &container.state);
                is_stopping |= matches!(state, Some(State::Stopping { .. }));
                needs_restart = true;
            }
        }
        if !needs_restart {
            self.resize.step = Step::Running;
            out.push(PodCommand::Resize(
                self.containers.iter().filter_map(Container::instance).collect(),
            ));
        }
        !is_stopping
    }

    /// Whether a live container has a changed resource whose resize policy is `RestartContainer`.
    fn must_restart(&self, index: usize) -> bool {
        let container = self.containers.get(index).filter(|container| container.is_alive());
        let (Some(container), Some(spec)) = (container, self.container_spec(index)) else {
            return false;
        };
        spec.resize_policy.iter().flatten().any(|policy| {
            let amounts_in = |resources| amounts(resources, &policy.resource_name);
            policy.restart_policy == "RestartContainer"
                && amounts_in(container.applied_resources.as_ref())
                    != amounts_in(spec.resources.as_ref())
        })
    }

    /// Completes a resize, or schedules a retry. A repeated failure gets no new Event.
    pub(super) fn on_resized(
        &mut self,
        result: Result<(), String>,
        now: Now,
        out: &mut Vec<PodCommand>,
    ) {
        if self.resize.step != Step::Running {
            return;
        }
        let failure = result.err();
        if let Some(message) = &failure {
            if failure != self.resize.failure {
                out.push(events::warning("ResizeError", message.clone()));
            }
            self.resize.step =
                Step::Failed { again_at: now.monotonic.saturating_add(RETRY_INTERVAL) };
        } else {
            for (container, resources) in
                self.containers.iter_mut().zip(container_resources(&self.pod))
            {
                container.applied_resources = resources.cloned();
            }
            self.resize.step = Step::Settled;
            self.refresh_volumes(out);
            out.push(events::normal("ResizeCompleted", "Pod resize completed".to_owned()));
        }
        self.resize.failure = failure;
    }

    pub(super) fn resize_wake(&self) -> Option<Duration> {
        let Step::Failed { again_at } = self.resize.step else { return None };
        matches!(self.stage, Stage::Active).then_some(again_at)
    }

    /// Returns the pod conditions that exist only during a resize.
    pub(super) fn find_resize(&self) -> Vec<(&'static str, ConditionState)> {
        let mut conditions = Vec::new();
        if self.intent >= Intent::Finish {
            return conditions;
        }
        if let Some(Rejection { reason, message }) = &self.resize.rejection {
            conditions.push((RESIZE_PENDING, ConditionState::because(reason, message)));
        }
        if self.resize.step != Step::Settled {
            let state = match &self.resize.failure {
                Some(message) => ConditionState::because("Error", message),
                None => ConditionState::yes(),
            };
            conditions.push((IN_PROGRESS, state));
        }
        conditions
    }
}

/// Each container's resources, in the state machine's order.
fn container_resources(pod: &Pod) -> impl Iterator<Item = Option<&ResourceRequirements>> {
    let containers = pod
        .spec
        .iter()
        .flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    containers.map(|container| container.resources.as_ref())
}

fn containers_mut(pod: &mut Pod) -> impl Iterator<Item = &mut core::Container> {
    pod.spec
        .iter_mut()
        .flat_map(|spec| spec.init_containers.iter_mut().flatten().chain(&mut spec.containers))
}

/// The parsed request and limit of one resource.
fn amounts(resources: Option<&ResourceRequirements>, name: &str) -> [i64; 2] {
    let lists = resources
        .map_or([None, None], |resources| [resources.requests.as_ref(), resources.limits.as_ref()]);
    lists.map(|list| list.map_or(0, |list| Resources::from(list).get(name)))
}
