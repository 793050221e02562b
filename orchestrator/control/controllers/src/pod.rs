//! A pod as controllers see it: what they decide by, read straight from its stored form.
//!
//! There are hundreds of thousands of pods, so nothing else of them is kept here: mounts, environment and the rest are the
//! node's business. What pods of one template have in common ([`Spec`], [`PodClass`], labels, owners) is shared between them. Who
//! needs one more field adds it where it belongs, and to [`decode`].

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
pub(crate) use deletion_rank::first_to_go;
pub use podium_pod_lifecycle::{NODE_LOST, NODE_NOT_READY};
pub use spec::{ClaimUse, EphemeralClaim, LongRunningContainer, Port, RawJson, Spec};

/// See the module.
#[derive(Debug, Clone, PartialEq)]
pub struct Pod {
    /// Where it is.
    pub key: Arc<ObjectKey>,
    /// The revision that wrote it.
    pub revision: u64,
    /// Who it is, and whose.
    pub metadata: Arc<Metadata>,
    /// What it is counted and selected by.
    pub likeness: Arc<PodClass>,
    /// What placing it depends on.
    pub spec: Arc<Spec>,
    /// The node that it is bound to; empty if it is not.
    pub node: Arc<str>,
    /// How far it is.
    pub phase: Phase,
    /// Since when it is ready; `None` if it is not.
    pub ready_since: Option<Timestamp>,
    /// Why it is on no node, if the scheduler has said so.
    pub refusal: Option<Arc<Unschedulable>>,
    /// How others reach it.
    pub network: Network,
    /// What speaks for it, and against it.
    pub record: PodHistory,
    /// `status.conditions`, in the store's own bytes; seldom looked at.
    conditions: Bytes,
}

/// What pods are alike in: by it a workload's pods are counted, Services select them, and the scheduler keeps them apart.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodClass {
    /// Their namespace.
    pub namespace: Arc<str>,
    /// The uid of the object that manages them; empty if none does.
    pub controller: Arc<str>,
    /// Their labels.
    pub labels: Arc<Labels>,
}

/// `status.phase`, in the order in which pods are given up: what has come less far goes first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Not all containers have started; also before anything is reported.
    #[default]
    Pending,
    /// Its node has lost sight of it.
    Unknown,
    /// It runs.
    Running,
    /// All containers have ended well.
    Succeeded,
    /// All containers have ended, and one badly.
    Failed,
}

/// The condition `PodScheduled` while it is false.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Unschedulable {
    /// `Unschedulable`, `SchedulingGated`.
    pub reason: String,
    /// For people.
    pub message: String,
    /// The node on which room is being made for it: `status.nominatedNodeName`.
    pub nominated: Option<String>,
}

/// How a pod is reached.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Network {
    /// Its addresses, the main one first.
    pub addresses: Vec<String>,
    /// `spec.hostname`.
    pub hostname: Option<String>,
    /// `spec.subdomain`: the headless Service that gives it a name.
    pub subdomain: Option<String>,
}

/// What speaks for a pod and against it, beyond what its state says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodHistory {
    /// What losing it would cost: the annotation `controller.kubernetes.io/pod-deletion-cost`.
    pub cost: i64,
    /// How often its containers were started again.
    pub restarts: i64,
    /// How many pods with its index in a Job have failed before it.
    pub failures_before: u32,
    /// How its containers have ended, once it has finished.
    pub exits: Box<[Exit]>,
}

/// The end of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// Its name.
    pub container: String,
    /// What it ended with.
    pub code: i32,
    /// When.
    pub at: Option<Timestamp>,
}

impl PodClass {
    /// The first, in their order, of those with this namespace and controller.
    #[must_use]
    pub fn first(namespace: &str, controller: &str) -> Self {
        let labels = Arc::default();
        Self { namespace: namespace.into(), controller: controller.into(), labels }
    }

    /// The uid of the object that manages them.
    #[must_use]
    pub fn controller(&self) -> Option<&str> {
        Some(&*self.controller).filter(|uid| !uid.is_empty())
    }
}

impl Pod {
    /// Whether all its containers have ended for good.
    #[must_use]
    pub fn finished(&self) -> bool {
        matches!(self.phase, Phase::Succeeded | Phase::Failed)
    }

