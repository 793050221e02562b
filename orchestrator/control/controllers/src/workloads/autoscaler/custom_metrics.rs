//! Custom and external HPA metrics (`Pods`, `Object`, `External`): builds the queries and computes the desired replica
//! count.

use std::collections::BTreeMap;

use podium_types::k8s::api::autoscaling::v2::{
    CrossVersionObjectReference, HorizontalPodAutoscalerSpec as Spec, MetricIdentifier, MetricSpec,
    MetricTarget,
};
use podium_types::kinds::autoscaling::metric_query::{MetricQuery, MetricSample, MetricSubject};
use podium_types::{LabelSelector, Quantity};
use serde_json::{Value, json};

use super::replica_calculator::{MetricError, Proposal, Usage, UsageSum, scale_to_target};
use super::target::named;
use crate::pod::Pod;

/// A custom or external metric of an HPA.
pub(super) struct Metric<'a> {
    source: Source<'a>,
    identifier: &'a MetricIdentifier,
    target: &'a MetricTarget,
}

enum Source<'a> {
    Pods,
    Object(&'a CrossVersionObjectReference),
    External,
}

impl<'a> Metric<'a> {
    pub(super) fn from_spec(spec: &'a MetricSpec) -> Option<Self> {
        let (source, identifier, target) = match (&spec.pods, &spec.object, &spec.external) {
            (Some(pods), ..) => (Source::Pods, &pods.metric, &pods.target),
            (_, Some(object), _) => {
                (Source::Object(&object.described_object), &object.metric, &object.target)
            }
            (.., Some(external)) => (Source::External, &external.metric, &external.target),
            (None, None, None) => return None,
        };
        Some(Self { source, identifier, target })
    }

    /// Builds the metric query for a workload with this pod selector.
    pub(super) fn query(&self, pods: &LabelSelector) -> MetricQuery {
        let about = match self.source {
            Source::Pods => MetricSubject::Pods(pods.to_string()),
            Source::Object(reference) => MetricSubject::Object(named(reference)),
            Source::External => MetricSubject::External,
        };
        // Validation rejects unparsable selectors.
        let series = LabelSelector::from_object(&json!(self.identifier.selector));
        let series = series.map(|selector| selector.to_string()).unwrap_or_default();
        MetricQuery { metric: self.identifier.name.clone(), series, subject: about }
    }

    /// Returns the replica count that would bring the metric to its target, and the metric's current value.
    pub(super) fn propose(
        &self,
        spec: &Spec,
        current_replicas: i32,
        pods: &[&Pod],
        samples: &[MetricSample],
    ) -> Result<Proposal, MetricError<'static>> {
        let is_average = self.target.type_ == "AverageValue";
        let amount = if is_average { &self.target.average_value } else { &self.target.value };
        let amount = amount.as_ref().and_then(|amount| Quantity::parse(&amount.0).ok());
        let target = amount.ok_or(MetricError::NoTarget)?.milli_value() as f64;
        if samples.is_empty() {
            return Err(MetricError::NoSamples);
        }
        let used: f64 = samples.iter().map(|sample| sample.value_milli as f64).sum();
        let replicas = f64::from(current_replicas);
        let fully_measured = |measured| Usage { measured, unmeasured: UsageSum::default() };
        let usage = match self.source {
            Source::Pods => sum_pod_samples(pods, samples, target)?,
            _ if is_average => {
                fully_measured(UsageSum { pods: replicas, used, target_usage: target * replicas })
            }
            // Scale up from the ready pods only, so that no more replicas are requested while the last ones are
            // starting.
            _ if used > target => {
                let ready = pods.iter().filter(|pod| pod.ready()).count();
                fully_measured(UsageSum { pods: ready as f64, used, target_usage: target })
            }
            _ => fully_measured(UsageSum { pods: replicas, used, target_usage: target }),
        };
        let (field, divisor) =
            if is_average { ("averageValue", usage.measured.pods) } else { ("value", 1.0) };
        let value = Quantity::from_milli((usage.measured.used / divisor) as i64).to_string();
        let replicas = scale_to_target(spec, current_replicas, &usage).max(0);
        Ok(Proposal { replicas, current: json!({field: value}) })
    }

    /// Returns the condition reason and message for an unavailable metric.
    pub(super) fn describe_failure(&self, error: &MetricError<'_>) -> super::ConditionReason {
        let reason = match self.source {
            Source::Pods => "FailedGetPodsMetric",
            Source::Object(_) => "FailedGetObjectMetric",
            Source::External => "FailedGetExternalMetric",
        };
        (reason, format!("unable to get metric {}: {error}", self.identifier.name))
    }

    pub(super) fn build_status(&self, current: &Value) -> Value {
        let mut source = json!({"metric": self.identifier, "current": current});
        match self.source {
            Source::Pods => json!({"type": "Pods", "pods": source}),
            Source::External => json!({"type": "External", "external": source}),
            Source::Object(reference) => {
                source["describedObject"] = json!(reference);
                json!({"type": "Object", "object": source})
            }
        }
    }
}

/// Sums a `Pods` metric. A pod that is not ready counts as unmeasured, and samples of pods outside the workload are
/// ignored.
fn sum_pod_samples(
    pods: &[&Pod],
    samples: &[MetricSample],
    target: f64,
) -> Result<Usage, MetricError<'static>> {
    let values: BTreeMap<&str, i64> =
        samples.iter().map(|sample| (&*sample.object_name, sample.value_milli)).collect();
    let mut usage = Usage::default();
    for pod in pods {
        let value = if pod.ready() { values.get(&*pod.key.name) } else { None };
        usage.add_pod(value.map(|value| *value as f64), target);
    }
    if usage.measured.pods == 0.0 {
        return Err(MetricError::NoMeasuredPod);
    }
    Ok(usage)
}
