//! The part of a scheduling cycle that handles pods that need a scheduler extender (an external HTTP service). See
//! [`crate::scheduler::extenders`].
//!
//! Pods whose extender calls are in progress are handled first, then new pods in queue order, then retries. A pod for
//! which an extender always hangs therefore cannot starve the others.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use podium_types::Severity;

use super::{Queue, SchedulingCycle, build_event, scheduled};
use crate::cache::Cache;
use crate::plan::Report;
use crate::pod::{Pod, Unschedulable};
use crate::scheduler::extenders::{
    ExtenderChain, ExtenderPod, ExtenderRequest, ExtenderScores, ExtenderVerb, ExtenderWork, Stage,
};
use crate::scheduler::pod_group::PodGroup;
use crate::scheduler::profile::Profile;
use crate::scheduler::{score, unschedulable};

/// The initial retry backoff, which doubles each time. It is capped because no event signals that an extender's answer
/// has changed.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// The extender bookkeeping of one scheduling cycle.
#[derive(Default)]
pub(super) struct ExtenderState<'a> {
    busy: BTreeSet<ExtenderChain>,
    /// The UIDs of pods with extender state.
    pods: BTreeSet<&'a str>,
    /// Pods whose backoff has expired, with the expiry time.
    due_retries: Vec<(Duration, &'a Arc<Pod>, &'a ExtenderPod)>,
}

/// How the scheduling of a queue continues after its next pod was offered to the extenders.
pub(super) enum Submission {
    NextPod,
    /// The queue has no other pod, or its extenders are busy.
    QueueWaits,
    /// The pod fits on no node, so it needs preemption or is unschedulable.
    NoFeasibleNode,
}

/// The component that binds a pod to the chosen node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Binder {
    /// The first extender that has a `bindVerb`, or else the scheduler.
    ExtenderIfAny,
    Scheduler,
}

impl<'a> SchedulingCycle<'a> {
    /// Advances each pod that waits for scheduler extenders as far as their responses allow.
    pub(super) fn advance_extender_pods(&mut self) {
        let cache = self.candidates.cache;
        for (uid, progress) in &cache.extender_pods.0 {
            let pod = cache.get::<Pod>(&progress.pod).filter(|pod| pod.metadata.uid == *uid);
            match pod.filter(|pod| is_waiting_for(cache, pod, &progress.extender_chain)) {
                Some(pod) => {
                    self.extender_state.pods.insert(uid);
                    self.advance(pod, progress);
                }
                // Keep at most one call in flight per extender set, even if its pod is gone.
                None if matches!(progress.stage, Stage::AwaitingScores | Stage::Binding) => {
                    self.extender_state.busy.insert(progress.extender_chain.clone());
                }
                None => {
                    if matches!(progress.stage, Stage::Bound { .. })
                        && let Some(pod) = pod
                        && pod.bound()
                        && let Some(object) = cache.object(&pod.key)
                    {
                        self.plan
                            .reports
                            .push(Report { event: scheduled(object, &pod.node), after_step: None });
                    }
                    self.extender_work().updates.push((Arc::clone(uid), None));
                }
            }
        }
    }

    /// Takes the step that follows a pending pod's current stage with its extenders.
    fn advance(&mut self, pod: &'a Arc<Pod>, progress: &'a ExtenderPod) {
        let now = self.now.monotonic;
        match &progress.stage {
            Stage::AwaitingScores | Stage::Binding => self.reserve_while_waiting(pod, progress),
            Stage::Advised(advice) if advice.nodes.is_empty() => {
                let mut reasons = self.group_of(pod).reasons(&self.candidates);
                for (reason, count) in &advice.reasons {
                    *reasons.entry(reason.clone().into()).or_default() += count;
                }
                let message = unschedulable::message(self.candidates.nodes.len(), &reasons);
                self.fail_attempt(pod, progress, "Unschedulable", message);
            }
            Stage::Advised(advice) => {
                self.place_or_delegate(pod, progress, advice, Binder::ExtenderIfAny);
            }
            Stage::BindFallback => {
                let nodes = [(Arc::clone(&progress.node), 0)].into();
                self.place_or_delegate(
                    pod,
                    progress,
                    &ExtenderScores { nodes, ..ExtenderScores::default() },
                    Binder::Scheduler,
                );
            }
            // This cycle sees the previous one's writes, so the pod was not bound.
            Stage::Placed => self.back_off(pod, progress),
            Stage::Bound { until } if now < *until => {
                self.reserve_while_waiting(pod, progress);
                self.plan.wake(until.saturating_sub(now));
            }
            Stage::Bound { .. } => {
                let message =
                    "an extender reported that it has bound the pod, but the pod is still unbound"
                        .to_owned();
                self.fail_attempt(pod, progress, "SchedulerError", message);
            }
            Stage::Failed(message) => {
                self.fail_attempt(pod, progress, "SchedulerError", message.clone());
            }
            Stage::BackingOff { until } if now < *until => {
                self.plan.wake(until.saturating_sub(now));
            }
            Stage::BackingOff { until } => {
                self.extender_state.due_retries.push((*until, pod, progress));
            }
        }
    }

