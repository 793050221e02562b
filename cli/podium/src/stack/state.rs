//! The state of a service, from its workload and pods. Does no I/O.

use podium_compose::Condition;
use podium_types::image_volumes::Mismatch;
use podium_types::stack_annotations::{FINISH_ON_SUCCESS, FINISHED_REPLICAS};

use crate::cluster::objects::{Pod, Workload};

/// The reasons for which a container waits for an image that the node cannot get.
pub(super) const PULL_FAILURES: [&str; 4] =
    ["ErrImageNeverPull", "ErrImagePull", "ImagePullBackOff", "InvalidImageName"];
/// The other reasons for which a container waits until somebody changes something.
pub(super) const CREATE_FAILURES: [&str; 2] =
    ["CreateContainerConfigError", "CreateContainerError"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Pending,
    /// A container of the current revision runs.
    Started,
    /// All pods have the current revision and are ready.
    Healthy,
    Completed,
    /// `podium stack stop` has stopped it.
    Stopped,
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
            Self::Stopped => "stopped",
            Self::Failed => "failed",
        }
    }
}

pub(super) struct ServiceState<'a> {
    workload: &'a Workload,
    /// The pods of the current revision that are not terminating.
    pub(super) pods: Vec<&'a Pod>,
}

impl<'a> ServiceState<'a> {
    pub(super) fn new(workload: &'a Workload, pods: impl IntoIterator<Item = &'a Pod>) -> Self {
        let current = pods.into_iter().filter(|Pod { metadata, .. }| {
            metadata.service() == workload.name()
                && metadata.revision() == workload.revision()
                && !metadata.is_terminating()
        });
        Self { workload, pods: current.collect() }
    }

    pub(super) fn phase(&self) -> Phase {
        let Workload { kind, metadata, spec, status } = self.workload;
        let ready = self.pods.iter().filter(|pod| pod.is_ready()).count() as u64;
        let is_observed = status.observed_generation >= metadata.generation.unwrap_or_default();
        let all_equal = |wanted: u64, counts: &[u64]| {
            is_observed && ready >= wanted && counts.iter().all(|count| *count == wanted)
        };
        let is_healthy = match kind.as_str() {
            _ if self.workload.is_stopped() => return Phase::Stopped,
            _ if self.workload.has_finished() => return Phase::Completed,
            "Job" if status.conditions.is_true("Failed") => return Phase::Failed,
            "Job" => ready > 0,
            "DaemonSet" => {
                let wanted = status.desired_number_scheduled;
                wanted > 0
                    && all_equal(
                        wanted,
                        &[status.updated_number_scheduled, status.number_available],
                    )
            }
            _ => all_equal(
                spec.replicas,
                &[status.replicas, status.updated_replicas, status.available_replicas],
            ),
        };
        if is_healthy {
            Phase::Healthy
        } else if is_observed && status.conditions.has_reason("ProgressDeadlineExceeded") {
            Phase::Failed
        } else if self.pods.iter().any(|pod| pod.container_status().is_running()) {
            Phase::Started
        } else {
            Phase::Pending
        }
    }

    /// Whether a pod of a Deployment has exited with 0, and is not replaced.
    pub(super) fn has_exited(&self) -> bool {
        // Until the controller has removed the annotation, the pods are those of the previous run.
        if self.workload.metadata.annotation(FINISHED_REPLICAS).is_some() {
            return self.workload.has_finished();
        }
        let mut succeeded = self.pods.iter().filter(|pod| pod.status.phase == "Succeeded");
        succeeded.any(|pod| pod.metadata.annotation(FINISH_ON_SUCCESS).is_some())
    }

    pub(super) fn restarts(&self) -> u64 {
        self.pods.iter().map(|pod| pod.restarts()).sum()
    }

