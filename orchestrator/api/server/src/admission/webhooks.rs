//! Admission webhooks (MutatingAdmissionWebhook and ValidatingAdmissionWebhook). Mutating webhooks are called
//! sequentially, ordered by configuration name; validating webhooks are called concurrently.
//!
//! Configurations are read from the request's store snapshot, so a new one applies from the next write on every API
//! server. `failurePolicy` handles call failures and malformed responses. A patch that cannot be applied fails the
//! request.
//!
//! See [`super::matching`] for request matching and [`crate::webhook_client`] for the client.

mod response;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use podium_store::{Record, View};
use podium_types::kind::resources;
use podium_types::kinds::admissionregistration::validating_webhook_configuration::REVIEW_VERSIONS;
use podium_types::problem::WriteRejection;
use podium_types::validation::{Cause, CauseReason};
use podium_types::{GroupResource, ObjectKey, Resource, object};
use serde::Serialize;
use serde_json::Value;

use super::matching::{CONDITION_VARIABLES, MatchCriteria, Reinvocation, VersionedRequest};
use super::{AdmissionRequest, DynamicPlugin, Operation, ValidatingPlugin};
use crate::decode_cache::DecodeCache;
use crate::patch::bounded_json_patch::{self, FailedTest};
use crate::pipeline::admission_chain::WebhookResult;
use crate::status::Status;
use crate::webhook_client::{CallError, CallLimits, ServerLocation, WebhookTarget};
use response::{ExpectedResponse, ResponseError, Verdict};

const MUTATING: GroupResource = resources::MUTATING_WEBHOOK_CONFIGURATIONS;
const VALIDATING: GroupResource = resources::VALIDATING_WEBHOOK_CONFIGURATIONS;
/// Response size limit: fits a base64 patch that replaces the largest possible object.
const RESPONSE_BYTES_MAX: usize = 3 * 1024 * 1024;
/// The start of the message for a failed call. Some [`CallError`] messages already have it.
const CALL_FAILED: &str = "failed to call webhook: ";

#[derive(Debug, Default)]
pub struct Webhooks(DecodeCache<Vec<Webhook>>);

#[derive(Debug)]
struct Webhook {
    name: String,
    /// The webhook's name, made unique by including the name of its configuration.
    full_name: String,
    criteria: MatchCriteria,
    conditions: Vec<Value>,
    callee: WebhookTarget,
    time: Duration,
    /// The AdmissionReview version to send.
    version: &'static str,
    mutates: bool,
    fails_open: bool,
    reinvokes: bool,
}

/// A failed webhook call, which the webhook's `failurePolicy` handles.
#[derive(Debug, thiserror::Error)]
enum WebhookError {
    #[error(transparent)]
    Encoding(serde_json::Error),
    /// The message has the URL, as in Go's HTTP client.
    #[error("{CALL_FAILED}Post {url:?}: {}", .source.to_string().trim_start_matches(CALL_FAILED))]
    Call { url: String, source: CallError },
    #[error("received invalid webhook response: {0}")]
    Response(#[from] ResponseError),
}

impl Webhooks {
    /// Returns the webhooks of all mutating or all validating configurations, ordered by configuration name.
    fn list(&self, state: &View, resource: &GroupResource) -> Arc<Vec<Webhook>> {
        let prefix = ObjectKey::prefix(resource, None);
        self.0.get_or_parse(
            &prefix,
            || state.range(&prefix),
            |records| read_webhooks(records, *resource == MUTATING),
        )
    }
}

fn read_webhooks(configurations: &[Arc<Record>], mutates: bool) -> Vec<Webhook> {
    let mut webhooks = Vec::new();
    for record in configurations {
        for webhook in object::list_at(&crate::stored::parse(record), &["webhooks"]) {
            webhooks.push(Webhook::read(&record.key, webhook, mutates));
        }
    }
    webhooks
}

impl DynamicPlugin for Webhooks {
    fn mutate<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a mut Value,
        rounds: &'a mut Reinvocation,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            for webhook in &*self.list(review.state, &MUTATING) {
                if rounds.is_due(&webhook.full_name, object) {
                    webhook.mutate(review, object, rounds).await?;
                }
            }
            Ok(())
        })
    }

    fn validate<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let webhooks = self.list(review.state, &VALIDATING);
            let mut calls = Vec::new();
            for webhook in &*webhooks {
                if let Some(version) = webhook.criteria.matches(review, object) {
                    calls.push(webhook.validate(review, version, object));
                }
            }
            join_all(calls).await.into_iter().collect()
        })
    }

    fn may_block(&self, state: &View, resource: &Resource) -> bool {
        let may_match = |webhook: &Webhook| webhook.criteria.may_match_new(resource);
        [MUTATING, VALIDATING].iter().any(|kind| self.list(state, kind).iter().any(may_match))
    }
}

