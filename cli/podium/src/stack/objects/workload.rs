//! A Deployment, DaemonSet or Job, as the stack commands read it.

use podium_compose::names;
use serde::Deserialize;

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
    /// Only a Deployment has it.
    pub(crate) replicas: u64,
    pub(crate) template: Pod,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct WorkloadStatus {
    pub(crate) observed_generation: u64,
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

    pub(crate) fn revision(&self) -> &str {
        self.spec.template.metadata.annotation(names::REVISION)
    }

    pub(crate) fn image(&self) -> &str {
        &self.spec.template.container().image
    }
}
