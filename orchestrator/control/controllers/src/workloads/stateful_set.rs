//! StatefulSet controller: creates pods `NAME-0`, `NAME-1`, … in ascending order, and deletes and updates them in
//! descending order.
//!
//! With `OrderedReady`, each operation waits for the previous one and for all pods to be available. With `Parallel`,
//! only updates wait, within `maxUnavailable`. Pods below the partition use the current revision.
//!
//! An outdated pod that is not ready is replaced immediately if it never started, or if its revision was abandoned
//! mid-rollout. (Kubernetes waits until it is deleted manually.)
//!
//! # Invariant
//!
//! At most one pod runs per name: a pod is created only when none of that name exists, and a pod object is removed only
//! when its node confirms termination. A dead machine's pod is therefore not replaced until the machine returns, or its
//! Node is deleted or marked out of service, unless all its PVCs are replicated (`volume_drivers::FailoverController`).

use std::collections::BTreeMap;
use std::ops::Range;

use podium_types::k8s::api::apps::v1::{StatefulSet, StatefulSetSpec, StatefulSetStatus};
use podium_types::kinds::apps::stateful_set::{POD_INDEX, POD_NAME};
use podium_types::{EventRecord, Now, ObjectKey};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::Object;
use crate::plan::{Plan, Verb};
use crate::planted_bugs::{self, Bug};
use crate::pod::{Phase, Pod};
use crate::workload::counts::{available, nonzero, number, resolve_count, size};
use crate::workload::history::{History, REVISION, Revision};
use crate::workload::ownership::{Owner, list_affected};
use crate::workload::pods::{BURST, Workload, max_pods_per_plan};
use crate::workload::status;

mod pvcs;

use pvcs::Claims;

const COMPONENT: &str = "statefulset-controller";

#[derive(Debug, Clone, Copy, Default)]
pub struct StatefulSetController;

impl Controller for StatefulSetController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let mut keys = list_affected::<StatefulSet>(cache, change);
        keys.extend(pvcs::list_affected(cache, change));
        keys
    }

    fn scan_size(&self, cache: &Cache, key: &ObjectKey) -> usize {
        cache.object(key).map_or(0, |object| cache.dependents_count(object.uid()))
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let live_set =
            cache.get_with_object::<StatefulSet>(key).filter(|(object, _)| !object.terminating());
        let Some((object, set)) = live_set else { return Plan::nothing() };
        plan(cache, object, set, now).unwrap_or_else(|prerequisite| prerequisite)
    }

    fn refused(
        &self,
        cache: &Cache,
        key: &ObjectKey,
        verb: Verb,
        message: &str,
    ) -> Option<EventRecord> {
        Workload { object: cache.object(key)?, component: COMPONENT }.refused(verb, message)
    }
}

/// The state of a StatefulSet during one reconcile.
struct StatefulSetSync<'a> {
    workload: Workload<'a>,
    spec: &'a StatefulSetSpec,
    claims: Claims<'a>,
    ordered: bool,
    /// The ordinals that should have a pod.
    desired: Range<usize>,
    members: BTreeMap<usize, Member<'a>>,
    /// `currentRevision`: the last fully rolled out template.
    current: Revision<'a>,
    latest: Revision<'a>,
}

#[derive(Clone, Copy)]
struct Member<'a> {
    pod: &'a Pod,
    available: bool,
}

impl Member<'_> {
    fn has_revision(&self, revision: Revision<'_>) -> bool {
        self.pod.label(REVISION) == Some(revision.name())
    }
}

