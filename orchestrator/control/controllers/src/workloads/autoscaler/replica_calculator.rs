//! HPA replica calculator: the replica count that brings every metric to its target.
//!
//! Missing data dampens scaling: a pod without metrics counts as idle on scale-up, and as at its target on scale-down.
//! A metric that is entirely unavailable blocks scale-down.

use std::time::Duration;

use podium_types::k8s::api::autoscaling::v2::{
    HorizontalPodAutoscalerSpec, MetricSpec, MetricTarget,
};
use podium_types::kinds::autoscaling::metric_query::MetricResult;
use podium_types::quantity::QuantityError;
use podium_types::{Now, Quantity};
use serde_json::{Value, json};

use super::behavior::Direction;
use super::{ConditionReason, Recommendation, Summaries, custom_metrics};
use crate::pod::{LongRunningContainer, Pod, remaining_delay};

/// The period after a pod becomes ready during which its average usage still includes its startup.
const WARM_UP_PERIOD: Duration = Duration::from_secs(10);

/// The pods of a workload.
pub(super) struct TargetPods<'a> {
    pub(super) pods: Vec<&'a Pod>,
    pub(super) summaries: &'a Summaries,
    /// One response per custom or external metric, in spec order.
    pub(super) metric_results: &'a [MetricResult],
    pub(super) now: Now,
}

struct Metric<'a> {
    resource: &'a str,
    /// The container to measure; `None` for the whole pod.
    container: Option<&'a str>,
    target: &'a MetricTarget,
}

/// Totals for a group of pods, in millicores, milli-units of a custom metric, or bytes.
#[derive(Default)]
pub(super) struct UsageSum {
    pub(super) pods: f64,
    pub(super) used: f64,
    /// The pods' usage when the metric is at its target.
    pub(super) target_usage: f64,
}

/// The usage of a workload's pods, split by whether they have a value for the metric.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) measured: UsageSum,
    pub(super) unmeasured: UsageSum,
}

/// The result of one metric.
pub(super) struct Proposal {
    /// The replica count that would bring the metric to its target.
    pub(super) replicas: i32,
    /// The metric's `current` value for the HPA's status.
    pub(super) current: Value,
}

