//! How many replicas would bring every metric to its target.
//!
//! Doubt counts against a change: a pod that is not measured is taken for idle where the others ask for more replicas, and for as busy as
//! it should be where they ask for fewer. A metric that is not known at all lets none go.

use std::time::Duration;

use podium_types::k8s::api::autoscaling::v2::{
    HorizontalPodAutoscalerSpec, MetricSpec, MetricTarget,
};
use podium_types::kinds::autoscaling::metric_query::MetricResult;
use podium_types::{Now, Quantity};
use serde_json::{Value, json};

use super::behavior::Direction;
use super::{ConditionReason, Recommendation, Summaries, custom_metrics};
use crate::pod::{LongRunningContainer, Pod, rest_of};

/// For so long after a pod is ready, its average has its start in it.
const WARMING: Duration = Duration::from_secs(10);

/// The pods of a workload.
pub(super) struct TargetPods<'a> {
    pub(super) pods: Vec<&'a Pod>,
    pub(super) summaries: &'a Summaries,
    /// One for each metric that servers of others were asked for, in their order.
    pub(super) answers: &'a [MetricResult],
    pub(super) now: Now,
}

struct Metric<'a> {
    resource: &'a str,
    /// `None` for all of a pod.
    container: Option<&'a str>,
    target: &'a MetricTarget,
}

/// Of some pods together, in thousandths of a processor or of a custom metric, or in bytes.
#[derive(Default)]
pub(super) struct UsageSum {
    pub(super) pods: f64,
    pub(super) used: f64,
    /// What they use when the metric is at its target.
    pub(super) meant: f64,
}

impl TargetPods<'_> {
    /// Gives the number, and notes in the advice what it comes from.
    pub(super) fn demand(
        &self,
        spec: &HorizontalPodAutoscalerSpec,
        advice: &mut Recommendation,
    ) -> i32 {
        let mut most = None;
        let mut answers = self.answers.iter();
        for metric in spec.metrics.iter().flatten() {
            let (wanted, status) = if let Some(metric) = Metric::of(metric) {
                let found = self.sums(&metric).map(|[measured, others]| {
                    (replicas(spec, advice.from, &measured, &others), metric.current(&measured))
                });
                let found = found.map_err(|why| ("FailedGetResourceMetric", why));
                let (wanted, current) = advice.or_as_it_is(found);
                (wanted, metric.status(&current))
            } else if let Some(metric) = custom_metrics::Metric::of(metric)
                && let Some(answer) = answers.next()
            {
                let readings = answer.as_ref().map_err(String::clone);
                let found =
                    readings.and_then(|it| metric.demand(spec, (advice.from, &self.pods), it));
                let (wanted, current) =
                    advice.or_as_it_is(found.map_err(|why| metric.failure(&why)));
                (wanted, metric.status(&current))
            } else {
                continue;
            };
            advice.metrics.push(status);
            most = most.max(Some(wanted));
        }
        most.unwrap_or(advice.from)
    }

    /// Of the pods that are measured, and of the others.
    fn sums(&self, metric: &Metric<'_>) -> Result<[UsageSum; 2], String> {
        let [mut measured, mut others] = [UsageSum::default(), UsageSum::default()];
        for pod in &self.pods {
            let counts =
                |it: &&LongRunningContainer| metric.container.is_none_or(|name| name == it.name);
            let containers: Vec<&LongRunningContainer> =
                pod.spec.containers.iter().filter(counts).collect();
            if containers.is_empty() {
                return Err(format!("pod {} lacks the container that is measured", pod.key.name));
            }
            let used: Option<f64> =
                containers.iter().map(|it| self.used(pod, it, metric.resource)).sum();
            let sum = if used.is_some() { &mut measured } else { &mut others };
            sum.pods += 1.0;
            sum.used += used.unwrap_or_default();
            sum.meant += metric.meant(&containers)?;
        }
        if measured.pods == 0.0 {
            return Err("no pod is ready and has been measured".to_owned());
        }
        Ok([measured, others])
    }

    fn used(&self, pod: &Pod, container: &LongRunningContainer, resource: &str) -> Option<f64> {
        if rest_of(WARMING, pod.ready_since?, self.now).is_some() {
            return None;
        }
        // Only its own node is believed.
        let mut there = self.summaries.get(&pod.node)?.pods.iter();
        let stats = there.find(|it| it.pod_ref.uid == *pod.metadata.uid)?;
        let load = &stats.containers.iter().find(|it| it.name == container.name)?.load;
        match resource {
            "cpu" => Some(load.cpu.usage_nano_cores? as f64 / 1e6),
            _ => Some(load.memory.working_set_bytes as f64),
        }
    }
}

impl Recommendation {
    /// What a metric asks for and is. One that is not known asks for the replicas that there are.
    fn or_as_it_is(&mut self, found: Result<(i32, Value), ConditionReason>) -> (i32, Value) {
        found.unwrap_or_else(|why| {
            self.hindrance = Some(why);
            (self.from, json!({}))
        })
    }
}

pub(super) fn replicas(
    spec: &HorizontalPodAutoscalerSpec,
    present: i32,
    measured: &UsageSum,
    others: &UsageSum,
) -> i32 {
    let (meant, pods) = (measured.meant + others.meant, measured.pods + others.pods);
    let enough = |used: f64| (used * pods / meant).ceil() as i32;
    let (least, most) = (measured.used, measured.used + others.meant);
    // In a rollout there are more pods than replicas, or fewer.
    if least > meant * (1.0 + Direction::Up.tolerance(spec)) {
        enough(least).max(present)
    } else if most < meant * (1.0 - Direction::Down.tolerance(spec)) {
        enough(most).min(present)
    } else {
        present
    }
}

impl<'a> Metric<'a> {
    fn of(spec: &'a MetricSpec) -> Option<Self> {
        if let Some(it) = &spec.resource {
            return Some(Self { resource: &it.name, container: None, target: &it.target });
        }
        let it = spec.container_resource.as_ref()?;
        Some(Self { resource: &it.name, container: Some(&it.container), target: &it.target })
    }

    /// What these containers of one pod should use.
    fn meant(&self, containers: &[&LongRunningContainer]) -> Result<f64, String> {
        if let Some(amount) = &self.target.average_value {
            let amount = Quantity::parse(&amount.0).map_err(|error| error.to_string())?;
            return Ok(
                if self.resource == "cpu" { amount.milli_value() } else { amount.value() } as f64
            );
        }
        let percent = f64::from(self.target.average_utilization.unwrap_or(100));
        let share = |it: &&LongRunningContainer| match it.requests.get(self.resource) {
            0 => Err(format!("missing request for {} in container {}", self.resource, it.name)),
            request => Ok(request as f64 * percent / 100.0),
        };
        containers.iter().map(share).sum()
    }

    fn current(&self, measured: &UsageSum) -> Value {
        let amount =
            if self.resource == "cpu" { Quantity::from_milli } else { Quantity::from_bytes };
        let mut current =
            json!({"averageValue": amount((measured.used / measured.pods) as i64).to_string()});
        if let Some(percent) = self.target.average_utilization {
            current["averageUtilization"] =
                json!((measured.used * f64::from(percent) / measured.meant) as i32);
        }
        current
    }

    fn status(&self, current: &Value) -> Value {
        let mut source = json!({"name": self.resource, "current": current});
        let Some(container) = self.container else {
            return json!({"type": "Resource", "resource": source});
        };
        source["container"] = container.into();
        json!({"type": "ContainerResource", "containerResource": source})
    }
}