/// Reconciles a StatefulSet. `Err` holds a prerequisite plan that must run first.
fn plan(cache: &Cache, object: &Object, set: &StatefulSet, now: Now) -> Result<Plan, Plan> {
    let spec = &set.spec;
    let before = set.status.clone().unwrap_or_default();
    let owner = Owner { object, selector: &spec.selector };
    let history = History::load(cache, &owner, &set.metadata, &spec.template)?;
    let pods = owner.each_pod(cache, |pod| ordinal(object, pod).is_some())?;
    let mut plan = Plan::nothing();
    let members = pods.into_iter().filter_map(|pod| {
        let available = available(pod, spec.min_ready_seconds, now, &mut plan);
        Some((ordinal(object, pod)?, Member { pod, available }))
    });
    let first_ordinal = size(spec.ordinals.as_ref().and_then(|ordinals| ordinals.start));
    let current = before.current_revision.as_ref().and_then(|name| history.named(name));
    let workload = Workload { object, component: COMPONENT };
    let sync = StatefulSetSync {
        workload,
        spec,
        claims: Claims::new(cache, workload, spec),
        ordered: spec.pod_management_policy.as_deref() != Some("Parallel"),
        desired: first_ordinal..first_ordinal + size(spec.replicas),
        members: members.collect(),
        current: current.unwrap_or(history.latest),
        latest: history.latest,
    };
    let owner_updates = sync.claims.reconcile_owners(
        &sync.desired,
        sync.members.iter().map(|(ordinal, member)| (*ordinal, member.pod)),
    );
    if !owner_updates.is_empty() {
        return Err(Plan::from_steps(owner_updates));
    }
    if sync.scale_up(now, &mut plan) && sync.scale_down(&mut plan) {
        sync.rolling_update(&mut plan);
    }
    let is_in_use = |revision: Revision<'_>| {
        revision.name() == sync.current.name()
            || sync.count(|member| member.has_revision(revision)) > 0
    };
    history.prune(spec.revision_history_limit, is_in_use, &mut plan);
    sync.update_status(&before, &mut plan);
    Ok(plan)
}

fn ordinal(set: &Object, pod: &Pod) -> Option<usize> {
    let text = pod.key.name.strip_prefix(&set.key.name)?.strip_prefix('-')?;
    text.parse().ok().filter(|ordinal: &usize| ordinal.to_string() == text)
}