    /// Submits the queue's next pod to its extenders, or leaves it waiting. Pods that have been submitted are skipped.
    pub(super) fn submit_to_extenders(
        &mut self,
        queue: &mut Queue<'a>,
        extender_chain: &ExtenderChain,
    ) -> Submission {
        while queue
            .pods
            .next_if(|(_, pod)| self.extender_state.pods.contains(&*pod.metadata.uid))
            .is_some()
        {}
        let Some(&(_, pod)) = queue.pods.peek() else { return Submission::QueueWaits };
        if self.extender_state.busy.contains(extender_chain) {
            // Keep capacity freed by preemption from going back to the preempted workloads.
            let nominated =
                pod.scheduling_failure.as_ref().and_then(|refusal| refusal.nominated.as_deref());
            let Some(node) = nominated.and_then(|name| self.candidates.find(name)) else {
                return Submission::QueueWaits;
            };
            self.reserve(pod, node);
        } else if !self.start_request(pod, extender_chain, 0) {
            return Submission::NoFeasibleNode;
        }
        queue.pods.next();
        Submission::NextPod
    }

    /// Retries the longest-waiting pods whose extenders are idle.
    pub(super) fn retry_extender_pods(&mut self) {
        let mut due_retries = std::mem::take(&mut self.extender_state.due_retries);
        due_retries.sort_by_key(|(until, ..)| *until);
        for (_, pod, progress) in due_retries {
            if self.candidates.examined() >= super::MAX_EXAMINED {
                return self.plan.wake(INITIAL_BACKOFF);
            }
            if !self.extender_state.busy.contains(&progress.extender_chain)
                && !self.start_request(pod, &progress.extender_chain, progress.failures)
            {
                self.reset_progress(pod);
            }
        }
    }

    /// Asks a pod's extenders to filter and score its feasible nodes. Returns `false`, and sends nothing, if it has
    /// none. `failures` counts its earlier attempts.
    fn start_request(
        &mut self,
        pod: &'a Arc<Pod>,
        extender_chain: &ExtenderChain,
        failures: u32,
    ) -> bool {
        let group = self.group_of(pod);
        let candidates = &self.candidates;
        let Some(best) = group.scan(candidates) else { return false };
        let name = |node: usize| Arc::clone(&candidates.nodes[node].node_info.name);
        let fitting =
            (0..candidates.nodes.len()).filter(|node| group.score(candidates, *node).is_some());
        let extenders =
            group.profile.extenders(&pod.spec).map(|(_, extender)| extender.clone()).collect();
        let task = ExtenderVerb::Advise { extenders, nodes: fitting.map(name).collect() };
        let progress = ExtenderPod {
            pod: Arc::clone(&pod.key),
            extender_chain: extender_chain.clone(),
            node: name(best),
            failures,
            stage: Stage::AwaitingScores,
        };
        self.send_request(pod, progress, task);
        true
    }

