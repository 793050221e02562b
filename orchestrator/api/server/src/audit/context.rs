//! Audit event generation for one request.
//!
//! ```text
//!  start: RequestReceived ── response: ResponseStarted (long-running only) ── drop: ResponseComplete
//! ```
//!
//! The last event is emitted on drop, so a write is audited even if the client disconnects.

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use podium_std_ext::MutexExt as _;
use serde_json::{Map, Value, json};

use super::annotations::{self, AuditAnnotations, cut};
use super::objects::{OBJECT_BYTES, ObjectRedaction, is_secret};
use super::policy::{AuditDecision, Level, Stage};
use super::queue::{Sink, serialize_event};
use super::{AuditConfig, Auditor};
use crate::authentication::{User, user_info};
use crate::host_traits::{self, IdSource as _, SystemIds};
use crate::request_info::RequestInfo;

/// Size limit for client-controlled strings. No valid name is longer.
const TEXT_BYTES: usize = 256;
/// URI size limit for `kubectl exec`, whose URI holds the entire command.
const URI_BYTES: usize = 128 * 1024;
/// URI size limit for all other requests and for failed execs. Padded URIs could otherwise push other events out of the
/// log.
const SHORT_URI_BYTES: usize = 1024;
/// The status code that proxies log when the client disconnects before the response.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// The client of a request.
pub(crate) struct Origin<'a> {
    /// The authenticated user. `None` if authentication failed.
    pub(crate) user: Option<&'a User>,
    pub(crate) address: Option<IpAddr>,
    /// The request's path and query.
    pub(crate) uri: &'a str,
    pub(crate) agent: &'a str,
}

/// Tracks one request and emits its audit events.
pub(crate) struct AuditContext {
    auditor: Arc<Auditor>,
    /// The audit configuration at the time the request arrived. A request that changes the configuration is audited
    /// under the old one.
    config: Arc<AuditConfig>,
    decision: AuditDecision,
    id: String,
    /// The fields shared by all of the request's audit events, kept as serialized JSON, which takes a fifth of the
    /// memory of a parsed value.
    event: Bytes,
    notes: Arc<Mutex<AuditAnnotations>>,
    is_long_running: bool,
    /// Whether the request is so sensitive that even its error message could quote a secret.
    is_secret: bool,
    code: Option<u16>,
    /// The buffered response body, if the audit level needs it and it is within the size limit.
    response_body: Option<Vec<u8>>,
    response_object: Option<Value>,
}

impl Origin<'_> {
    pub(super) fn is_unauthenticated(&self) -> bool {
        self.user.is_none_or(User::is_anonymous)
    }

    /// Builds the event fields that are known when the request arrives.
    fn build_event(&self, request_info: &RequestInfo, id: &str, now: &str) -> Value {
        let is_exec =
            request_info.object.as_ref().is_some_and(|object| object.subresource == "exec");
        // The URI of an authenticated exec holds the command, so more of it is kept.
        let is_short = self.is_unauthenticated() || !is_exec;
        let uri = cut(self.uri, if is_short { SHORT_URI_BYTES } else { URI_BYTES });
        let mut event = json!({
            "kind": "Event", "apiVersion": "audit.k8s.io/v1", "auditID": id,
            "requestURI": uri, "verb": cut(&request_info.verb, TEXT_BYTES),
            "user": self.user.map_or_else(|| json!({}), user_info),
            "sourceIPs": self.address.as_slice(), "userAgent": cut(self.agent, TEXT_BYTES),
            "requestReceivedTimestamp": now,
        });
        if let Some(object) = &request_info.object {
            let mut reference = json!(object);
            for text in reference.as_object_mut().into_iter().flat_map(Map::values_mut) {
                *text = cut(text.as_str().unwrap_or_default(), TEXT_BYTES).into();
            }
            event["objectRef"] = reference;
        }
        event
    }
}

impl AuditContext {
    /// Starts tracking a request. `omitted_requests` is the number of unauthenticated requests omitted before it.
    pub(super) fn begin(
        auditor: Arc<Auditor>,
        config: Arc<AuditConfig>,
        origin: &Origin<'_>,
        request_info: &RequestInfo,
        decision: AuditDecision,
        omitted_requests: u64,
    ) -> Self {
        let object = request_info.object.as_ref();
        let is_long_running = request_info.is_long_running();
        let has_objects =
            decision.level >= Level::Request && !is_long_running && !origin.is_unauthenticated();
        let objects = match object {
            Some(object) if has_objects => ObjectRedaction::new(object, &decision),
            _ => None,
        };
        let mut notes = AuditAnnotations { objects, ..AuditAnnotations::default() };
        if omitted_requests > 0 {
            notes.annotate("podium.dev/strangers-left-out", &omitted_requests.to_string());
        }
        let id = host_traits::uid(SystemIds.random());
        let now = auditor.environment.clock.now().micro_time();
        let records_response = objects.is_some() && decision.level == Level::RequestResponse;
        let context = Self {
            event: serialize_event(&origin.build_event(request_info, &id, &now)),
            id,
            response_body: records_response.then(Vec::new),
            notes: Arc::new(Mutex::new(notes)),
            is_secret: object.is_some_and(is_secret),
            code: None,
            response_object: None,
            auditor,
            config,
            decision,
            is_long_running,
        };
        context.emit(Stage::RequestReceived);
        context
    }

