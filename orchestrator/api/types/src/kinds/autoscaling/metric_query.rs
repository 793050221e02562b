//! Queries from the HorizontalPodAutoscaler controller to the API server, for data that is neither in the controllers'
//! cache nor reported by the nodes: custom and external metrics, and the scale of custom resources.

use crate::ObjectKey;

/// All queries of one autoscaler in one sync.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsRequest {
    /// The HPA. All queries are scoped to its namespace.
    pub autoscaler: ObjectKey,
    /// The scale target, if it is a custom resource.
    pub target: Option<ObjectRef>,
    /// The metric queries.
    pub queries: Vec<MetricQuery>,
}

/// A version-independent object reference from an HPA.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectRef {
    /// Empty for the core group.
    pub group: String,
    /// The object's kind, such as `Deployment`.
    pub kind: String,
    pub name: String,
}

/// A query for one metric.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricQuery {
    /// The metric name.
    pub metric: String,
    /// A serialized label selector for the metric's series.
    pub series: String,
    pub subject: MetricSubject,
}

/// The subject of a metric.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetricSubject {
    /// Each pod that this label selector selects.
    Pods(String),
    /// One object.
    Object(ObjectRef),
    /// An external metric.
    External,
}

/// The results of a [`MetricsRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsResponse {
    /// The original request.
    pub request: MetricsRequest,
    /// The target's scale or an error message, if a target was requested.
    pub scale: Option<Result<Scale, String>>,
    /// One result per metric query.
    pub results: Vec<MetricResult>,
}

/// The values of a metric, or an error message.
pub type MetricResult = Result<Vec<MetricSample>, String>;

/// One value of a metric.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricSample {
    /// The name of the described object; empty for external metrics.
    pub object_name: String,
    /// The value, in thousandths.
    pub value_milli: i64,
}

/// An object's `scale` subresource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scale {
    pub key: ObjectKey,
    pub uid: String,
    /// The generation at which the replica count was read.
    pub generation: Option<i64>,
    /// The desired replica count.
    pub replicas: i32,
    /// The serialized label selector of the pods.
    pub selector: String,
}
