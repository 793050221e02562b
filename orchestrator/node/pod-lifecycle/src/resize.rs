//! Another size for a pod that runs (KEP-1287).
//!
//! ```text
//! wished ──(the node has room)──> granted ──(containers that must restart have ended)──> in the kernel
//! the spec   PodResizePending     allocatedResources         PodResizeInProgress         resources of the status
//! ```
//!
//! The pod that the machine and its effects go by has the size that was granted, so a container that starts meanwhile takes no more
//! than that. The status is the only record of it: a restarted node program goes on from what it has reported, and asks again.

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

/// The condition of a pod whose granted size is not in the kernel yet.
pub(super) const IN_PROGRESS: &str = "PodResizeInProgress";

/// What fails is mostly a limit below the memory in use, which a program may give back at any time. A look reads a few files.
const TRY_AGAIN: Duration = Duration::from_secs(5);

/// How far a pod is from the size of its spec.
#[derive(Debug, Clone, Default)]
pub(super) struct Resize {
    /// The pod as the API has it, while that is not granted.
    wish: Option<Arc<Pod>>,
    /// Why it is not.
    refusal: Option<Rejection>,
    step: Step,
    /// Why the last try has failed.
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

/// Whether a pod may have the size of `wish`; `room` counts it as it is. What does not grow always fits.
pub(super) fn judge(pod: &Pod, wish: &Pod, room: &NodeAllocatable) -> Result<(), Rejection> {
    let (has, wanted) = (pod_requests(pod), pod_requests(wish));
    let mut verdict = Ok(());
    for (name, wanted) in wanted.iter().filter(|(name, wanted)| *wanted > has.get(name)) {
        let all = room.allocatable.get(name);
        let others = room.used.requests.get(name).saturating_sub(has.get(name));
        let refusal = |reason: &str| Rejection {
            reason: reason.to_owned(),
            ..out_of(name, wanted, others, all)
        };
        if wanted > all {
            return Err(refusal(INFEASIBLE));
        }
        if wanted > all.saturating_sub(others) {
            verdict = Err(refusal("Deferred"));
        }
    }
    verdict
}

impl PodLifecycle {
    /// The pod in the size that it asks its node for. [`PodEvent::SizeJudged`](super::PodEvent::SizeJudged) has to answer at once,
    /// and again when there may be more room.
    #[must_use]
    pub fn wish(&self) -> Option<&Arc<Pod>> {
        let may_change = self.intent == Intent::Run && self.resize.step != Step::Running;
        self.resize.wish.as_ref().filter(|_| may_change)
    }

    /// A status would say now that the pod has what its generation asks for.
    pub(super) fn awaits_judgement(&self) -> bool {
        self.wish().is_some() && self.resize.refusal.is_none()
    }

    /// Takes all of the API's object but its size.
    pub(super) fn take_object(&mut self, pod: Arc<Pod>) {
        if !self.resize.wish.as_ref().is_some_and(|wish| sizes(wish).eq(sizes(&pod))) {
            self.resize.refusal = None;
        }
        if sizes(&pod).eq(sizes(&self.pod)) {
            self.resize.wish = None;
            self.pod = pod;
            return;
        }
        let mut granted = Pod::clone(&pod);
        for (container, size) in containers_mut(&mut granted).zip(sizes(&self.pod)) {
            container.resources = size.cloned();
        }
        self.pod = Arc::new(granted);
        self.resize.wish = Some(pod);
    }

    /// Goes on from the size that an earlier run of the node program has reported.
    pub(super) fn take_over_size(&mut self) {
        let object = Arc::clone(&self.pod);
        let Some(status) = &object.status else { return };
        let statuses = status.init_container_statuses.iter().chain(&status.container_statuses);
        let specs = containers_mut(Arc::make_mut(&mut self.pod));
        for ((spec, known), status) in specs.zip(&mut self.containers).zip(statuses.flatten()) {
            if status.resources.is_some() {
                spec.resources.clone_from(&status.resources);
                known.size.clone_from(&status.resources);
            }
        }
        // The kernel may have a size that was never reported, and has been taken back since.
        let was_under_way = status.conditions.iter().flatten().any(|it| it.type_ == IN_PROGRESS);
        let unseen = status.observed_generation.zip(object.metadata.generation);
        if was_under_way || unseen.is_some_and(|(seen, newest)| seen < newest) {
            self.resize.step = Step::Due;
        }
        self.take_object(object);
    }

