//! Scheduler extender client for the `k8s.io/kube-scheduler/extender/v1` protocol: one JSON POST per verb.
//!
//! The Go types have no JSON tags, so requests use the Go field names. Go ignores the case of field names when decoding, so extenders'
//! responses vary in capitalization.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use podium_api::pipeline::ReadOptions;
use podium_api::webhook_client::{CallLimits, ServerLocation, WebhookTarget};
use podium_api::{Pipeline, User};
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
pub(crate) async fn ask(pipeline: Pipeline, question: ExtenderRequest) -> ExtenderResponse {
    let asking = ExtenderClient { pipeline: &pipeline, pod: &question.pod };
    let outcome = match &question.task {
        ExtenderVerb::Advise { extenders, nodes } => asking.advise(extenders, nodes).await,
        ExtenderVerb::Bind { extender, node } => {
            match asking.bind(extender, &question.uid, node).await {
                Ok(()) => Outcome::Bound,
                Err(why) => failure(extender, "bind", &why).unwrap_or(Outcome::Ignored),
            }
        }
    };
    question.answer(outcome)
}

/// The outcome of an extender failure; `None` if the extender is ignorable.
fn failure(extender: &Extender, operation: &str, why: &str) -> Option<Outcome> {
    let message =
        format!("the extender {:?} has failed to {operation}: {}", extender.name, short(why));
    tracing::debug!(message);
    (!extender.ignorable).then_some(Outcome::Failed(message))
}

fn short(text: &str) -> String {
    text.chars().take(MAX_REASON_CHARS).collect()
}

struct ExtenderClient<'a> {
    pipeline: &'a Pipeline,
    pod: &'a ObjectKey,
}

