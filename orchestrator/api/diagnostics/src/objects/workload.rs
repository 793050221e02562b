//! The views of workloads and of the objects that scale and protect them.

use serde_json::Value;

use super::pod::PodSpec;
use super::{Conditions, ConditionsStatus, Named, Object, Time};

/// An object of any kind in [`crate::workload::KINDS`]. Fields that the kind lacks stay empty.
pub(crate) type Workload = Object<WorkloadSpec, WorkloadStatus>;
pub(crate) type Autoscaler = Object<AutoscalerSpec, ConditionsStatus>;
pub(crate) type DisruptionBudget = Object<DisruptionBudgetSpec, DisruptionBudgetStatus>;

views! {
    struct WorkloadSpec {
        replicas: usize,
        paused: bool,
        update_strategy: UpdateStrategy,
        service_name: String,
        volume_claim_templates: Vec<ClaimTemplate>,
        template: PodTemplate,
        suspend: bool,
        parallelism: usize,
        completions: Option<usize>,
        schedule: String,
        time_zone: Option<String>,
        concurrency_policy: String,
        job_template: Option<JobTemplate>,
    }

    struct UpdateStrategy {
        #[serde(rename = "type")]
        kind: String,
    }

    struct ClaimTemplate {
        metadata: Named,
    }

    struct PodTemplate {
        spec: PodSpec,
    }

    struct JobTemplate {
        spec: JobTemplateSpec,
    }

    struct JobTemplateSpec {
        template: PodTemplate,
    }

    struct WorkloadStatus {
        conditions: Conditions,
        replicas: usize,
        ready_replicas: usize,
        updated_replicas: usize,
        current_revision: String,
        desired_number_scheduled: usize,
        current_number_scheduled: usize,
        updated_number_scheduled: usize,
        succeeded: usize,
        last_schedule_time: Time,
    }

    struct ControllerRevision {
        revision: Option<i64>,
        /// A patch of the workload that contains its pod template.
        data: Value,
    }

    struct AutoscalerSpec {
        scale_target_ref: Named,
    }

    struct DisruptionBudgetSpec {
        /// For `LabelSelector::from_object`.
        selector: Value,
    }

    struct DisruptionBudgetStatus {
        disruptions_allowed: i64,
        desired_healthy: i64,
        current_healthy: i64,
    }
}

impl Workload {
    /// The spec in the pod template.
    pub(crate) fn pod_spec(&self) -> &PodSpec {
        match &self.spec.job_template {
            Some(job) => &job.spec.template.spec,
            None => &self.spec.template.spec,
        }
    }

    /// The names of a StatefulSet's volume claim templates.
    pub(crate) fn claim_template_names(&self) -> impl Iterator<Item = &str> {
        self.spec.volume_claim_templates.iter().map(|template| template.metadata.name.as_str())
    }
}

/// Returns the complete pod template of a workload.
pub(crate) fn find_template(workload: &Value) -> &Value {
    &workload["spec"].get("jobTemplate").unwrap_or(workload)["spec"]["template"]
}

/// Decodes the spec of a workload's pod template completely, for the checks that are shared with the node agent.
pub(crate) fn decode_template_spec(
    workload: &Value,
) -> Option<podium_types::k8s::api::core::v1::PodSpec> {
    podium_types::object::from_value(&find_template(workload)["spec"]).ok()
}