impl Webhook {
    /// Parses one entry of a webhook configuration's `webhooks`.
    fn read(configuration_key: &str, config: &Value, mutates: bool) -> Self {
        let name = config["name"].as_str().unwrap_or_default().to_owned();
        let seconds = config["timeoutSeconds"].as_u64().unwrap_or(10);
        let mut callee = WebhookTarget::from_client_config(&config["clientConfig"]);
        // As in Kubernetes, the webhook learns its timeout from a query parameter.
        let (ServerLocation::Service { path: location, .. } | ServerLocation::Url(location)) =
            &mut callee.location;
        *location = format!("{location}?timeout={seconds}s");
        let mut versions = object::list_at(config, &["admissionReviewVersions"]).iter();
        let version = versions
            .find_map(|listed| REVIEW_VERSIONS.into_iter().find(|supported| listed == supported));
        Self {
            full_name: format!("{configuration_key}/{name}"),
            name,
            criteria: MatchCriteria::of_webhook(config),
            conditions: object::list_at(config, &["matchConditions"]).to_vec(),
            callee,
            time: Duration::from_secs(seconds),
            version: version.unwrap_or(REVIEW_VERSIONS[0]),
            mutates,
            fails_open: config["failurePolicy"] == "Ignore",
            reinvokes: config["reinvocationPolicy"] == "IfNeeded",
        }
    }

    /// Calls a mutating webhook if it matches the request, and applies its patch.
    async fn mutate(
        &self,
        review: AdmissionRequest<'_>,
        object: &mut Value,
        rounds: &mut Reinvocation,
    ) -> Result<(), Status> {
        let Some(version) = self.criteria.matches(review, object) else { return Ok(()) };
        let Some(versioned) = self.versioned_view(review, version, object).await? else {
            return Ok(());
        };
        if let Some(patch) = self.invoke(review, &versioned).await? {
            let name = &self.name;
            let changed =
                bounded_json_patch::apply(&versioned.object, patch, FailedTest::IsAnError)
                    .map_err(|error| {
                        Status::internal(format!(
                            "admission webhook {name:?} returned a patch that {error}"
                        ))
                    })?;
            versioned
                .apply_mutation(review, changed, object, rounds)
                .await
                .map_err(|error| Status::internal(format!("admission webhook {name:?} {error}")))?;
        }
        if self.reinvokes {
            rounds.record_output(&self.full_name, object);
        }
        Ok(())
    }

    async fn validate(
        &self,
        review: AdmissionRequest<'_>,
        version: Resource,
        object: &Value,
    ) -> Result<(), Status> {
        let Some(versioned) = self.versioned_view(review, version, object).await? else {
            return Ok(());
        };
        self.invoke(review, &versioned).await.map(drop)
    }

    /// Returns the webhook's view of a matched request, or `None` if its match conditions exclude it.
    async fn versioned_view(
        &self,
        review: AdmissionRequest<'_>,
        version: Resource,
        object: &Value,
    ) -> Result<Option<VersionedRequest>, Status> {
        let versioned = VersionedRequest::build(review, version, object).await?;
        match versioned.matches_conditions(review, &self.conditions).await {
            Ok(met) => Ok(met.then_some(versioned)),
            Err(_) if self.fails_open => Ok(None),
            Err(error) => {
                Err(Status::forbidden(&review.resource.names, review.name, &error.to_string()))
            }
        }
    }