    /// Places a pod on the best node that the extenders allow and that is still feasible, or delegates the binding to
    /// an extender.
    fn place_or_delegate(
        &mut self,
        pod: &'a Arc<Pod>,
        progress: &ExtenderPod,
        advice: &ExtenderScores,
        bind_with: Binder,
    ) {
        let group = self.group_of(pod);
        let candidates = &self.candidates;
        let scores = advice.nodes.iter().filter_map(|(name, points)| {
            let node = candidates.find(name)?;
            Some((
                group.score(candidates, node)?.saturating_add(score::of_points(*points)),
                Reverse(node),
                name,
            ))
        });
        let Some((_, Reverse(node), name)) = scores.max() else { return self.reset_progress(pod) };
        let may_delegate = bind_with == Binder::ExtenderIfAny
            && group.volumes.are_ready()
            && group.devices.are_reserved_for(pod);
        let mut binders = group.profile.extenders(&pod.spec).map(|(_, extender)| extender);
        if let Some(binder) =
            binders.find(|extender| may_delegate && !extender.bind_verb.is_empty())
        {
            let task =
                ExtenderVerb::Bind { extender: Box::new(binder.clone()), node: Arc::clone(name) };
            let progress =
                ExtenderPod { node: Arc::clone(name), stage: Stage::Binding, ..progress.clone() };
            return self.send_request(pod, progress, task);
        }
        self.place(pod, node);
        self.extender_state.busy.insert(progress.extender_chain.clone());
        self.save_progress(pod, ExtenderPod { stage: Stage::Placed, ..progress.clone() });
    }

    fn group_of(&mut self, pod: &'a Pod) -> PodGroup<'a> {
        PodGroup::new(&self.candidates, &pod.pod_class, &pod.spec)
    }

    /// Queues an extender request.
    fn send_request(&mut self, pod: &'a Pod, progress: ExtenderPod, task: ExtenderVerb) {
        let uid = Arc::clone(&pod.metadata.uid);
        let extender_chain = progress.extender_chain.clone();
        self.extender_work().requests.push(ExtenderRequest {
            pod: (*pod.key).clone(),
            uid,
            extender_chain,
            task,
        });
        self.reserve_while_waiting(pod, &progress);
        self.save_progress(pod, progress);
    }

    /// Marks the pod's extenders as busy and reserves node capacity for the pod.
    fn reserve_while_waiting(&mut self, pod: &'a Pod, progress: &ExtenderPod) {
        self.extender_state.busy.insert(progress.extender_chain.clone());
        if let Some(node) = self.candidates.find(&progress.node) {
            self.reserve(pod, node);
        }
    }

    fn fail_attempt(&mut self, pod: &Pod, progress: &ExtenderPod, reason: &str, message: String) {
        let refusal = Unschedulable { reason: reason.to_owned(), message, nominated: None };
        let step = unschedulable::set_unschedulable(pod, &refusal, self.now);
        if let Some((step, object)) = step.zip(self.candidates.cache.object(&pod.key)) {
            let event = build_event(object, Severity::Warning, "FailedScheduling", refusal.message);
            self.plan.push_with_event(step, event);
        }
        self.back_off(pod, progress);
    }

    /// Counts a failed attempt, and delays the next one by an exponential backoff.
    fn back_off(&mut self, pod: &Pod, progress: &ExtenderPod) {
        let backoff = INITIAL_BACKOFF
            .saturating_mul(2_u32.saturating_pow(progress.failures))
            .min(MAX_BACKOFF);
        let stage = Stage::BackingOff { until: self.now.monotonic.saturating_add(backoff) };
        self.save_progress(
            pod,
            ExtenderPod {
                failures: progress.failures.saturating_add(1),
                stage,
                ..progress.clone()
            },
        );
        self.plan.wake(backoff);
    }

    fn extender_work(&mut self) -> &mut ExtenderWork {
        self.plan.extender_requests.get_or_insert_default()
    }

    fn save_progress(&mut self, pod: &Pod, progress: ExtenderPod) {
        self.extender_work().updates.push((Arc::clone(&pod.metadata.uid), Some(progress)));
    }

    /// Drops the pod's extender state, so that the next cycle starts over.
    fn reset_progress(&mut self, pod: &Pod) {
        self.extender_work().updates.push((Arc::clone(&pod.metadata.uid), None));
        self.plan.wake(Duration::ZERO);
    }
}

/// Whether a pod is still pending, and its profile still has these extenders for it.
fn is_waiting_for(cache: &Cache, pod: &Pod, chain: &ExtenderChain) -> bool {
    pod.active()
        && !pod.bound()
        && Profile::for_pod(cache, &pod.spec)
            .and_then(|profile| profile.extender_chain(&pod.spec))
            .as_ref()
            == Some(chain)
}
