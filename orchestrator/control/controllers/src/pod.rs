//! Compact cached form of a Pod, decoded directly from its stored JSON.
//!
//! A cluster can have hundreds of thousands of pods, so only the fields that controllers use are kept; mounts,
//! environment and the rest matter only to the node. Data common to one template's pods ([`Spec`], [`PodClass`],
//! labels, owners) is shared. A new field must also be added to [`decode`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use podium_types::k8s::api::core::v1::PodCondition;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::kinds::core::pod::DISRUPTED;
use podium_types::{Now, ObjectKey, Propagation, Step};
use serde_json::json;

use crate::object::Metadata;
use crate::selector::Labels;

mod decode;
mod deletion_rank;
mod spec;

pub use deletion_rank::DeletionRank;
pub(crate) use deletion_rank::select_for_deletion;
pub use podium_pod_lifecycle::{NODE_LOST, NODE_NOT_READY};
pub use spec::{
    ClaimUse, EphemeralClaim, LongRunningContainer, Port, RawJson, ResourceClaimUse, Spec,
};

/// A cached Pod.
#[derive(Debug, Clone, PartialEq)]
pub struct Pod {
    pub key: Arc<ObjectKey>,
    /// The pod's resourceVersion.
    pub revision: u64,
    pub metadata: Arc<Metadata>,
    /// The pod's namespace, controller and labels, by which pods are grouped for counting and selection.
    pub pod_class: Arc<PodClass>,
    /// The spec fields relevant to scheduling.
    pub spec: Arc<Spec>,
    /// `spec.nodeName`; empty if the pod is unbound.
    pub node: Arc<str>,
    pub phase: Phase,
    /// The time at which the pod became ready; `None` if it is not ready.
    pub ready_since: Option<Timestamp>,
    /// The scheduling failure that the scheduler reported, if any.
    pub scheduling_failure: Option<Arc<Unschedulable>>,
    /// The pod's IPs and DNS name.
    pub network: Network,
    /// Deletion cost, restarts and exit statuses.
    pub history: PodHistory,
    /// `status.conditions` as raw stored bytes, because they are rarely read.
    conditions: Bytes,
}

/// The grouping key of equivalent pods, used for replica counting, Service selection and spreading.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodClass {
    pub namespace: Arc<str>,
    /// The UID of the pods' controller; empty if there is none.
    pub controller: Arc<str>,
    pub labels: Arc<Labels>,
}

/// `status.phase`, in scale-down order: earlier phases are deleted first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Not all containers have started, or no phase has been reported yet.
    #[default]
    Pending,
    /// The node has lost track of the pod.
    Unknown,
    Running,
    /// All containers exited successfully.
    Succeeded,
    /// All containers exited, and at least one failed.
    Failed,
}

/// The details of a pod's `PodScheduled=False` condition.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unschedulable {
    /// The condition's reason: `Unschedulable` or `SchedulingGated`.
    pub reason: String,
    pub message: String,
    /// `status.nominatedNodeName`: the node where preemption is freeing capacity.
    pub nominated: Option<String>,
}

/// A pod's IPs and DNS name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Network {
    /// The pod IPs, primary first.
    pub addresses: Vec<String>,
    /// `spec.hostname`.
    pub hostname: Option<String>,
    /// `spec.subdomain`: the headless Service that provides the pod's DNS name.
    pub subdomain: Option<String>,
}

/// A pod's deletion cost and failure history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodHistory {
    /// The annotation `controller.kubernetes.io/pod-deletion-cost`.
    pub cost: i64,
    /// The total container restart count.
    pub restarts: i64,
    /// The latest start of a running container that has restarted.
    pub restarted_at: Option<Timestamp>,
    /// The number of earlier failures of the pod's Job index.
    pub failures_before: u32,
    /// The containers' exit statuses, once the pod has finished.
    pub exits: Box<[Exit]>,
}

/// A container's exit status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// The container name.
    pub container: String,
    /// The exit code.
    pub code: i32,
    /// The exit time.
    pub at: Option<Timestamp>,
}

impl PodClass {
    /// The key that sorts first among those with this namespace and controller, for range queries.
    #[must_use]
    pub fn first(namespace: &str, controller: &str) -> Self {
        let labels = Arc::default();
        Self { namespace: namespace.into(), controller: controller.into(), labels }
    }

    /// The UID of the pods' controller.
    #[must_use]
    pub fn controller(&self) -> Option<&str> {
        Some(&*self.controller).filter(|uid| !uid.is_empty())
    }
}

impl Pod {
    /// Whether the pod is Succeeded or Failed.
    #[must_use]
    pub fn finished(&self) -> bool {
        matches!(self.phase, Phase::Succeeded | Phase::Failed)
    }

