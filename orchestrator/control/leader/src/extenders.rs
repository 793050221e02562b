//! Scheduler extender client for the `k8s.io/kube-scheduler/extender/v1` protocol: one JSON POST per verb.
//!
//! The Go types have no JSON tags, so requests use the Go field names. Go ignores the case of field names when
//! decoding, so extenders' responses vary in capitalization.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use podium_api::pipeline::ReadOptions;
use podium_api::webhook_client::{CallError, CallLimits, ServerLocation, WebhookTarget};
use podium_api::{Pipeline, Status, User};
use podium_controllers::scheduler::extenders::{
    ExtenderRequest, ExtenderResponse, ExtenderScores, ExtenderVerb, Outcome,
};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::podium::scheduler_profile::Extender;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

/// The response size allowed for reasons, on top of twice the request size (Go also writes empty fields).
const RESPONSE_SLACK_BYTES: usize = 1024 * 1024;
/// The maximum extender score of a node.
const MAX_SCORE: i64 = 10;
/// Limits on the number and length of extender messages, which go into a pod condition and an Event.
const MAX_REASONS: usize = 4;
const MAX_REASON_CHARS: usize = 200;

/// The reason why a call of an extender has failed.
#[derive(Debug, thiserror::Error)]
enum ExtenderError {
    /// The pod or a node cannot be read.
    #[error("{}", .0.message)]
    Read(Box<Status>),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("cannot decode the response: {0}")]
    Decode(#[from] serde_json::Error),
    /// The `Error` field of the extender's response.
    #[error("{0}")]
    Reported(String),
    #[error("the response contains node {0:?}, which was not in the request")]
    UnknownNode(String),
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct FilterResult {
    #[serde(alias = "nodes")]
    nodes: Option<Nodes>,
    #[serde(alias = "nodenames", alias = "nodeNames")]
    node_names: Option<Vec<String>>,
    #[serde(alias = "failedNodes")]
    failed_nodes: Option<BTreeMap<String, String>>,
    #[serde(alias = "failedAndUnresolvableNodes", alias = "failedAndUnresolvable")]
    failed_and_unresolvable_nodes: Option<BTreeMap<String, String>>,
    #[serde(alias = "error")]
    error: Option<String>,
}

#[derive(Deserialize)]
struct Nodes {
    items: Option<Vec<Node>>,
}

#[derive(Deserialize)]
struct Node {
    metadata: NodeMetadata,
}

#[derive(Deserialize)]
struct NodeMetadata {
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostPriority {
    #[serde(alias = "host")]
    host: String,
    #[serde(alias = "score", default)]
    score: i64,
}

#[derive(Deserialize)]
struct BindingResult {
    #[serde(rename = "Error", alias = "error")]
    error: Option<String>,
}

/// Sends an extender request. Completes within the extenders' timeouts.
pub(crate) async fn send(pipeline: Pipeline, request: ExtenderRequest) -> ExtenderResponse {
    let client = ExtenderClient { pipeline: &pipeline, pod: &request.pod };
    let outcome = match &request.task {
        ExtenderVerb::Advise { extenders, nodes } => client.advise(extenders, nodes).await,
        ExtenderVerb::Bind { extender, node } => {
            match client.bind(extender, &request.uid, node).await {
                Ok(()) => Outcome::Bound,
                Err(error) => report_failure(extender, "bind", &error).unwrap_or(Outcome::Ignored),
            }
        }
    };
    request.answer(outcome)
}

/// The outcome of an extender failure; `None` if the extender is ignorable.
fn report_failure(extender: &Extender, operation: &str, error: &ExtenderError) -> Option<Outcome> {
    let cause = truncate(&error.to_string());
    let message = format!("the extender {:?} has failed to {operation}: {cause}", extender.name);
    tracing::debug!(message);
    (!extender.ignorable).then_some(Outcome::Failed(message))
}

/// Fails if the `Error` field of a response is not empty.
fn check_reported(error: Option<String>) -> Result<(), ExtenderError> {
    match error {
        Some(message) if !message.is_empty() => Err(ExtenderError::Reported(message)),
        Some(_) | None => Ok(()),
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(MAX_REASON_CHARS).collect()
}

struct ExtenderClient<'a> {
    pipeline: &'a Pipeline,
    pod: &'a ObjectKey,
}

impl ExtenderClient<'_> {
    /// Runs the filters in sequence, then all prioritizers. A failed prioritizer contributes no score, as in
    /// Kubernetes.
    async fn advise(&self, extenders: &[Extender], nodes: &[Arc<str>]) -> Outcome {
        let nodes = nodes.iter().map(|node| (Arc::clone(node), 0)).collect();
        let mut advice = ExtenderScores { nodes, reasons: BTreeMap::new() };
        for extender in extenders {
            if !extender.filter_verb.is_empty()
                && !advice.nodes.is_empty()
                && let Err(error) = self.filter(extender, &mut advice).await
                && let Some(outcome) = report_failure(extender, "filter", &error)
            {
                return outcome;
            }
        }
        for extender in extenders {
            if !extender.prioritize_verb.is_empty()
                && advice.nodes.len() > 1
                && let Err(error) = self.prioritize(extender, &mut advice).await
            {
                tracing::debug!(
                    extender = extender.name,
                    why = truncate(&error.to_string()),
                    "extender failed to prioritize nodes; ignoring its scores"
                );
            }
        }
        Outcome::Advised(advice)
    }

    /// Calls an extender's filter, removes the nodes that it rejects from `advice`, and counts them by reason.
    async fn filter(
        &self,
        extender: &Extender,
        advice: &mut ExtenderScores,
    ) -> Result<(), ExtenderError> {
        let body = self.build_body(extender, advice).await?;
        let response: FilterResult = self.post(extender, &extender.filter_verb, body).await?;
        check_reported(response.error)?;
        let passed: BTreeSet<String> = match response.node_names {
            Some(names) if extender.node_cache_capable => names.into_iter().collect(),
            Some(_) | None => {
                let nodes = response.nodes.and_then(|nodes| nodes.items).into_iter().flatten();
                nodes.map(|node| node.metadata.name).collect()
            }
        };
        if let Some(unknown) = passed.iter().find(|name| !advice.nodes.contains_key(name.as_str()))
        {
            return Err(ExtenderError::UnknownNode(unknown.clone()));
        }
        let failed = [response.failed_and_unresolvable_nodes, response.failed_nodes];
        let ExtenderScores { nodes, reasons } = advice;
        for node in nodes.keys().filter(|node| !passed.contains(&***node)) {
            let reason = failed.iter().flatten().find_map(|failed| failed.get(&**node));
            let mut reason = reason.map(|reason| truncate(reason)).unwrap_or_default();
            let is_over_limit = reasons.len() >= MAX_REASONS && !reasons.contains_key(&reason);
            if reason.is_empty() || is_over_limit {
                "node(s) were refused by an extender".clone_into(&mut reason);
            }
            *reasons.entry(reason).or_default() += 1;
        }
        nodes.retain(|node, _| passed.contains(&**node));
        Ok(())
    }

    /// Calls an extender's prioritizer, and adds its weighted score to each node in `advice`.
    async fn prioritize(
        &self,
        extender: &Extender,
        advice: &mut ExtenderScores,
    ) -> Result<(), ExtenderError> {
        let body = self.build_body(extender, advice).await?;
        let response: Vec<HostPriority> =
            self.post(extender, &extender.prioritize_verb, body).await?;
        let scores: BTreeMap<String, i64> =
            response.into_iter().map(|priority| (priority.host, priority.score)).collect();
        for (node, points) in &mut advice.nodes {
            let score = scores.get(&**node).map_or(0, |score| (*score).clamp(0, MAX_SCORE));
            *points = points.saturating_add(extender.weight.saturating_mul(score));
        }
        Ok(())
    }

    async fn bind(&self, extender: &Extender, uid: &str, node: &str) -> Result<(), ExtenderError> {
        let ObjectKey { namespace, name, .. } = self.pod;
        let body = json!({"PodName": name, "PodNamespace": namespace, "PodUID": uid, "Node": node});
        let response: BindingResult =
            self.post(extender, &extender.bind_verb, body.to_string().into()).await?;
        check_reported(response.error)
    }

    /// Builds the request body from the pod and the remaining nodes, as the API serves them.
    async fn build_body(
        &self,
        extender: &Extender,
        advice: &ExtenderScores,
    ) -> Result<Vec<u8>, ExtenderError> {
        let mut body = br#"{"Pod":"#.to_vec();
        self.append(self.pod, &mut body).await?;
        if extender.node_cache_capable {
            let names: Vec<&str> = advice.nodes.keys().map(|name| &**name).collect();
            body.extend(format!(r#","Nodes":null,"NodeNames":{}}}"#, json!(names)).bytes());
            return Ok(body);
        }
        body.extend(br#","NodeNames":null,"Nodes":{"metadata":{},"items":["#);
        for (index, node) in advice.nodes.keys().enumerate() {
            if index > 0 {
                body.push(b',');
            }
            self.append(&ObjectKey::new(resources::NODES, "", &**node), &mut body).await?;
        }
        body.extend(b"]}}");
        Ok(body)
    }

    async fn append(&self, key: &ObjectKey, body: &mut Vec<u8>) -> Result<(), ExtenderError> {
        let cached = ReadOptions { resource_version: Some(0) };
        let read_error = |status| ExtenderError::Read(Box::new(status));
        let target = self.pipeline.target(key).map_err(read_error)?;
        let object = self
            .pipeline
            .get(&User::system("scheduler"), &target, &cached)
            .await
            .map_err(read_error)?;
        body.extend_from_slice(&object.json());
        Ok(())
    }

    /// Posts a JSON body to the extender's URL with `verb` appended, and decodes the response.
    async fn post<Response: DeserializeOwned>(
        &self,
        extender: &Extender,
        verb: &str,
        body: Vec<u8>,
    ) -> Result<Response, ExtenderError> {
        let mut target = WebhookTarget::from_client_config(&extender.client_config);
        let (ServerLocation::Url(path) | ServerLocation::Service { path, .. }) =
            &mut target.location;
        *path = format!("{}/{}", path.trim_end_matches('/'), verb.trim_start_matches('/'));
        let limits = CallLimits {
            time: extender.timeout(),
            response_bytes_max: 2 * body.len() + RESPONSE_SLACK_BYTES,
        };
        let response =
            self.pipeline.external().webhook_client.post(&target, body.into(), limits).await?;
        Ok(serde_json::from_slice(&response)?)
    }
}