    pub(super) fn on_size_judged(
        &mut self,
        word: Result<(), Rejection>,
        out: &mut Vec<PodCommand>,
    ) {
        let Some(wish) = self.wish().cloned() else { return };
        match word {
            Ok(()) => {
                self.pod = wish;
                self.resize = Resize { step: Step::Due, ..Resize::default() };
                out.push(events::normal("ResizeStarted", "Pod resize started".to_owned()));
            }
            Err(refusal) if self.resize.refusal.is_none() => {
                let reason = format!("Resize{}", refusal.reason);
                out.push(events::warning_named(reason, refusal.message.clone()));
                self.resize.refusal = Some(refusal);
            }
            // The first refusal stands: a status is not written for each pod that comes and goes.
            Err(_) => {}
        }
    }

    /// Brings the granted size into the kernel. False while no container may start, since the sandbox has the old size yet.
    pub(super) fn drive_resize(&mut self, now: Now, out: &mut Vec<PodCommand>) -> bool {
        if self.resize_wake().is_some_and(|at| at <= now.monotonic) {
            self.resize.step = Step::Due;
        }
        if self.resize.step != Step::Due || self.intent != Intent::Run {
            return true;
        }
        let (mut waits, mut stops) = (false, false);
        for index in 0..self.containers.len() {
            if self.must_restart(index) {
                self.begin_stop(index, StopCause::Resize, None, now, out);
                let state = self.containers.get(index).map(|known| &known.state);
                stops |= matches!(state, Some(State::Stopping { .. }));
                waits = true;
            }
        }
        if !waits {
            self.resize.step = Step::Running;
            out.push(PodCommand::Resize(
                self.containers.iter().filter_map(Container::instance).collect(),
            ));
        }
        !stops
    }

    /// It lives with another amount of something that it says it cannot follow.
    fn must_restart(&self, index: usize) -> bool {
        let known = self.containers.get(index).filter(|known| known.is_alive());
        let (Some(known), Some(spec)) = (known, self.container_spec(index)) else { return false };
        spec.resize_policy.iter().flatten().any(|policy| {
            let of = |size| amounts(size, &policy.resource_name);
            policy.restart_policy == "RestartContainer"
                && of(known.size.as_ref()) != of(spec.resources.as_ref())
        })
    }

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
            self.resize.step = Step::Failed { again_at: now.monotonic.saturating_add(TRY_AGAIN) };
        } else {
            for (known, size) in self.containers.iter_mut().zip(sizes(&self.pod)) {
                known.size = size.cloned();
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

    /// The conditions that a pod has only while it is resized.
    pub(super) fn find_resize(&self) -> Vec<(&'static str, ConditionState)> {
        let Resize { refusal, step, failure, .. } = &self.resize;
        let pending = refusal
            .as_ref()
            .map(|it| (RESIZE_PENDING, ConditionState::because(&it.reason, &it.message)));
        let under_way = (*step != Step::Settled).then(|| {
            (
                IN_PROGRESS,
                failure
                    .as_ref()
                    .map_or_else(ConditionState::yes, |it| ConditionState::because("Error", it)),
            )
        });
        pending.into_iter().chain(under_way).filter(|_| self.intent < Intent::Finish).collect()
    }
}

/// In the order of the machine's containers.
fn sizes(pod: &Pod) -> impl Iterator<Item = Option<&ResourceRequirements>> {
    let all =
        pod.spec.iter().flat_map(|it| it.init_containers.iter().flatten().chain(&it.containers));
    all.map(|container| container.resources.as_ref())
}

fn containers_mut(pod: &mut Pod) -> impl Iterator<Item = &mut core::Container> {
    pod.spec
        .iter_mut()
        .flat_map(|it| it.init_containers.iter_mut().flatten().chain(&mut it.containers))
}

/// Request and limit of one resource, however they are spelt.
fn amounts(size: Option<&ResourceRequirements>, name: &str) -> [i64; 2] {
    let lists = size.map_or([None, None], |it| [it.requests.as_ref(), it.limits.as_ref()]);
    lists.map(|list| list.map_or(0, |list| Resources::from(list).get(name)))
}
