//! Client of `custom.metrics.k8s.io` and `external.metrics.k8s.io` for the HorizontalPodAutoscaler (HPA).
//!
//! Users write the metric queries in their HPAs, but the queries run with the controller's privileges. Each query is
//! therefore confined to the HPA's namespace, and a user-supplied name cannot span more than one URL path segment.

use std::time::Duration;

use podium_types::kinds::autoscaling::metric_query::{
    MetricQuery, MetricResult, MetricSample, MetricSubject,
};
use podium_types::{Quantity, names};
use serde::Deserialize;
use serde_json::Value;

use super::Aggregator;
use super::error::BackendError;
use super::identity::escape;
use crate::scaling;

/// The custom and external metrics API groups, each with its supported versions, preferred first.
const CUSTOM: (&str, &[&str]) = ("custom.metrics.k8s.io", &["v1beta2", "v1beta1"]);
const EXTERNAL: (&str, &[&str]) = ("external.metrics.k8s.io", &["v1beta1"]);

/// Query timeout, including queueing. Shorter than the autoscaler's ten-second sync period.
const QUERY_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug, thiserror::Error)]
enum MetricError {
    #[error("no APIService of {0} is available")]
    Unavailable(&'static str),
    #[error("{0}")]
    UnknownKind(String),
    #[error("invalid metric query: a name {0}")]
    InvalidName(String),
    #[error("the metrics API did not respond within {:?}", QUERY_TIMEOUT)]
    TimedOut,
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error("a metric value is not a valid quantity")]
    InvalidValue,
}

/// The response fields common to all versions of the custom and external metrics APIs.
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
    pub async fn read_metric(&self, namespace: &str, query: &MetricQuery) -> MetricResult {
        self.fetch_samples(namespace, query).await.map_err(|error| error.to_string())
    }

    /// Queries the preferred version of the metrics API that is available.
    async fn fetch_samples(
        &self,
        namespace: &str,
        query: &MetricQuery,
    ) -> Result<Vec<MetricSample>, MetricError> {
        let (group, versions) = match query.subject {
            MetricSubject::External => EXTERNAL,
            MetricSubject::Pods(_) | MetricSubject::Object(_) => CUSTOM,
        };
        let server = versions
            .iter()
            .find_map(|version| self.server(group, version).filter(|server| server.is_available));
        let server = server.ok_or(MetricError::Unavailable(group))?;
        let path =
            format!("/{}/namespaces/{namespace}/{}", server.path(), self.format_path(query)?);
        let fetching = async {
            let _permit = self.metric_queries.acquire(namespace).await;
            self.get(&server, &scaling::user(), &path, QUERY_TIMEOUT).await
        };

        let values: Values = tokio::time::timeout(QUERY_TIMEOUT, fetching)
            .await
            .map_err(|_| MetricError::TimedOut)??;
        values.items.unwrap_or_default().into_iter().map(parse_sample).collect()
    }

    /// Builds the part of the URL after the namespace.
    fn format_path(
        &self,
        MetricQuery { metric, series, subject: about }: &MetricQuery,
    ) -> Result<String, MetricError> {
        let metric = escape_segment(metric)?;
        let series = escape(series);
        let subject = match about {
            MetricSubject::External => return Ok(format!("{metric}?labelSelector={series}")),
            MetricSubject::Pods(pods) => {
                let pods = escape(pods);
                return Ok(format!(
                    "pods/*/{metric}?labelSelector={pods}&metricLabelSelector={series}"
                ));
            }
            // Always use the autoscaler's own namespace, whatever name is given.
            MetricSubject::Object(reference)
                if reference.group.is_empty() && reference.kind == "Namespace" =>
            {
                "metrics".to_owned()
            }
            MetricSubject::Object(reference) => {
                let resource = scaling::resource_of(&self.pipeline, reference)
                    .map_err(|error| MetricError::UnknownKind(error.to_string()))?;
                format!("{}/{}", resource.names, escape_segment(&reference.name)?)
            }
        };
        Ok(format!("{subject}/{metric}?metricLabelSelector={series}"))
    }
}

fn escape_segment(name: &str) -> Result<String, MetricError> {
    match names::path_segment(name).first() {
        Some(reason) => Err(MetricError::InvalidName(reason.to_string())),
        None => Ok(escape(name)),
    }
}

fn parse_sample(item: Item) -> Result<MetricSample, MetricError> {
    let value = match &item.value {
        Value::String(text) => Quantity::parse(text),
        other => Quantity::parse(&other.to_string()),
    };
    let value = value.map_err(|_| MetricError::InvalidValue)?;
    Ok(MetricSample { object_name: item.described_object.name, value_milli: value.milli_value() })
}
