//! Taint eviction controller: deletes pods that do not, or no longer, tolerate their node's `NoExecute` taints.
//!
//! A pod with no toleration for the `unreachable` taint is evicted after the cluster's [eviction
//! delay](crate::machines::node_health::eviction_delays), which replaces Kubernetes' default toleration. The pod stays
//! terminating until its node confirms termination or the Node is removed, since nothing else proves that it has
//! stopped.
//!
//! While a machine reboots for an upgrade, pods without a controller are not evicted, because nothing would recreate
//! them; they restart after the reboot. The other pods have already been drained.
//!
//! `tolerationSeconds` is measured in two ways, and both must have elapsed. One is the time since the leader observed
//! the taint, on its monotonic clock, so that a clock change evicts nothing. The other is the time since the pod's
//! creation, so that a pod placed on an already tainted node gets its full time. A new leader restarts the count.

use std::time::Duration;

use podium_types::k8s::api::core::v1::{Node, Taint, Toleration};
use podium_types::kinds::core::node::covers;
use podium_types::{Now, ObjectKey, Severity};

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::machines::cluster_upgrade::is_being_upgraded;
use crate::machines::node_health::EvictionClass;
use crate::machines::node_lifecycle::taint;
use crate::object::Typed;
use crate::plan::Plan;
use crate::pod::{Pod, elapsed};

const COMPONENT: &str = "taint-eviction-controller";

/// The taint eviction controller, keyed by Node.
#[derive(Debug, Clone, Copy, Default)]
pub struct TaintEviction;

impl Controller for TaintEviction {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let has_no_execute_taint = |node: &Node| taint::no_execute(node).next().is_some();
        if let Some(node) = change.after::<Node>() {
            return has_no_execute_taint(node).then(|| (*change.key).clone()).into_iter().collect();
        }
        let Some(pod) = change.after::<Pod>().filter(|pod| pod.active() && pod.bound()) else {
            return Vec::new();
        };
        let expelled = cache.node(&pod.node).is_some_and(|node| has_no_execute_taint(node));
        let key = expelled.then(|| ObjectKey::new(Node::RESOURCE, "", &*pod.node));
        key.into_iter().collect()
    }

    fn keys_for_assessment(&self, node: &str) -> Vec<ObjectKey> {
        vec![ObjectKey::new(Node::RESOURCE, "", node)]
    }

    fn is_high_priority(&self) -> bool {
        true
    }

    /// Evicts the node's pods whose toleration of its `NoExecute` taints has run out, and requeues for the next one.
    /// Pods without a controller stay while the node reboots for an upgrade.
    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let mut plan = Plan::nothing();
        let Some(node) = cache.get::<Node>(key) else { return plan };
        let taints: Vec<&Taint> = taint::no_execute(node).collect();
        if taints.is_empty() {
            return plan;
        }
        let assessment = cache.assessment(&key.name);
        let is_rebooting = is_being_upgraded(node);
        let is_evictable =
            |pod: &Pod| pod.active() && !(is_rebooting && pod.metadata.controller().is_none());
        for pod in cache.pods_on(&key.name).filter(|pod| is_evictable(pod)) {
            let taint_age = |taint: &Taint| measure_taint_age(cache, &key.name, taint, now);
            let is_within_eviction_delay =
                assessment.is_some_and(|node| node.evicts < Some(classify(pod)));
            match compute_time_left(pod, &taints, is_within_eviction_delay, taint_age, now) {
                None => {}
                Some((Duration::ZERO, cause)) => evict(cache, pod, cause, now, &mut plan),
                Some((time_left, _)) => plan.wake(time_left),
            }
        }
        plan
    }
}

fn classify(pod: &Pod) -> EvictionClass {
    match pod.metadata.controller().map(|owner| owner.kind.as_str()) {
        None => EvictionClass::Unmanaged,
        Some("StatefulSet" | "Job") => EvictionClass::Stateful,
        Some(_) if pod.spec.claims.is_empty() => EvictionClass::Stateless,
        Some(_) => EvictionClass::Stateful,
    }
}

/// The time for which a node has had a taint.
fn measure_taint_age(cache: &Cache, node: &str, taint: &Taint, now: Now) -> Duration {
    match cache.assessment(node) {
        Some(assessment) => {
            let at = assessment.tainted.get(&taint.key).copied();
            at.map_or(Duration::ZERO, |at| now.monotonic.saturating_sub(at))
        }
        // Without health monitoring, use the taint's `timeAdded`.
        None => taint.time_added.as_ref().map_or(Duration::ZERO, |at| elapsed(at.0, now)),
    }
}

/// Returns the time for which a pod may still stay under these taints, and the taint that ends it; `None` for
/// unlimited. An untolerated taint ends it at once, except for `unreachable` within the cluster's eviction delay.
fn compute_time_left<'a>(
    pod: &Pod,
    taints: &[&'a Taint],
    is_within_eviction_delay: bool,
    taint_age: impl Fn(&Taint) -> Duration,
    now: Now,
) -> Option<(Duration, &'a Taint)> {
    let tolerations = &pod.spec.tolerations;
    let pod_age = elapsed(pod.metadata.created, now);
    let time_left = |taint: &&Taint| -> Option<Duration> {
        let matching = tolerations.iter().filter(|toleration| covers(toleration, taint));
        let Some(limit) =
            matching.map(toleration_period).max_by_key(|limit| limit.unwrap_or(Duration::MAX))
        else {
            let is_delayed = is_within_eviction_delay && taint.key == taint::UNREACHABLE;
            return (!is_delayed).then_some(Duration::ZERO);
        };
        limit.map(|limit| limit.saturating_sub(taint_age(taint).min(pod_age)))
    };
    taints
        .iter()
        .filter_map(|taint| Some((time_left(taint)?, *taint)))
        .min_by_key(|(time_left, _)| *time_left)
}

/// `tolerationSeconds`; `None` for unlimited.
fn toleration_period(toleration: &Toleration) -> Option<Duration> {
    let seconds = toleration.toleration_seconds?;
    Some(Duration::from_secs(u64::try_from(seconds).unwrap_or_default()))
}

/// Adds the steps that mark a pod as disrupted and delete it, with an Event that names the taint.
fn evict(cache: &Cache, pod: &Pod, cause: &Taint, now: Now, plan: &mut Plan) {
    let Some(object) = cache.object(&pod.key) else { return };
    let why = "Taint manager: deleting due to NoExecute taint";
    plan.steps.extend(pod.mark_disrupted("DeletionByTaintManager", why, now));
    let state = match cause.key.as_str() {
        taint::UNREACHABLE => "stopped sending heartbeats and ",
        taint::NOT_READY => "is not ready and ",
        _ => "",
    };
    let message = format!(
        "Marking for deletion Pod {}/{}: node {} {state}has the taint {}:NoExecute",
        pod.key.namespace, pod.key.name, pod.node, cause.key
    );
    let event = object.build_event(COMPONENT, Severity::Normal, "TaintManagerEviction", message);
    plan.push_with_event(pod.delete(), event);
}
