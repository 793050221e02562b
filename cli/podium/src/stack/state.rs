//! The state of a service, from its workload and pods. Does no I/O.

use podium_compose::{Condition, names};
use podium_types::image_volumes::Mismatch;
use serde_json::Value;

use super::namespace::{annotation, is_terminating, kind_of, label, name_of};
use crate::cluster::objects::{list, text};

/// The reasons for which a container waits for an image that the node cannot get.
pub(super) const PULL_FAILURES: [&str; 4] =
    ["ErrImageNeverPull", "ErrImagePull", "ImagePullBackOff", "InvalidImageName"];
/// The other reasons for which a container waits until somebody changes something.
const CREATE_FAILURES: [&str; 2] = ["CreateContainerConfigError", "CreateContainerError"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Pending,
    /// A container of the current revision runs.
    Started,
    /// All pods have the current revision and are ready.
    Healthy,
    Completed,
    /// A Job has failed, or a rollout has exceeded its deadline.
    Failed,
}

impl Phase {
    pub(super) fn meets(self, condition: Condition) -> bool {
        match condition {
            Condition::Started => matches!(self, Self::Started | Self::Healthy | Self::Completed),
            Condition::Healthy => matches!(self, Self::Healthy | Self::Completed),
            Condition::Completed => self == Self::Completed,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Started => "starting",
            Self::Healthy => "running",
            Self::Completed => "completed",
            Self::Failed => "failed",
        }
    }
}

pub(super) struct ServiceState<'a> {
    pub(super) workload: &'a Value,
    /// The pods of the current revision that are not terminating.
    pub(super) pods: Vec<&'a Value>,
}

impl<'a> ServiceState<'a> {
    pub(super) fn new(workload: &'a Value, pods: &'a [Value]) -> Self {
        let mut state = Self { workload, pods: Vec::new() };
        let own = pods
            .iter()
            .filter(|pod| label(pod, names::SERVICE) == name_of(workload) && !is_terminating(pod));
        state.pods =
            own.filter(|pod| annotation(pod, names::REVISION) == state.revision()).collect();
        state
    }

    pub(super) fn revision(&self) -> &'a str {
        annotation(&self.workload["spec"]["template"], names::REVISION)
    }

    fn count(&self, pointer: &str) -> u64 {
        self.workload.pointer(pointer).and_then(Value::as_u64).unwrap_or(0)
    }

    pub(super) fn phase(&self) -> Phase {
        let ready = self.pods.iter().filter(|pod| has_condition(pod, "Ready")).count() as u64;
        let is_observed =
            self.count("/status/observedGeneration") >= self.count("/metadata/generation");
        let all_equal = |wanted: u64, pointers: &[&str]| {
            is_observed
                && ready >= wanted
                && pointers.iter().all(|pointer| self.count(pointer) == wanted)
        };
        let is_healthy = match kind_of(self.workload) {
            "Job" if has_condition(self.workload, "Complete") => return Phase::Completed,
            "Job" if has_condition(self.workload, "Failed") => return Phase::Failed,
            "Job" => ready > 0,
            "DaemonSet" => {
                let wanted = self.count("/status/desiredNumberScheduled");
                wanted > 0
                    && all_equal(
                        wanted,
                        &["/status/updatedNumberScheduled", "/status/numberAvailable"],
                    )
            }
            _ => all_equal(
                self.count("/spec/replicas"),
                &["/status/replicas", "/status/updatedReplicas", "/status/availableReplicas"],
            ),
        };
        let is_late = list(self.workload, "/status/conditions")
            .iter()
            .any(|condition| condition["reason"] == "ProgressDeadlineExceeded");
        if is_healthy {
            Phase::Healthy
        } else if is_late && is_observed {
            Phase::Failed
        } else if self.pods.iter().any(|pod| container(pod)["state"]["running"].is_object()) {
            Phase::Started
        } else {
            Phase::Pending
        }
    }

    pub(super) fn restarts(&self) -> u64 {
        self.pods.iter().filter_map(|pod| container(pod)["restartCount"].as_u64()).sum()
    }

    /// Identifies the runs of the containers that have not passed their health check yet.
    pub(super) fn list_starting_runs(&self) -> Vec<String> {
        let starting = self.pods.iter().filter(|pod| {
            container(pod)["state"]["running"].is_object() && container(pod)["started"] == false
        });
        starting.map(|pod| format!("{}/{}", name_of(pod), container(pod)["restartCount"])).collect()
    }

    /// Returns the volumes that the image needs, if a node refuses to start a container without them.
    pub(super) fn find_mismatch(&self) -> Option<Mismatch> {
        self.pods
            .iter()
            .find_map(|pod| Mismatch::parse(text(container(pod), "/state/waiting/message")))
    }

    pub(super) fn is_unschedulable(&self) -> bool {
        let mut conditions = self.pods.iter().flat_map(|pod| list(pod, "/status/conditions"));
        conditions.any(|condition| condition["reason"] == "Unschedulable")
    }

    /// Whether the service makes no progress by itself.
    pub(super) fn is_blocked(&self) -> bool {
        let has_no_machine = kind_of(self.workload) == "DaemonSet"
            && self.count("/status/desiredNumberScheduled") == 0;
        has_no_machine
            || has_condition(self.workload, "ReplicaFailure")
            || self.pods.iter().any(|pod| {
                let reason = text(container(pod), "/state/waiting/reason");
                PULL_FAILURES.contains(&reason) || CREATE_FAILURES.contains(&reason)
            })
    }
}

/// Returns the status of a pod's container, or null.
pub(super) fn container(pod: &Value) -> &Value {
    &pod["status"]["containerStatuses"][0]
}

pub(super) fn has_condition(object: &Value, kind: &str) -> bool {
    list(object, "/status/conditions")
        .iter()
        .any(|condition| condition["type"] == kind && condition["status"] == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(revision: &str, ready: &str) -> Value {
        json!({"metadata": {"labels": {names::SERVICE: "db"}, "annotations": {names::REVISION: revision}},
            "status": {"conditions": [{"type": "Ready", "status": ready}], "containerStatuses": [{"state": {"running": {}}}]}})
    }

    #[test]
    fn old_pods_and_a_stale_status_do_not_count() {
        let mut deployment = json!({"kind": "Deployment", "metadata": {"name": "db", "generation": 2},
            "spec": {"replicas": 1, "template": {"metadata": {"annotations": {names::REVISION: "new"}}}},
            "status": {"observedGeneration": 2, "replicas": 1, "updatedReplicas": 1, "availableReplicas": 1}});
        let phase = |deployment: &Value, pod: Value| ServiceState::new(deployment, &[pod]).phase();
        assert_eq!(phase(&deployment, pod("old", "True")), Phase::Pending);
        assert_eq!(phase(&deployment, pod("new", "False")), Phase::Started);
        assert_eq!(phase(&deployment, pod("new", "True")), Phase::Healthy);
        deployment["metadata"]["generation"] = json!(3);
        assert_eq!(phase(&deployment, pod("new", "True")), Phase::Started);
    }
}