/// The reason why a metric is unavailable.
#[derive(Debug, thiserror::Error)]
pub(super) enum MetricError<'a> {
    #[error("pod {pod} does not have the container that the metric names")]
    NoContainer { pod: &'a str },
    #[error("missing request for {resource} in container {container}")]
    NoRequest { resource: &'a str, container: &'a str },
    #[error("no metrics are available for any ready pod")]
    NoMeasuredPod,
    #[error("the metric has no target value")]
    NoTarget,
    #[error(transparent)]
    InvalidTarget(QuantityError),
    #[error("the metrics API returned no value")]
    NoSamples,
    /// The query to the metrics API failed with this message.
    #[error("{0}")]
    Query(&'a str),
}

impl<'a> TargetPods<'a> {
    /// Returns the desired replica count and records the underlying metrics in `recommendation`.
    pub(super) fn compute_replicas(
        &self,
        spec: &HorizontalPodAutoscalerSpec,
        recommendation: &mut Recommendation,
    ) -> i32 {
        let current_replicas = recommendation.from;
        let mut highest = None;
        let mut responses = self.metric_results.iter();
        for metric in spec.metrics.iter().flatten() {
            let (replicas, status) = if let Some(metric) = Metric::from_spec(metric) {
                let proposal = match self.sum_usage(&metric) {
                    Ok(usage) => Proposal {
                        replicas: scale_to_target(spec, current_replicas, &usage),
                        current: metric.build_current_value(&usage.measured),
                    },
                    Err(error) => recommendation
                        .record_failure(("FailedGetResourceMetric", error.to_string())),
                };
                (proposal.replicas, metric.build_status(&proposal.current))
            } else if let Some(metric) = custom_metrics::Metric::from_spec(metric)
                && let Some(response) = responses.next()
            {
                let proposal = match response {
                    Ok(samples) => metric.propose(spec, current_replicas, &self.pods, samples),
                    Err(message) => Err(MetricError::Query(message)),
                };
                let proposal = proposal.unwrap_or_else(|error| {
                    recommendation.record_failure(metric.describe_failure(&error))
                });
                (proposal.replicas, metric.build_status(&proposal.current))
            } else {
                continue;
            };
            recommendation.metrics.push(status);
            highest = highest.max(Some(replicas));
        }
        highest.unwrap_or(current_replicas)
    }

    /// Sums a resource metric's usage and target over the pods. Fails if a pod lacks the container or its request, or
    /// if no pod is measured.
    fn sum_usage(&self, metric: &Metric<'a>) -> Result<Usage, MetricError<'a>> {
        let mut usage = Usage::default();
        for &pod in &self.pods {
            let is_selected = |container: &&LongRunningContainer| {
                metric.container.is_none_or(|name| name == container.name)
            };
            let containers: Vec<&LongRunningContainer> =
                pod.spec.containers.iter().filter(is_selected).collect();
            if containers.is_empty() {
                return Err(MetricError::NoContainer { pod: &pod.key.name });
            }
            let used: Option<f64> = containers
                .iter()
                .map(|container| self.read_usage(pod, container, metric.resource))
                .sum();
            usage.add_pod(used, metric.target_usage(&containers)?);
        }
        if usage.measured.pods == 0.0 {
            return Err(MetricError::NoMeasuredPod);
        }
        Ok(usage)
    }

    /// Returns a container's usage in millicores or bytes. `None` if it has no stats, or its pod is unready or warming
    /// up.
    fn read_usage(
        &self,
        pod: &Pod,
        container: &LongRunningContainer,
        resource: &str,
    ) -> Option<f64> {
        if remaining_delay(WARM_UP_PERIOD, pod.ready_since?, self.now).is_some() {
            return None;
        }
        // Trust only the stats from the pod's own node.
        let mut node_pods = self.summaries.get(&pod.node)?.pods.iter();
        let stats = node_pods.find(|stats| stats.pod_ref.uid == *pod.metadata.uid)?;
        let load = &stats.containers.iter().find(|stats| stats.name == container.name)?.load;
        match resource {
            "cpu" => Some(load.cpu.usage_nano_cores? as f64 / 1e6),
            _ => Some(load.memory.working_set_bytes as f64),
        }
    }
}

impl Usage {
    /// Adds a pod. `used` is `None` if the pod has no value for the metric.
    pub(super) fn add_pod(&mut self, used: Option<f64>, target_usage: f64) {
        let sum = if used.is_some() { &mut self.measured } else { &mut self.unmeasured };
        sum.pods += 1.0;
        sum.used += used.unwrap_or_default();
        sum.target_usage += target_usage;
    }
}

impl Recommendation {
    /// Records that a metric is unavailable, and returns a proposal of the current replica count in its place.
    fn record_failure(&mut self, failure: ConditionReason) -> Proposal {
        self.failure = Some(failure);
        Proposal { replicas: self.from, current: json!({}) }
    }
}

/// Returns the replica count that brings the usage to its target, or the current count if the usage is within the
/// tolerance.
pub(super) fn scale_to_target(
    spec: &HorizontalPodAutoscalerSpec,
    current_replicas: i32,
    Usage { measured, unmeasured }: &Usage,
) -> i32 {
    let target_usage = measured.target_usage + unmeasured.target_usage;
    let pods = measured.pods + unmeasured.pods;
    let replicas_for = |used: f64| (used * pods / target_usage).ceil() as i32;
    let low_estimate = measured.used;
    let high_estimate = measured.used + unmeasured.target_usage;
    // During a rollout the pod count can differ from the replica count.
    if low_estimate > target_usage * (1.0 + Direction::Up.tolerance(spec)) {
        replicas_for(low_estimate).max(current_replicas)
    } else if high_estimate < target_usage * (1.0 - Direction::Down.tolerance(spec)) {
        replicas_for(high_estimate).min(current_replicas)
    } else {
        current_replicas
    }
}

impl<'a> Metric<'a> {
    fn from_spec(spec: &'a MetricSpec) -> Option<Self> {
        if let Some(source) = &spec.resource {
            return Some(Self { resource: &source.name, container: None, target: &source.target });
        }
        let source = spec.container_resource.as_ref()?;
        Some(Self {
            resource: &source.name,
            container: Some(&source.container),
            target: &source.target,
        })
    }

    /// Returns the target usage of these containers of one pod.
    fn target_usage(
        &self,
        containers: &[&'a LongRunningContainer],
    ) -> Result<f64, MetricError<'a>> {
        let resource = self.resource;
        if let Some(amount) = &self.target.average_value {
            let amount = Quantity::parse(&amount.0).map_err(MetricError::InvalidTarget)?;
            let amount = if resource == "cpu" { amount.milli_value() } else { amount.value() };
            return Ok(amount as f64);
        }
        let percent = f64::from(self.target.average_utilization.unwrap_or(100));
        let targets = containers.iter().map(|&container| match container.requests.get(resource) {
            0 => Err(MetricError::NoRequest { resource, container: &container.name }),
            request => Ok(request as f64 * percent / 100.0),
        });
        targets.sum()
    }

    fn build_current_value(&self, measured: &UsageSum) -> Value {
        let amount =
            if self.resource == "cpu" { Quantity::from_milli } else { Quantity::from_bytes };
        let mut current =
            json!({"averageValue": amount((measured.used / measured.pods) as i64).to_string()});
        if let Some(percent) = self.target.average_utilization {
            current["averageUtilization"] =
                json!((measured.used * f64::from(percent) / measured.target_usage) as i32);
        }
        current
    }

    fn build_status(&self, current: &Value) -> Value {
        let mut source = json!({"name": self.resource, "current": current});
        let Some(container) = self.container else {
            return json!({"type": "Resource", "resource": source});
        };
        source["container"] = container.into();
        json!({"type": "ContainerResource", "containerResource": source})
    }
}