    /// Calls the webhook, records its metrics, warnings and audit annotations, and applies its failure policy. Returns
    /// its patch, if any.
    async fn invoke(
        &self,
        review: AdmissionRequest<'_>,
        versioned: &VersionedRequest,
    ) -> Result<Option<json_patch::Patch>, Status> {
        let name = &self.name;
        let began = review.pipeline.now().monotonic;
        let called = self.call(review, versioned).await;
        let latency = review.pipeline.now().monotonic.saturating_sub(began);
        let result = match &called {
            Ok(verdict) if verdict.outcome.is_ok() => WebhookResult::Allowed,
            Ok(_) => WebhookResult::Denied,
            Err(_) if self.fails_open => WebhookResult::FailedOpen,
            Err(_) => WebhookResult::FailedClosed,
        };
        let metrics = &review.pipeline.external().webhook_calls;
        metrics.note(name, self.mutates, review.operation, result, latency);
        match called {
            Ok(Verdict { warnings, annotations, outcome }) => {
                for (key, value) in annotations {
                    review.annotate(&key, &value);
                }
                for warning in warnings {
                    review.warnings.add(warning);
                }
                outcome
            }
            Err(error) if self.fails_open => {
                let why = error.to_string();
                tracing::debug!(webhook = name, why, "admission webhook call failed; failing open");
                review.annotate(&format!("failed-open.webhook.podium.dev/{name}"), &why);
                Ok(None)
            }
            Err(error) => Err(Status::internal(WriteRejection::WebhookDown {
                webhook: name,
                error: &error.to_string(),
            })),
        }
    }

    /// Sends an AdmissionReview to the webhook and validates its response.
    async fn call(
        &self,
        review: AdmissionRequest<'_>,
        versioned: &VersionedRequest,
    ) -> Result<Verdict, WebhookError> {
        let uid = review.pipeline.new_uid();
        let api_version = format!("admission.k8s.io/{}", self.version);
        let request = Request {
            uid: &uid,
            rest: &versioned.request,
            object: &versioned.object,
            old_object: &versioned.old,
        };
        let body = AdmissionReview { kind: "AdmissionReview", api_version: &api_version, request };
        let body = serde_json::to_vec(&body).map_err(WebhookError::Encoding)?;
        let limits = CallLimits { time: self.time, response_bytes_max: RESPONSE_BYTES_MAX };
        let response =
            review.pipeline.external().webhook_client.post(&self.callee, body.into(), limits);
        let response =
            response.await.map_err(|source| WebhookError::Call { url: self.url(), source })?;
        let expected = ExpectedResponse {
            name: &self.name,
            api_version: &api_version,
            uid: &uid,
            mutates: self.mutates,
        };
        Ok(expected.parse(&response)?)
    }

    fn url(&self) -> String {
        match &self.callee.location {
            ServerLocation::Url(url) => url.clone(),
            ServerLocation::Service { namespace, name, port, path } => {
                format!("https://{name}.{namespace}.svc:{port}{path}")
            }
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct AdmissionReview<'a> {
    kind: &'a str,
    api_version: &'a str,
    request: Request<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Request<'a> {
    uid: &'a str,
    #[serde(flatten)]
    rest: &'a Value,
    object: &'a Value,
    old_object: &'a Value,
}

/// Rejects a webhook configuration that adds a match condition that does not compile.
#[derive(Debug)]
pub struct WebhookConditions;

impl ValidatingPlugin for WebhookConditions {
    /// Compiles the match conditions that a webhook configuration adds.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let is_configuration =
                [MUTATING, VALIDATING].contains(review.resource.storage_resource());
            if !is_configuration || review.operation == Operation::Delete {
                return Ok(());
            }
            let mut new = conditions(object);
            let old = review.old.map(conditions);
            new.retain(|(_, text)| !old.iter().flatten().any(|(_, old_text)| old_text == text));
            if new.is_empty() {
                return Ok(());
            }
            let texts: Vec<String> = new.iter().map(|(_, text)| text.clone()).collect();
            let checked = review.pipeline.external().expressions.check_typed(
                &texts,
                &CONDITION_VARIABLES,
                &["bool"],
            );
            let mut causes = Vec::new();
            for ((field, text), error) in
                new.into_iter().zip(checked.await.map_err(Status::internal)?)
            {
                let Some(error) = error else { continue };
                let error = error.trim_start_matches("compilation failed: ");
                let message = format!("Invalid value: {text:?}: compilation failed: {error}");
                causes.push(Cause { reason: CauseReason::Invalid, field, message });
            }
            if causes.is_empty() {
                return Ok(());
            }
            Err(Status::invalid(&review.resource.kind, object::name(object), &causes))
        })
    }
}

/// Returns the field path and expression of each match condition.
fn conditions(configuration: &Value) -> Vec<(String, String)> {
    let mut expressions = Vec::new();
    for (webhook_index, webhook) in object::list_at(configuration, &["webhooks"]).iter().enumerate()
    {
        for (index, condition) in object::list_at(webhook, &["matchConditions"]).iter().enumerate()
        {
            let field = format!("webhooks[{webhook_index}].matchConditions[{index}].expression");
            expressions
                .push((field, condition["expression"].as_str().unwrap_or_default().to_owned()));
        }
    }
    expressions
}