    /// Whether it has been deleted and is on its way out.
    #[must_use]
    pub fn terminating(&self) -> bool {
        self.metadata.terminating
    }

    /// Whether it is deleted and its node is waited for no more: only finalizers keep it.
    #[must_use]
    pub fn is_shut_down(&self) -> bool {
        self.terminating() && self.metadata.grace_seconds == Some(0)
    }

    /// Whether it counts as a replica: neither finished nor terminating.
    #[must_use]
    pub fn active(&self) -> bool {
        !self.finished() && !self.terminating()
    }

    /// Whether it is on a node.
    #[must_use]
    pub fn bound(&self) -> bool {
        !self.node.is_empty()
    }

    /// Whether it serves.
    #[must_use]
    pub fn ready(&self) -> bool {
        self.ready_since.is_some()
    }

    /// Whether somebody makes another elsewhere when it is deleted.
    #[must_use]
    pub fn is_movable(&self) -> bool {
        self.metadata.controller().is_some_and(|owner| owner.kind != "DaemonSet")
    }

    /// The value of one of its labels.
    #[must_use]
    pub fn label(&self, key: &str) -> Option<&str> {
        self.likeness.labels.get(key).map(String::as_str)
    }

    /// The step that deletes it, with the time to end that it asks for.
    #[must_use]
    pub fn delete(&self) -> Step {
        self.delete_within(None)
    }

    /// The step that deletes it without waiting for its node.
    #[must_use]
    pub fn remove(&self) -> Step {
        self.delete_within(Some(0))
    }

    fn delete_within(&self, grace_seconds: Option<i64>) -> Step {
        let (key, uid) = ((*self.key).clone(), (*self.metadata.uid).to_owned());
        Step::Delete { key, uid, grace_seconds, propagation: Propagation::Background }
    }

    /// The step that says in it why the cluster is about to end it. Only a pod with a finalizer is told: no other is sure to be there
    /// when somebody asks, and the pods of a dead node should not wait for twice as many writes.
    #[must_use]
    pub fn excuse(&self, reason: &str, message: &str, now: Now) -> Option<Step> {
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
        // Whatever has been written to the pod since: one that keeps changing must not escape.
        let patch = json!({"metadata": {"uid": self.metadata.uid}, "status": {"conditions": all}});
        Some(Step::Patch { key: (*self.key).clone(), subresource: Some("status"), patch })
    }

    /// All conditions of its status.
    #[must_use]
    pub fn conditions(&self) -> Vec<PodCondition> {
        // They were read when the pod was.
        serde_json::from_slice(&self.conditions).unwrap_or_default()
    }

    /// The step that gives it these conditions, if nobody has changed it since.
    #[must_use]
    pub fn set_conditions(&self, conditions: &[PodCondition]) -> Step {
        self.set_status(&json!({"conditions": conditions}))
    }

    /// The same for any fields of its status.
    pub(crate) fn set_status(&self, status: &serde_json::Value) -> Step {
        let metadata =
            json!({"uid": self.metadata.uid, "resourceVersion": self.revision.to_string()});
        let patch = json!({"metadata": metadata, "status": status});
        Step::Patch { key: (*self.key).clone(), subresource: Some("status"), patch }
    }

    /// Whether a workload counts it otherwise than before.
    #[must_use]
    pub fn counts_as(&self, before: &Self) -> bool {
        let state = |pod: &Self| (pod.finished(), pod.ready_since, pod.terminating());
        self.likeness == before.likeness && state(self) == state(before)
    }
}

/// Wall time since `then`; zero if the clock says it is still to come.
#[must_use]
pub fn elapsed(then: Timestamp, now: Now) -> Duration {
    Duration::try_from(now.wall.duration_since(then)).unwrap_or_default()
}

/// What is left of a pause that began `then`. A beginning that is further ahead than the pause is long was read from a wrong clock, and
/// holds nothing up.
#[must_use]
pub fn rest_of(pause: Duration, then: Timestamp, now: Now) -> Option<Duration> {
    let is_over = now.wall.duration_since(then).unsigned_abs() >= pause;
    (!is_over).then(|| pause.saturating_sub(elapsed(then, now)))
}