impl ExtenderClient<'_> {
    /// Runs the filters in sequence, then all prioritizers. A failed prioritizer contributes no score, as in Kubernetes.
    async fn advise(&self, extenders: &[Extender], nodes: &[Arc<str>]) -> Outcome {
        let nodes = nodes.iter().map(|node| (Arc::clone(node), 0)).collect();
        let mut advice = ExtenderScores { nodes, reasons: BTreeMap::new() };
        for extender in extenders {
            if !extender.filter_verb.is_empty()
                && !advice.nodes.is_empty()
                && let Err(why) = self.filter(extender, &mut advice).await
                && let Some(outcome) = failure(extender, "filter", &why)
            {
                return outcome;
            }
        }
        for extender in extenders {
            if !extender.prioritize_verb.is_empty()
                && advice.nodes.len() > 1
                && let Err(why) = self.prioritize(extender, &mut advice).await
            {
                tracing::debug!(
                    extender = extender.name,
                    why = short(&why),
                    "extender failed to prioritize nodes; ignoring its scores"
                );
            }
        }
        Outcome::Advised(advice)
    }

    async fn filter(&self, extender: &Extender, advice: &mut ExtenderScores) -> Result<(), String> {
        let body = self.arguments(extender, advice).await?;
        let response: FilterResult = self.post(extender, &extender.filter_verb, body).await?;
        if let Some(error) = response.error.filter(|error| !error.is_empty()) {
            return Err(error);
        }
        let passed: BTreeSet<String> =
            match response.node_names.filter(|_| extender.node_cache_capable) {
                Some(names) => names.into_iter().collect(),
                None => {
                    let nodes = response.nodes.and_then(|nodes| nodes.items).into_iter().flatten();
                    nodes.map(|node| node.metadata.name).collect()
                }
            };
        if let Some(other) = passed.iter().find(|name| !advice.nodes.contains_key(name.as_str())) {
            return Err(format!(
                "the response contains node {other:?}, which was not in the request"
            ));
        }
        let failed = [response.failed_and_unresolvable_nodes, response.failed_nodes];
        let ExtenderScores { nodes, reasons } = advice;
        for node in nodes.keys().filter(|node| !passed.contains(&***node)) {
            let why = failed.iter().flatten().find_map(|failed| failed.get(&**node));
            let why = why.map(|why| short(why)).filter(|why| !why.is_empty());
            let why = why.filter(|why| reasons.len() < MAX_REASONS || reasons.contains_key(why));
            let why = why.unwrap_or_else(|| "node(s) were refused by an extender".to_owned());
            *reasons.entry(why).or_default() += 1;
        }
        nodes.retain(|node, _| passed.contains(&**node));
        Ok(())
    }

    async fn prioritize(
        &self,
        extender: &Extender,
        advice: &mut ExtenderScores,
    ) -> Result<(), String> {
        let body = self.arguments(extender, advice).await?;
        let response: Vec<HostPriority> =
            self.post(extender, &extender.prioritize_verb, body).await?;
        let response: BTreeMap<String, i64> =
            response.into_iter().map(|it| (it.host, it.score)).collect();
        for (node, points) in &mut advice.nodes {
            let given = response.get(&**node).map_or(0, |it| (*it).clamp(0, MAX_SCORE));
            *points = points.saturating_add(extender.weight.saturating_mul(given));
        }
        Ok(())
    }

    async fn bind(&self, extender: &Extender, uid: &str, node: &str) -> Result<(), String> {
        let ObjectKey { namespace, name, .. } = self.pod;
        let body = json!({"PodName": name, "PodNamespace": namespace, "PodUID": uid, "Node": node});
        let response: BindingResult =
            self.post(extender, &extender.bind_verb, body.to_string().into()).await?;
        response.error.filter(|error| !error.is_empty()).map_or(Ok(()), Err)
    }

    /// Builds the request body from the pod and the remaining nodes, as the API serves them.
    async fn arguments(
        &self,
        extender: &Extender,
        advice: &ExtenderScores,
    ) -> Result<Vec<u8>, String> {
        let mut body = br#"{"Pod":"#.to_vec();
        self.append(self.pod, &mut body).await?;
        if extender.node_cache_capable {
            let names: Vec<&str> = advice.nodes.keys().map(|name| &**name).collect();
            body.extend(format!(r#","Nodes":null,"NodeNames":{}}}"#, json!(names)).bytes());
            return Ok(body);
        }
        body.extend(br#","NodeNames":null,"Nodes":{"metadata":{},"items":["#);
        for (index, node) in advice.nodes.keys().enumerate() {
            body.extend((index > 0).then_some(b','));
            self.append(&ObjectKey::new(resources::NODES, "", &**node), &mut body).await?;
        }
        body.extend(b"]}}");
        Ok(body)
    }

    async fn append(&self, key: &ObjectKey, body: &mut Vec<u8>) -> Result<(), String> {
        let (user, known) = (User::system("scheduler"), ReadOptions { resource_version: Some(0) });
        let target = self.pipeline.target(key).map_err(|status| status.message)?;
        let object =
            self.pipeline.get(&user, &target, &known).await.map_err(|status| status.message)?;
        body.extend_from_slice(&object.json());
        Ok(())
    }

    async fn post<Said: DeserializeOwned>(
        &self,
        extender: &Extender,
        verb: &str,
        body: Vec<u8>,
    ) -> Result<Said, String> {
        let mut callee = WebhookTarget::of(&extender.client_config);
        let (ServerLocation::Url(front) | ServerLocation::Service { path: front, .. }) =
            &mut callee.place;
        *front = format!("{}/{}", front.trim_end_matches('/'), verb.trim_start_matches('/'));
        let limits = CallLimits {
            time: extender.timeout(),
            response_bytes_max: 2 * body.len() + RESPONSE_SLACK_BYTES,
        };
        let answer = self.pipeline.outside().callbacks.post(&callee, body.into(), limits).await;
        let answer = answer.map_err(|error| error.to_string())?;
        serde_json::from_slice(&answer)
            .map_err(|error| format!("cannot decode the response: {error}"))
    }
}
