//! Workloads, and the objects that scale and protect them.

use serde_json::Value;

use crate::{Conditions, ConditionsStatus, Named, Object, Pod, PodSpec, Reference, Time};

/// An object of any built-in kind with a pod template. Fields that the kind lacks stay empty.
pub type Workload = Object<WorkloadSpec, WorkloadStatus>;
pub type Autoscaler = Object<AutoscalerSpec, ConditionsStatus>;
pub type DisruptionBudget = Object<DisruptionBudgetSpec, DisruptionBudgetStatus>;

views! {
    struct WorkloadSpec {
        replicas: u64,
        /// For `LabelSelector::from_object`.
        selector: Value,
        paused: bool,
        update_strategy: UpdateStrategy,
        service_name: String,
        volume_claim_templates: Vec<ClaimTemplate>,
        template: Pod,
        suspend: bool,
        parallelism: u64,
        completions: Option<u64>,
        schedule: String,
        time_zone: Option<String>,
        concurrency_policy: String,
        job_template: Option<JobTemplate>,
    }

    struct UpdateStrategy {
        r#type: String,
    }

    struct ClaimTemplate {
        metadata: Named,
    }

    struct JobTemplate {
        spec: JobTemplateSpec,
    }

    struct JobTemplateSpec {
        template: Pod,
    }

    struct WorkloadStatus {
        observed_generation: i64,
        conditions: Conditions,
        replicas: u64,
        ready_replicas: u64,
        updated_replicas: u64,
        available_replicas: u64,
        current_revision: String,
        desired_number_scheduled: u64,
        current_number_scheduled: u64,
        updated_number_scheduled: u64,
        number_available: u64,
        succeeded: u64,
        uncounted_terminated_pods: UncountedPods,
        last_schedule_time: Time,
    }

    struct UncountedPods {
        succeeded: Vec<String>,
    }

    struct ControllerRevision {
        revision: Option<i64>,
        /// A patch of the workload that contains its pod template.
        data: Value,
    }

    struct AutoscalerSpec {
        scale_target_ref: Reference,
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
    pub fn pod_spec(&self) -> &PodSpec {
        match &self.spec.job_template {
            Some(job) => &job.spec.template.spec,
            None => &self.spec.template.spec,
        }
    }

    /// The names of a StatefulSet's volume claim templates.
    pub fn claim_template_names(&self) -> impl Iterator<Item = &str> {
        self.spec.volume_claim_templates.iter().map(|template| template.metadata.name.as_str())
    }
}
