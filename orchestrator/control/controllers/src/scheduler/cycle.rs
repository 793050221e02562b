//! Scheduling cycle: processes all queues of pending pods, by priority and then age.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::iter::Peekable;
use std::sync::Arc;

use jiff::Timestamp;
use podium_types::panic_containment::blame;
use podium_types::problem::Unscheduled;
use podium_types::step::Binding;
use podium_types::{EventRecord, Now, ObjectKey, Severity, Step};

use super::NAME;
use super::candidates::Candidates;
use super::devices::Claims;
use super::extenders::ExtenderChain;
use super::fair_share::FairShares;
use super::pod_group::PodGroup;
use super::preemption::{Preemption, PreemptionCandidate};
use super::profile::Profile;
use super::unschedulable;
use super::volume_binding::Volumes;
use crate::cache::{Cache, PodQueue, QueuedPod};
use crate::object::Object;
use crate::plan::{Plan, Report, StepRef};
use crate::planted_bugs::{self, Bug};
use crate::pod::{Pod, PodClass, Spec, Unschedulable};

mod extender_pods;

use extender_pods::{ExtenderState, Submission};

/// Maximum placements, and maximum failure reports, per cycle, so that the first pods are bound promptly. These writes
/// trigger another cycle for the rest.
const BATCH: usize = 1000;

/// The most nodes and pods that a cycle examines once it has made progress: a few milliseconds of work. Work on pods
/// that stay unschedulable is not counted, or they could limit each cycle to one placement. If the uncounted work is
/// larger, it becomes the limit.
const MAX_EXAMINED: usize = 100_000;

/// The queue sort key: highest priority, then the tenant with the smallest share, then the oldest pod.
type QueueOrder<'a> = (Reverse<i32>, Option<i128>, &'a (Timestamp, Arc<ObjectKey>));

/// Runs one scheduling cycle. It takes the next pod from the queue that sorts first, until all queues are done or the
/// cycle has reached its batch or work limit.
pub(super) fn plan(cache: &Cache, now: Now) -> Plan {
    let mut cycle = SchedulingCycle {
        candidates: Candidates::new(cache),
        now,
        groups: BTreeMap::new(),
        unschedulable_specs: BTreeMap::new(),
        preemption: Preemption::default(),
        extender_state: ExtenderState::default(),
        placed: Vec::new(),
        failure_reports: 0,
        plan: Plan::nothing(),
    };
    cycle.advance_extender_pods();
    let mut queues: Vec<Queue<'_>> =
        cache.pending_queues().filter_map(|group| Queue::new(cache, group)).collect();
    let mut next_queues: BinaryHeap<Reverse<(QueueOrder<'_>, usize)>> = queues
        .iter_mut()
        .enumerate()
        .filter_map(|(index, queue)| Some(Reverse((queue.order(&cycle.candidates.shares)?, index))))
        .collect();
    // The nodes and pods that were examined for queues that made no progress.
    let mut examined_in_vain = 0;
    while let Some(Reverse((order, index))) = next_queues.pop() {
        let decisions = cycle.count_decisions();
        let examined = cycle.candidates.examined();
        let is_over_budget = examined - examined_in_vain >= MAX_EXAMINED.max(examined_in_vain);
        let is_batch_full = decisions - cycle.failure_reports >= BATCH;
        if is_batch_full
            || (decisions > 0 && (is_over_budget || cycle.preemption.has_reached_limit()))
        {
            break;
        }
        let queue = &mut queues[index];
        let (_, _, (_, next_pod)) = order;
        let _blame = blame(next_pod);
        // The tenant's share may have grown through another of its queues.
        let must_requeue = queue.order(&cycle.candidates.shares) > Some(order);
        let may_continue = must_requeue || cycle.schedule_next(index, queue);
        if may_continue && let Some(order) = queue.order(&cycle.candidates.shares) {
            next_queues.push(Reverse((order, index)));
        } else {
            cycle.groups.remove(&index);
            if cycle.count_decisions() == decisions {
                examined_in_vain += cycle.candidates.examined() - examined;
            }
        }
    }
    cycle.retry_extender_pods();
    if planted_bugs::active(Bug::DoubleBind) {
        cycle.bind_again();
    }
    cycle.finish()
}

/// The remaining pods of one group of equivalent pending pods.
struct Queue<'a> {
    pod_class: &'a Arc<PodClass>,
    spec: &'a Arc<Spec>,
    pending: &'a PodQueue,
    /// The scheduler extenders that the pods need, if any.
    extender_chain: Option<ExtenderChain>,
    pods_left: usize,
    pods: Peekable<QueuedPod<'a>>,
}

