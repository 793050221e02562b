//! Client of `custom.metrics.k8s.io` and `external.metrics.k8s.io` for the HorizontalPodAutoscaler (HPA).
//!
//! Users write the metric queries in their HPAs, but the queries run with the controller's privileges. Each query is therefore confined to
//! the HPA's namespace, and a user-supplied name cannot span more than one URL path segment.

use std::time::Duration;

use podium_types::kinds::autoscaling::metric_query::{
    MetricQuery, MetricResult, MetricSample, MetricSubject,
};
use podium_types::{Quantity, names};
use serde::Deserialize;
use serde_json::Value;

use super::Aggregator;
use super::identity::escaped;
use crate::scaling;

/// API groups and their supported versions, preferred first.
const CUSTOM: (&str, &[&str]) = ("custom.metrics.k8s.io", &["v1beta2", "v1beta1"]);
const EXTERNAL: (&str, &[&str]) = ("external.metrics.k8s.io", &["v1beta1"]);

/// Query timeout, including queueing. Shorter than the autoscaler's ten-second sync period.
const QUERY_TIMEOUT: Duration = Duration::from_secs(8);

/// Response fields common to all versions of both groups.
#[derive(Deserialize)]
struct Values {
    items: Option<Vec<Item>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Item {
    #[serde(default)]
    described_object: DescribedObject,
    value: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DescribedObject {
    name: String,
}

impl Aggregator {
    /// Fetches a metric's values in a namespace, with a timeout.
    ///
    /// # Errors
    /// Returns a message for the autoscaler's condition.
    pub async fn read_metric(&self, namespace: &str, question: &MetricQuery) -> MetricResult {
        let (group, versions) = match question.about {
            MetricSubject::External => EXTERNAL,
            MetricSubject::Pods(_) | MetricSubject::Object(_) => CUSTOM,
        };
        let server =
            versions.iter().find_map(|it| self.server(group, it).filter(|it| it.is_available));
        let server = server.ok_or_else(|| format!("no APIService of {group} is available"))?;
        let path = format!("/{}/namespaces/{namespace}/{}", server.path(), self.rest(question)?);
        let ask = async {
            let _turn = self.metric_queries.acquire(namespace).await;
            self.get(&server, &scaling::user(), &path, QUERY_TIMEOUT).await
        };
        let late = |_| format!("the metrics API did not respond within {QUERY_TIMEOUT:?}");
        let values: Values = tokio::time::timeout(QUERY_TIMEOUT, ask).await.map_err(late)??;
        values.items.unwrap_or_default().into_iter().map(reading).collect()
    }

    /// Builds the part of the URL after the namespace.
    fn rest(&self, MetricQuery { metric, series, about }: &MetricQuery) -> Result<String, String> {
        let (metric, series) = (segment(metric)?, escaped(series));
        let of = match about {
            MetricSubject::External => return Ok(format!("{metric}?labelSelector={series}")),
            MetricSubject::Pods(pods) => {
                let pods = escaped(pods);
                return Ok(format!(
                    "pods/*/{metric}?labelSelector={pods}&metricLabelSelector={series}"
                ));
            }
            // Always use the autoscaler's own namespace, whatever name is given.
            MetricSubject::Object(named) if named.group.is_empty() && named.kind == "Namespace" => {
                "metrics".to_owned()
            }
            MetricSubject::Object(named) => {
                let resource = scaling::resource_of(&self.pipeline, named)?;
                format!("{}/{}", resource.names, segment(&named.name)?)
            }
        };
        Ok(format!("{of}/{metric}?metricLabelSelector={series}"))
    }
}

fn segment(name: &str) -> Result<String, String> {
    match names::path_segment(name).first() {
        Some(reason) => Err(format!("invalid metric query: a name {reason}")),
        None => Ok(escaped(name)),
    }
}

fn reading(item: Item) -> Result<MetricSample, String> {
    let value = match &item.value {
        Value::String(text) => Quantity::parse(text),
        other => Quantity::parse(&other.to_string()),
    };
    let value = value.map_err(|_| "a metric value is not a valid quantity")?;
    Ok(MetricSample { of: item.described_object.name, value_milli: value.milli_value() })
}
