//! A Deployment, DaemonSet, Job, ReplicaSet or StatefulSet, as commands read it.

use serde::Deserialize;
use serde_json::Value;

use super::{Conditions, Metadata, Pod};

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Workload {
    pub(crate) kind: String,
    pub(crate) metadata: Metadata,
    pub(crate) spec: WorkloadSpec,
    pub(crate) status: WorkloadStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct WorkloadSpec {
    /// Zero for a DaemonSet or Job.
    pub(crate) replicas: u64,
    /// The input of `LabelSelector::from_object`.
    pub(crate) selector: Value,
    pub(crate) template: Pod,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct WorkloadStatus {
    pub(crate) observed_generation: i64,
    pub(crate) conditions: Conditions,
    // The counts of a Deployment.
    pub(crate) replicas: u64,
    pub(crate) updated_replicas: u64,
    pub(crate) available_replicas: u64,
    // The counts of a DaemonSet.
    pub(crate) desired_number_scheduled: u64,
    pub(crate) updated_number_scheduled: u64,
    pub(crate) number_available: u64,
}

impl Workload {
    pub(crate) fn name(&self) -> &str {
        &self.metadata.name
    }
}