    /// Returns the request's unique audit ID.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Runs the request handler within this request's audit context.
    pub(crate) async fn follow<Work: Future>(&self, work: Pin<&mut Work>) -> Work::Output {
        annotations::run_with_context(&self.notes, work).await
    }

    /// Records the response status. Returns true if the response body must also be observed.
    pub(crate) fn response_started(&mut self, code: u16) -> bool {
        self.code = Some(code);
        if self.is_long_running {
            self.emit(Stage::ResponseStarted);
        }
        self.is_long_running || self.response_body.is_some()
    }

    /// Returns true if the audit event is to include the response body.
    pub(crate) fn records_response(&self) -> bool {
        self.response_body.is_some()
    }

    /// Buffers a chunk of the response body.
    pub(crate) fn record_chunk(&mut self, chunk: &[u8]) {
        match &mut self.response_body {
            Some(buffer) if buffer.len() + chunk.len() <= OBJECT_BYTES => {
                buffer.extend_from_slice(chunk);
            }
            Some(_) => self.discard_response(),
            None => {}
        }
    }

    /// Discards a response body that is too large for an event.
    pub(crate) fn discard_response(&mut self) {
        if self.response_body.take().is_some() {
            self.notes().is_truncated = true;
        }
    }

    /// Finishes the response body and decodes it with `read`.
    pub(crate) fn decode_response(&mut self, read: impl FnOnce(&Bytes) -> Option<Value>) {
        let objects = self.notes().objects;
        let object = self.response_body.take().and_then(|buffer| read(&buffer.into()));
        self.response_object =
            object.zip(objects).and_then(|(object, redaction)| redaction.redact(object));
    }

    fn notes(&self) -> MutexGuard<'_, AuditAnnotations> {
        self.notes.lock_unpoisoned()
    }

    /// Builds the event of a stage and queues it for all sinks, unless the policy omits the stage.
    fn emit(&self, stage: Stage) {
        if self.decision.omitted.contains(&stage) {
            return;
        }
        // Parsing cannot fail, because `begin` serialized these bytes.
        let mut event: Value = serde_json::from_slice(&self.event).unwrap_or_default();
        let notes = self.notes();
        event["stage"] = json!(stage);
        // Only a request that succeeded keeps a long URI.
        if self.code.is_none_or(|code| code >= 400) {
            let uri =
                cut(event["requestURI"].as_str().unwrap_or_default(), SHORT_URI_BYTES).to_owned();
            event["requestURI"] = uri.into();
        }
        event["stageTimestamp"] = self.auditor.environment.clock.now().micro_time().into();
        if stage != Stage::RequestReceived {
            self.add_outcome(&mut event, &notes);
        }
        for (key, value) in &notes.annotations {
            // Webhooks cannot overwrite the server's own annotations.
            let annotation = &mut event["annotations"][key];
            if annotation.is_null() {
                *annotation = json!(value);
            }
        }
        // The machine log gets metadata only: it is copied elsewhere and more users can read it.
        let (metadata_sinks, full_sinks): (Vec<_>, Vec<_>) =
            self.config.sinks.iter().partition(|sink| ***sink == Sink::MachineLog);
        event["level"] = json!(Level::Metadata);
        self.auditor.send(&metadata_sinks, &event);
        event["level"] = json!(self.decision.level);
        for (field, object) in
            [("requestObject", &notes.body), ("responseObject", &self.response_object)]
        {
            if let Some(object) = object {
                event[field] = object.clone();
            }
        }
        self.auditor.send(&full_sinks, &event);
    }

    /// Adds the response status, the impersonated user and the authorization decision to an event.
    fn add_outcome(&self, event: &mut Value, notes: &AuditAnnotations) {
        let code = self.code.unwrap_or(CLIENT_CLOSED_REQUEST);
        let mut status = json!({"metadata": {}, "code": code});
        if code >= 400 {
            status["status"] = json!("Failure");
        }
        if self.code.is_none() {
            status["message"] = json!(
                "the client disconnected before the response; the request may have been executed"
            );
        } else if let Some((reason, message)) = &notes.refusal
            && code >= 400
        {
            status["reason"] = json!(reason);
            if !self.is_secret {
                status["message"] = json!(message);
            }
        }
        event["responseStatus"] = status;
        if let Some(user) = &notes.impersonated {
            event["impersonatedUser"] = user.clone();
        }
        if let Some(name) = &notes.name {
            event["objectRef"]["name"] = json!(name);
        }
        // A denial is not always final: a user without `escalate` may still grant permissions that they hold.
        let authorization = match notes.denial.as_deref() {
            Some(reason) if matches!(code, 401 | 403) => Some(("forbid", reason)),
            _ if notes.is_allowed => Some(("allow", "")),
            _ => None,
        };
        if let Some((decision, reason)) = authorization {
            event["annotations"]["authorization.k8s.io/decision"] = json!(decision);
            event["annotations"]["authorization.k8s.io/reason"] = json!(reason);
        }
        if notes.is_truncated {
            event["annotations"]["audit.k8s.io/truncated"] = json!("true");
        }
    }
}

impl Drop for AuditContext {
    fn drop(&mut self) {
        self.emit(Stage::ResponseComplete);
    }
}