    /// Identifies the runs of the containers that have not passed their health check yet.
    pub(super) fn list_starting_runs(&self) -> Vec<String> {
        let starting = self.pods.iter().filter(|pod| {
            let status = pod.container_status();
            status.is_running() && status.started == Some(false)
        });
        starting.map(|pod| format!("{}/{}", pod.name(), pod.restarts())).collect()
    }

    /// Returns the volumes that the image needs, if a node refuses to start a container without them.
    pub(super) fn find_mismatch(&self) -> Option<Mismatch> {
        self.pods.iter().find_map(|pod| Mismatch::parse(pod.container_status().waiting_message()))
    }

    pub(super) fn is_unschedulable(&self) -> bool {
        self.pods.iter().any(|pod| pod.status.conditions.has_reason("Unschedulable"))
    }

    /// Whether the service makes no progress by itself.
    pub(super) fn is_blocked(&self) -> bool {
        let Workload { kind, status, .. } = self.workload;
        let has_no_machine = kind == "DaemonSet" && status.desired_number_scheduled == 0;
        has_no_machine
            || status.conditions.is_true("ReplicaFailure")
            || self.pods.iter().map(|pod| pod.container_status()).any(|container| {
                container.is_waiting_for(&PULL_FAILURES)
                    || container.is_waiting_for(&CREATE_FAILURES)
            })
    }
}

#[cfg(test)]
mod tests {
    use podium_compose::names;
    use serde_json::{Value, json};

    use super::*;
    use crate::connect::api::decode;

    fn pod(revision: &str, ready: &str) -> Value {
        json!({"metadata": {"labels": {names::SERVICE: "db"}, "annotations": {names::REVISION: revision}},
            "status": {"conditions": [{"type": "Ready", "status": ready}], "containerStatuses": [{"state": {"running": {}}}]}})
    }

    #[test]
    fn old_pods_and_a_stale_status_do_not_count() {
        let mut deployment = json!({"kind": "Deployment", "metadata": {"name": "db", "generation": 2},
            "spec": {"replicas": 1, "template": {"metadata": {"annotations": {names::REVISION: "new"}}}},
            "status": {"observedGeneration": 2, "replicas": 1, "updatedReplicas": 1, "availableReplicas": 1}});
        let phase = |deployment: &Value, pod: Value| {
            ServiceState::new(&decode(deployment).unwrap(), &[decode(&pod).unwrap()]).phase()
        };
        assert_eq!(phase(&deployment, pod("old", "True")), Phase::Pending);
        assert_eq!(phase(&deployment, pod("new", "False")), Phase::Started);
        assert_eq!(phase(&deployment, pod("new", "True")), Phase::Healthy);
        deployment["metadata"]["generation"] = json!(3);
        assert_eq!(phase(&deployment, pod("new", "True")), Phase::Started);
    }

    #[test]
    fn deployment_without_replicas_has_finished_or_was_stopped() {
        let phase = |replicas: u64, annotations: Value| {
            let deployment = json!({"kind": "Deployment", "metadata": {"annotations": annotations}, "spec": {"replicas": replicas}});
            ServiceState::new(&decode(&deployment).unwrap(), &[]).phase()
        };
        let both = json!({FINISHED_REPLICAS: "1", names::STOPPED_REPLICAS: "1"});
        assert_eq!(phase(0, json!({FINISHED_REPLICAS: "1"})), Phase::Completed);
        assert_eq!([phase(0, both.clone()), phase(1, both)], [Phase::Stopped, Phase::Pending]);
    }

    #[test]
    fn daemon_set_is_healthy_once_every_machine_has_an_available_pod() {
        let pods = [decode(&pod("", "True")).unwrap()];
        let phase = |available: u64| {
            let set = json!({"kind": "DaemonSet", "metadata": {"name": "db"},
                "status": {"desiredNumberScheduled": 1, "updatedNumberScheduled": 1, "numberAvailable": available}});
            ServiceState::new(&decode(&set).unwrap(), &pods).phase()
        };
        assert_eq!([0, 1].map(phase), [Phase::Started, Phase::Healthy]);
    }
}