impl<'a> Queue<'a> {
    /// Creates the queue of a pod group. Returns `None` if the pods belong to another scheduler.
    fn new(
        cache: &Cache,
        (pod_class, spec, pending): (&'a Arc<PodClass>, &'a Arc<Spec>, &'a PodQueue),
    ) -> Option<Self> {
        let _blame = pending.pods().next().map(|(_, pod)| blame(&pod.key));
        let extender_chain = Profile::for_pod(cache, spec)?.extender_chain(spec);
        Some(Self {
            pod_class,
            spec,
            pending,
            extender_chain,
            pods_left: pending.len(),
            pods: pending.pods().peekable(),
        })
    }

    fn order(&mut self, shares: &FairShares<'_>) -> Option<QueueOrder<'a>> {
        let (age, _) = *self.pods.peek()?;
        Some((Reverse(self.spec.priority), shares.dominant_share(&self.pod_class.namespace), age))
    }
}

struct SchedulingCycle<'a> {
    candidates: Candidates<'a>,
    now: Now,
    /// The scheduling state of each group that still has pending pods, by queue index.
    groups: BTreeMap<usize, PodGroup<'a>>,
    /// Specs known to be unschedulable in any namespace.
    unschedulable_specs: BTreeMap<&'a Arc<Spec>, Unschedulable>,
    preemption: Preemption<'a>,
    extender_state: ExtenderState<'a>,
    /// Each placed pod with its node index.
    placed: Vec<(&'a Arc<Pod>, usize)>,
    /// The number of steps that only report a failure. They do not count against the placement limit.
    failure_reports: usize,
    plan: Plan,
}

impl<'a> SchedulingCycle<'a> {
    /// The number of placements and steps so far.
    fn count_decisions(&self) -> usize {
        self.placed.len() + self.plan.steps.len() + self.candidates.devices.count()
    }

    /// Places the next pod of the queue with this index, or preempts for it, and returns `true`. Returns `false` if the
    /// queue is done for this cycle: its remaining pods are marked unschedulable, or must wait.
    fn schedule_next(&mut self, index: usize, queue: &mut Queue<'a>) -> bool {
        if queue.spec.gated {
            let message = "Scheduling is blocked due to non-empty scheduling gates".to_owned();
            self.mark_unschedulable(
                queue,
                &Unschedulable { reason: "SchedulingGated".to_owned(), message, nominated: None },
            );
            return false;
        }
        if let Some(chain) = queue.extender_chain.clone() {
            match self.submit_to_extenders(queue, &chain) {
                Submission::NextPod => return true,
                Submission::QueueWaits => return false,
                Submission::NoFeasibleNode => {}
            }
        }
        let is_tenant = self.candidates.shares.dominant_share(&queue.pod_class.namespace).is_some();
        if !is_tenant && let Some(refusal) = self.unschedulable_specs.get(queue.spec).cloned() {
            self.mark_unschedulable(queue, &refusal);
            return false;
        }
        let candidates = &self.candidates;
        let group = self
            .groups
            .entry(index)
            .or_insert_with(|| PodGroup::new(candidates, queue.pod_class, queue.spec));
        if queue.extender_chain.is_none()
            && let Some(node) = group.choose(candidates, queue.pods_left)
        {
            queue.pods_left -= 1;
            if let Some((_, pod)) = queue.pods.next() {
                self.place(pod, node);
            }
            return true;
        }
        // A claim or a selector result is about to arrive, so there is no failure to report yet.
        if group.devices.is_awaiting_input.get() {
            return false;
        }
        let next_pod = queue.pods.peek().map(|(_, pod)| *pod);
        let preemption = next_pod.and_then(|pod| self.preemption.preempt(candidates, group, pod));
        if let Some((pod, preemption)) = next_pod.zip(preemption) {
            queue.pods_left -= 1;
            queue.pods.next();
            self.nominate(pod, &preemption);
            return true;
        }
        let message = group.failure_message(candidates);
        let refusal =
            Unschedulable { reason: "Unschedulable".to_owned(), message, nominated: None };
        if group.depends_only_on_spec() {
            self.unschedulable_specs.insert(queue.spec, refusal.clone());
        }
        if !queue.spec.resource_claims.is_empty() {
            for (_, pod) in queue.pods.clone() {
                self.candidates.devices.unreserve(self.candidates.cache, pod);
            }
        }
        self.mark_unschedulable(queue, &refusal);
        false
    }

    /// Reserves a node for a pod. The pod is bound in this cycle if its volumes and devices are ready, and otherwise
    /// they are prepared first.
    fn place(&mut self, pod: &'a Arc<Pod>, node: usize) {
        let volumes = Volumes::new(self.candidates.cache, &pod.key.namespace, &pod.spec);
        let claims = Claims::new(&self.candidates, &pod.key.namespace, &pod.spec);
        let has_devices = claims.are_reserved_for(pod);
        if !has_devices && !claims.reserve(&mut self.candidates, pod, node) {
            let message =
                "A ResourceClaim of the pod is in use by the maximum number of pods.".to_owned();
            let refusal =
                Unschedulable { reason: "Unschedulable".to_owned(), message, nominated: None };
            self.plan.steps.extend(unschedulable::set_unschedulable(pod, &refusal, self.now));
            return;
        }
        if !volumes.are_ready() {
            self.prepare(pod, &volumes, node);
        } else if has_devices {
            self.placed.push((pod, node));
        }
        self.reserve(pod, node);
    }

    /// Starts binding a pod's PVCs for a node. The pod is bound in a later cycle.
    fn prepare(&mut self, pod: &Pod, volumes: &Volumes<'a>, node: usize) {
        let preparation = volumes.prepare(&mut self.candidates, node, self.now);
        self.plan.steps.extend(preparation.steps);
        if let Some(backoff) = preparation.backoff {
            self.plan.wake(backoff);
        }
        if preparation.needs_provisioning {
            let node = &self.candidates.nodes[node].node_info.name;
            let message = Unscheduled::AwaitsVolumes { node }.to_string();
            let refusal =
                Unschedulable { reason: "WaitingForVolumes".to_owned(), message, nominated: None };
            self.plan.steps.extend(unschedulable::set_unschedulable(pod, &refusal, self.now));
        }
    }

    fn reserve(&mut self, pod: &'a Pod, node: usize) {
        self.candidates.record_placement(pod, node);
        self.groups
            .values_mut()
            .for_each(|group| group.record_placement(&self.candidates, pod, node));
    }

    /// Preempts the victims, and reserves their capacity for this pod.
    fn nominate(&mut self, pod: &'a Pod, preemption: &PreemptionCandidate<'_>) {
        self.reserve(pod, preemption.node);
        let cache = self.candidates.cache;
        let node = &self.candidates.nodes[preemption.node].node_info.name;
        for victim in &preemption.victims {
            // Identify the preemptor by UID: the victim's owner may not be allowed to see its name.
            let mut victim_message =
                format!("Preempted by pod {} on node {node}", pod.metadata.uid);
            if victim.spec.priority == pod.spec.priority {
                victim_message
                    .push_str(": this namespace uses more than its fair share of the cluster");
            }
            self.candidates.shares.remove_pod(victim);
            self.plan.steps.extend(victim.mark_disrupted(
                "PreemptionByScheduler",
                &victim_message,
                self.now,
            ));
            let evict =
                Step::Evict { pod: (*victim.key).clone(), uid: victim.metadata.uid.to_string() };
            // Both Events are recorded only if the eviction succeeds.
            let eviction = Some(StepRef { step: self.plan.push(evict), pod_index: 0 });
            let victim_name = if victim.key.namespace == pod.key.namespace {
                &*victim.key.name
            } else {
                &*victim.metadata.uid
            };
            let preemptor_message = format!(
                "Evicted pod {victim_name} of priority {} from node {node}",
                victim.spec.priority
            );
            for (subject, reason, message) in
                [(*victim, "Preempted", victim_message), (pod, "Preempting", preemptor_message)]
            {
                let Some(object) = cache.object(&subject.key) else { continue };
                let event = object.build_event(NAME, Severity::Normal, reason, message);
                self.plan.reports.push(Report { event, after_step: eviction });
            }
        }
        let refusal = Unschedulable {
            reason: "Unschedulable".to_owned(),
            message: Unscheduled::AwaitsPreemption { node }.to_string(),
            nominated: Some(node.to_string()),
        };
        self.plan.steps.extend(unschedulable::set_unschedulable(pod, &refusal, self.now));
    }

    /// Reports the failure on each remaining pod, once per new message. Pods beyond the batch limit follow in the next
    /// cycle.
    fn mark_unschedulable(&mut self, queue: &mut Queue<'a>, refusal: &Unschedulable) {
        if self.failure_reports >= BATCH || queue.pending.all_report(refusal) {
            return;
        }
        for (_, pod) in queue.pods.by_ref() {
            let Some(step) = unschedulable::set_unschedulable(pod, refusal, self.now) else {
                continue;
            };
            match self.candidates.cache.object(&pod.key) {
                Some(object) if refusal.reason == "Unschedulable" => {
                    let message = refusal.message.clone();
                    let event = build_event(object, Severity::Warning, "FailedScheduling", message);
                    self.plan.push_with_event(step, event);
                }
                Some(_) | None => drop(self.plan.push(step)),
            }
            self.failure_reports += 1;
            if self.failure_reports >= BATCH {
                return;
            }
        }
    }

    /// Implements the injected [`Bug::DoubleBind`].
    fn bind_again(&mut self) {
        for (_, pod) in self.candidates.cache.all::<Pod>().filter(|(_, pod)| pod.active()) {
            let mut group = PodGroup::new(&self.candidates, &pod.pod_class, &pod.spec);
            if let Some(node) = group.choose(&self.candidates, 1) {
                self.place(pod, node);
            }
        }
    }

    /// Adds the ResourceClaim writes and a single Bind step for all placed pods.
    fn finish(mut self) -> Plan {
        self.candidates.devices.finish(self.candidates.cache, &mut self.plan);
        if self.placed.is_empty() {
            return self.plan;
        }
        let step = self.plan.steps.len();
        let mut pods = Vec::with_capacity(self.placed.len());
        for (position, (pod, node)) in self.placed.into_iter().enumerate() {
            let node = (*self.candidates.nodes[node].node_info.name).to_owned();
            if let Some(object) = self.candidates.cache.object(&pod.key) {
                let event = scheduled(object, &node);
                self.plan.reports.push(Report {
                    event,
                    after_step: Some(StepRef { step, pod_index: position }),
                });
            }
            let uid = (*pod.metadata.uid).to_owned();
            pods.push(Binding { pod: (*pod.key).clone(), uid, node });
        }
        self.plan.push(Step::Bind { pods });
        self.plan
    }
}

fn scheduled(pod: &Object, node: &str) -> EventRecord {
    let ObjectKey { namespace, name, .. } = &*pod.key;
    let message = format!("Successfully assigned {namespace}/{name} to {node}");
    build_event(pod, Severity::Normal, "Scheduled", message)
}

fn build_event(pod: &Object, severity: Severity, reason: &str, message: String) -> EventRecord {
    let action = if severity == Severity::Normal { "Binding" } else { "Scheduling" };
    EventRecord { action, ..pod.build_event(NAME, severity, reason, message) }
}