impl StatefulSetSync<'_> {
    /// Ensures that every ordinal has a viable pod. Returns whether the next phase may run.
    fn scale_up(&self, now: Now, plan: &mut Plan) -> bool {
        let burst =
            max_pods_per_plan(self.current.data()).min(max_pods_per_plan(self.latest.data()));
        for ordinal in self.desired.clone() {
            match self.members.get(&ordinal) {
                None => self.create(ordinal, plan),
                Some(member) if member.available => continue,
                Some(Member { pod, .. }) if pod.finished() => {
                    self.workload.delete_finished(pod, now, plan);
                }
                Some(Member { pod, .. }) if pod.terminating() => {
                    if planted_bugs::active(Bug::ReuseNameOfEndingPod) {
                        plan.steps.push(pod.remove());
                    }
                }
                Some(member) => {
                    // A PVC may have been deleted before its pod was scheduled.
                    if member.pod.phase == Phase::Pending {
                        self.claims.ensure_claims(ordinal, plan);
                    }
                    let is_outdated =
                        self.update_range().contains(&ordinal) && !member.has_revision(self.latest);
                    // A started pod of the current revision may become ready again, so an ordered rollout waits.
                    let may_recover = self.ordered
                        && member.has_revision(self.current)
                        && member.pod.phase != Phase::Pending;
                    if is_outdated && !member.pod.ready() && !may_recover {
                        self.workload.delete(member.pod, plan);
                    }
                }
            }
            if self.ordered || plan.steps.len() >= burst {
                return false;
            }
        }
        true
    }

    /// Deletes the pods outside the desired ordinals. Returns whether the next phase may run.
    fn scale_down(&self, plan: &mut Plan) -> bool {
        let surplus =
            self.members.iter().rev().filter(|(ordinal, _)| !self.desired.contains(ordinal));
        for (ordinal, member) in surplus.take(BURST) {
            // Of several unavailable pods, the highest may be the one that the others are waiting for.
            let others_unavailable =
                || self.members.range(..*ordinal).any(|(_, other)| !other.available);
            let must_wait =
                self.ordered && member.pod.bound() && !member.available && others_unavailable();
            if !member.pod.terminating() && (!must_wait || member.pod.finished()) {
                self.workload.delete(member.pod, plan);
            }
            if self.ordered {
                return false;
            }
        }
        true
    }

    /// Deletes outdated pods, within `maxUnavailable`.
    fn rolling_update(&self, plan: &mut Plan) {
        let rolling = self
            .spec
            .update_strategy
            .as_ref()
            .and_then(|strategy| strategy.rolling_update.as_ref());
        let max_unavailable = resolve_count(
            rolling.and_then(|rolling| rolling.max_unavailable.as_ref()),
            self.desired.len(),
        );
        let available_in = |range| {
            self.members.range(range).map(|(_, member)| member).filter(|member| member.available)
        };
        let unavailable = self.desired.len() - available_in(self.desired.clone()).count();
        let outdated = available_in(self.update_range())
            .rev()
            .filter(|member| !member.has_revision(self.latest));
        let budget = max_unavailable.unwrap_or(1).saturating_sub(unavailable);
        for member in outdated.take(budget.min(BURST)) {
            self.workload.delete(member.pod, plan);
        }
    }

    /// The first ordinal that gets the latest template.
    fn partition(&self) -> usize {
        let rolling = self
            .spec
            .update_strategy
            .as_ref()
            .and_then(|strategy| strategy.rolling_update.as_ref());
        (self.desired.start + size(rolling.and_then(|rolling| rolling.partition)))
            .min(self.desired.end)
    }

    /// The ordinals whose pods are replaced when the template changes.
    fn update_range(&self) -> Range<usize> {
        match self.spec.update_strategy.as_ref().and_then(|strategy| strategy.type_.as_deref()) {
            Some("OnDelete") => 0..0,
            _ => self.partition()..self.desired.end,
        }
    }

    /// Creates the pod of an ordinal, from the revision on its side of the partition, once its PVCs exist.
    fn create(&self, ordinal: usize, plan: &mut Plan) {
        if !self.claims.ensure_claims(ordinal, plan) {
            return;
        }
        let revision = if ordinal < self.partition() { self.current } else { self.latest };
        let name = format!("{}-{ordinal}", self.workload.object.key.name);
        let mut template = revision.template();
        let labels = &mut template["metadata"]["labels"];
        labels[REVISION] = json!(revision.name());
        labels[POD_NAME] = json!(name);
        labels[POD_INDEX] = json!(ordinal.to_string());
        template["spec"]["hostname"] = json!(name);
        if let Some(service) = self.spec.service_name.as_ref().filter(|name| !name.is_empty()) {
            template["spec"]["subdomain"] = json!(service);
        }
        self.claims.mount(ordinal, &mut template);
        self.workload.create(&template, &name, plan);
    }

    fn count(&self, counts: impl Fn(&Member<'_>) -> bool) -> usize {
        self.members.values().filter(|member| counts(member)).count()
    }

    /// Updates the status. The latest revision becomes the current one once all pods have it and are ready.
    fn update_status(&self, before: &StatefulSetStatus, plan: &mut Plan) {
        let count_with =
            |revision| self.count(|member| member.pod.active() && member.has_revision(revision));
        let ready = self.count(|member| member.pod.active() && member.pod.ready());
        let is_complete = [self.members.len(), ready, count_with(self.latest)]
            .iter()
            .all(|count| *count == self.desired.len());
        let current = if is_complete { self.latest } else { self.current };
        let after = StatefulSetStatus {
            observed_generation: self.workload.object.metadata.generation,
            replicas: number(self.members.len()),
            ready_replicas: nonzero(ready),
            available_replicas: Some(number(self.count(|member| member.available))),
            current_replicas: nonzero(count_with(current)),
            updated_replicas: nonzero(count_with(self.latest)),
            current_revision: Some(current.name().to_owned()),
            update_revision: Some(self.latest.name().to_owned()),
            ..before.clone()
        };
        if let Some(step) = status::write(self.workload.object, before, &after) {
            let is_urgent = is_complete || before.observed_generation != after.observed_generation;
            status::add(plan, step, is_urgent);
        }
    }
}
