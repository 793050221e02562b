//! What an autoscaler has to know that neither its leader's objects nor the nodes say: metrics of servers that others run, and the
//! scale of a custom resource. Controllers ask, and the API finds out.

use crate::ObjectKey;

/// All that one autoscaler asks in one round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsRequest {
    /// Who asks. Everything is of its namespace.
    pub autoscaler: ObjectKey,
    /// What it scales, if that is of a custom kind.
    pub target: Option<ObjectRef>,
    /// Its metrics.
    pub questions: Vec<MetricQuery>,
}

/// An object as an autoscaler names it, in whatever version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectRef {
    /// Empty for core.
    pub group: String,
    /// `Deployment`
    pub kind: String,
    /// Its name.
    pub name: String,
}

/// One metric.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricQuery {
    /// Its name.
    pub metric: String,
    /// Which of its series, as the text of a label selector.
    pub series: String,
    /// Of what.
    pub about: MetricSubject,
}

/// What a metric is of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetricSubject {
    /// Each pod that this label selector selects.
    Pods(String),
    /// One object.
    Object(ObjectRef),
    /// Something outside the cluster.
    External,
}

/// What has come of an [`MetricsRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricsResponse {
    /// What was asked.
    pub inquiry: MetricsRequest,
    /// Of its target, if it has one; or a sentence on why there is none.
    pub scale: Option<Result<Scale, String>>,
    /// One for each question.
    pub answers: Vec<MetricResult>,
}

/// The values of a metric, or a sentence on why there are none.
pub type MetricResult = Result<Vec<MetricSample>, String>;

/// One value of a metric.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MetricSample {
    /// The name of the object that it is of; empty outside the cluster.
    pub of: String,
    /// In thousandths.
    pub value_milli: i64,
}

/// What the subresource `scale` of an object says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scale {
    /// Where the object is.
    pub key: ObjectKey,
    /// Which it is.
    pub uid: String,
    /// While it has this one, it wants these replicas.
    pub generation: Option<i64>,
    /// How many it wants.
    pub replicas: i32,
    /// Its pods, as the text of a label selector.
    pub selector: String,
}