    /// Whether the pod has a deletion timestamp.
    #[must_use]
    pub fn terminating(&self) -> bool {
        self.metadata.terminating
    }

    /// Whether the pod is deleted with a zero grace period, so that only finalizers keep it.
    #[must_use]
    pub fn is_shut_down(&self) -> bool {
        self.terminating() && self.metadata.grace_seconds == Some(0)
    }

    /// Whether the pod counts as a replica: neither finished nor terminating.
    #[must_use]
    pub fn active(&self) -> bool {
        !self.finished() && !self.terminating()
    }

    /// Whether the pod is bound to a node.
    #[must_use]
    pub fn bound(&self) -> bool {
        !self.node.is_empty()
    }

    /// Whether the pod is Ready.
    #[must_use]
    pub fn ready(&self) -> bool {
        self.ready_since.is_some()
    }

    /// Whether a controller would recreate the pod on another node.
    #[must_use]
    pub fn is_movable(&self) -> bool {
        self.metadata.controller().is_some_and(|owner| owner.kind != "DaemonSet")
    }

    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        self.pod_class.labels.get(key).map(String::as_str)
    }

    /// The step that deletes the pod with its own grace period.
    #[must_use]
    pub fn delete(&self) -> Step {
        self.delete_within(None)
    }

    /// The step that force-deletes the pod without waiting for its node.
    #[must_use]
    pub fn remove(&self) -> Step {
        self.delete_within(Some(0))
    }

    fn delete_within(&self, grace_seconds: Option<i64>) -> Step {
        let (key, uid) = ((*self.key).clone(), (*self.metadata.uid).to_owned());
        Step::Delete { key, uid, grace_seconds, propagation: Propagation::Background }
    }

    /// The step that sets the `DisruptionTarget` condition. Only pods with a finalizer get the condition. Other pods
    /// may be gone before any client reads it, and the extra write per pod would slow down node failover.
    #[must_use]
    pub fn mark_disrupted(&self, reason: &str, message: &str, now: Now) -> Option<Step> {
        if self.metadata.finalizers.is_empty() || self.finished() {
            return None;
        }
        let mut all = self.conditions();
        if all.iter().any(|condition| condition.type_ == DISRUPTED) {
            return None;
        }
        all.push(PodCondition {
            type_: DISRUPTED.to_owned(),
            status: "True".to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: Some(Time(now.wall)),
            ..PodCondition::default()
        });
        // No resourceVersion precondition: a pod that keeps changing must not evade the disruption.
        let patch = json!({"metadata": {"uid": self.metadata.uid}, "status": {"conditions": all}});
        Some(Step::Patch { key: (*self.key).clone(), subresource: Some("status"), patch })
    }

    /// Decodes `status.conditions`.
    #[must_use]
    pub fn conditions(&self) -> Vec<PodCondition> {
        // The bytes were already parsed when the pod was decoded.
        serde_json::from_slice(&self.conditions).unwrap_or_default()
    }

    /// The step that sets the pod's conditions, conditional on its resourceVersion.
    #[must_use]
    pub fn set_conditions(&self, conditions: &[PodCondition]) -> Step {
        self.set_status(&json!({"conditions": conditions}))
    }

    /// The step that patches the pod's status, conditional on its resourceVersion.
    pub(crate) fn set_status(&self, status: &serde_json::Value) -> Step {
        let metadata =
            json!({"uid": self.metadata.uid, "resourceVersion": self.revision.to_string()});
        let patch = json!({"metadata": metadata, "status": status});
        Step::Patch { key: (*self.key).clone(), subresource: Some("status"), patch }
    }

    /// Whether the pod contributes to replica counts exactly as its earlier version `before` did.
    #[must_use]
    pub fn counts_as(&self, before: &Self) -> bool {
        let state = |pod: &Self| (pod.finished(), pod.ready_since, pod.terminating());
        self.pod_class == before.pod_class && state(self) == state(before)
    }
}

/// Wall time since `then`; zero if `then` is in the future.
#[must_use]
pub fn elapsed(then: Timestamp, now: Now) -> Duration {
    Duration::try_from(now.wall.duration_since(then)).unwrap_or_default()
}

/// The remainder of a delay that started at `then`. If `then` is more than `pause` in the future, it came from a wrong
/// clock and the delay is ignored.
#[must_use]
pub fn remaining_delay(pause: Duration, then: Timestamp, now: Now) -> Option<Duration> {
    let is_over = now.wall.duration_since(then).unsigned_abs() >= pause;
    (!is_over).then(|| pause.saturating_sub(elapsed(then, now)))
}
