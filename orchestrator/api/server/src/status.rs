//! API errors (Kubernetes' `Status`).
//!
//! Clients act on the code and reason, and users read the message; both follow apimachinery's `api/errors`. All verbs
//! share one error type, as on the wire.

use std::time::Duration;

use podium_store::StoreError;
use podium_types::kind::resources;
use podium_types::problem::WriteRejection;
use podium_types::time::print_time;
use podium_types::validation::{self, Cause};
use podium_types::{GroupResource, Kind, OsRefusal};
use serde_json::{Map, Value, json};

use crate::host_traits::Leaderless;
use crate::patch::Conflict;

/// Machine-readable cause of a [`Status::leaderless`].
const LEADERLESS: &str = "NoLeader";
const REDEFINED: &str =
    "the CustomResourceDefinition changed while the request was being processed; try again";

/// An API error response.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// The HTTP status.
    pub code: u16,
    /// Machine-readable reason, such as `NotFound`. May be empty.
    pub reason: &'static str,
    /// Human-readable description.
    pub message: String,
    pub details: Box<Details>,
    /// For the reason `Expired`: a token for continuing the list.
    pub continue_token: Option<String>,
    /// True if the write may have been applied, or may still be.
    pub outcome_unknown: bool,
    /// The warnings that the request got before it failed. They are sent as headers.
    pub warnings: Vec<String>,
}

/// The details of a [`Status`].
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Details {
    /// The object's name.
    pub name: String,
    /// The resource's API group.
    pub group: String,
    /// The plural resource, or for `Invalid` the kind.
    pub kind: String,
    /// The object's UID.
    pub uid: String,
    /// The causes, each as `(reason, message, field)`. An empty field is omitted from the JSON.
    pub causes: Vec<(String, String, String)>,
    /// Suggested retry delay.
    pub retry_after_seconds: Option<u64>,
    /// Marks [`Status::redefined`]. Not sent to clients.
    pub(crate) is_redefined: bool,
}

impl Details {
    fn for_object(resource: &GroupResource, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            group: resource.group.to_string(),
            kind: resource.resource.to_string(),
            ..Self::default()
        }
    }

    fn to_json(&self) -> Value {
        let mut details = Map::new();
        let texts = [
            ("name", &self.name),
            ("group", &self.group),
            ("kind", &self.kind),
            ("uid", &self.uid),
        ];
        for (field, text) in texts {
            if !text.is_empty() {
                details.insert(field.to_owned(), json!(text));
            }
        }
        if !self.causes.is_empty() {
            let causes = self.causes.iter().map(|(reason, message, field)| {
                let mut cause = json!({"reason": reason, "message": message});
                if !field.is_empty() {
                    cause["field"] = json!(field);
                }
                cause
            });
            details.insert("causes".to_owned(), causes.collect());
        }
        if let Some(seconds) = self.retry_after_seconds {
            details.insert("retryAfterSeconds".to_owned(), json!(seconds));
        }
        Value::Object(details)
    }
}

impl From<podium_limits::LimitReached> for Status {
    fn from(limit: podium_limits::LimitReached) -> Self {
        let mut status = Self::busy();
        status.message = format!("{}: {limit}", status.message);
        status
    }
}

impl Status {
    fn new(code: u16, reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            code,
            reason,
            message: message.into(),
            details: Box::default(),
            continue_token: None,
            outcome_unknown: false,
            warnings: Vec::new(),
        }
    }

    /// Adds the warnings of an earlier stage of the request.
    pub(crate) fn with_warnings(mut self, earlier: &[String]) -> Self {
        self.warnings = [earlier, &self.warnings].concat();
        self
    }

    fn with_object(mut self, resource: &GroupResource, name: &str) -> Self {
        self.details = Box::new(Details::for_object(resource, name));
        self
    }

    pub(crate) fn cause(mut self, reason: &str, message: impl Into<String>, field: &str) -> Self {
        self.details.causes.push((reason.to_owned(), message.into(), field.to_owned()));
        self
    }

    /// 400: the request is malformed.
    #[must_use]
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message)
    }

    /// 401: authentication failed.
    #[must_use]
    pub fn unauthorized() -> Self {
        Self::new(401, "Unauthorized", "Unauthorized")
    }

    /// 403 for a resource, with the reason in `detail`. An empty name means the collection.
    #[must_use]
    pub fn forbidden(resource: &GroupResource, name: &str, detail: &str) -> Self {
        let subject =
            if name.is_empty() { resource.to_string() } else { format!("{resource} {name:?}") };
        Self::new(403, "Forbidden", format!("{subject} is forbidden: {detail}"))
            .with_object(resource, name)
    }

    /// 403 that no role can override.
    #[must_use]
    pub fn not_allowed(detail: &str) -> Self {
        Self::new(403, "Forbidden", format!("forbidden: {detail}"))
    }

    /// 403 for a non-resource URL.
    #[must_use]
    pub fn forbidden_path(user: &str, verb: &str, path: &str) -> Self {
        Self::new(403, "Forbidden", format!("forbidden: User {user:?} cannot {verb} path {path:?}"))
    }

    /// 403: the namespace is terminating.
    #[must_use]
    pub fn namespace_terminating(resource: &GroupResource, name: &str, namespace: &str) -> Self {
        let detail = format!(
            "unable to create new content in namespace {namespace} because it is being terminated"
        );
        let message = format!("namespace {namespace} is being terminated");
        Self::forbidden(resource, name, &detail).cause(
            "NamespaceTerminating",
            message,
            "metadata.namespace",
        )
    }

    /// 404: the object does not exist.
    #[must_use]
    pub fn not_found(resource: &GroupResource, name: &str) -> Self {
        Self::new(404, "NotFound", format!("{resource} {name:?} not found"))
            .with_object(resource, name)
    }

    /// 404: the resource is not served.
    #[must_use]
    pub fn no_such_resource() -> Self {
        Self::new(404, "NotFound", "the server could not find the requested resource")
    }

    /// 404 with a custom message.
    #[must_use]
    pub fn path_not_found(message: impl Into<String>) -> Self {
        Self::new(404, "NotFound", message)
    }

    /// 405: the resource does not support the verb.
    #[must_use]
    pub fn method_not_allowed(resource: &GroupResource, verb: &str) -> Self {
        let message =
            format!("{verb} is not supported on resources of kind {:?}", resource.to_string());
        Self::new(405, "MethodNotAllowed", message).with_object(resource, "")
    }

    /// 405: the CRD is terminating.
    #[must_use]
    pub fn crd_terminating(resource: &GroupResource) -> Self {
        let message = "create not allowed while custom resource definition is terminating";
        Self::new(405, "MethodNotAllowed", message).with_object(resource, "")
    }

    /// 429: the CRD changed during the request.
    #[must_use]
    pub fn redefined() -> Self {
        let mut status = Self::retry_after(REDEFINED, Duration::ZERO);
        status.details.is_redefined = true;
        status
    }

    /// Whether this is [`Status::redefined`].
    #[must_use]
    pub fn is_redefined(&self) -> bool {
        self.details.is_redefined
    }

    /// 405: the path does not support the method.
    #[must_use]
    pub fn method_not_allowed_on_path() -> Self {
        Self::new(
            405,
            "MethodNotAllowed",
            "the server does not allow this method on the requested resource",
        )
    }

    /// 406: the client accepts no supported media type.
    #[must_use]
    pub fn not_acceptable(accepted: &str) -> Self {
        let message = format!("only the following media types are accepted: {accepted}");
        Self::new(406, "NotAcceptable", message)
    }

    /// 415: the body's media type is unsupported.
    #[must_use]
    pub fn unsupported_media_type(accepted: &str) -> Self {
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {accepted}"
        );
        Self::new(415, "UnsupportedMediaType", message)
    }

    /// 409: the name is taken.
    #[must_use]
    pub fn already_exists(resource: &GroupResource, name: &str) -> Self {
        Self::new(409, "AlreadyExists", format!("{resource} {name:?} already exists"))
            .with_object(resource, name)
    }

    /// No free name was found for `generateName`.
    #[must_use]
    pub fn no_unique_name(resource: &GroupResource, name: &str) -> Self {
        let message = format!(
            "{resource} {name:?} already exists, the server was not able to generate a unique name for the object"
        );
        Self::new(409, "AlreadyExists", message).with_object(resource, name)
    }

    /// 409: a precondition failed.
    #[must_use]
    pub fn conflict(resource: &GroupResource, name: &str, detail: &str) -> Self {
        let message = format!("Operation cannot be fulfilled on {resource} {name:?}: {detail}");
        Self::new(409, "Conflict", message).with_object(resource, name)
    }

    /// 409 for server-side apply conflicts. Causes are sorted by manager.
    #[must_use]
    pub fn apply_conflict(conflicts: &[Conflict]) -> Self {
        let mut conflicts: Vec<&Conflict> = conflicts.iter().collect();
        conflicts.sort_by_key(|conflict| &conflict.manager);
        let message = match conflicts[..] {
            [Conflict { manager, field }] => {
                format!("Apply failed with 1 conflict: conflict with {manager}: {field}")
            }
            _ => {
                let mut lines = Vec::new();
                for same_manager in conflicts.chunk_by(|a, b| a.manager == b.manager) {
                    lines.push(format!("conflicts with {}:", same_manager[0].manager));
                    lines.extend(
                        same_manager.iter().map(|conflict| format!("- {}", conflict.field)),
                    );
                }
                format!("Apply failed with {} conflicts: {}", conflicts.len(), lines.join("\n"))
            }
        };
        conflicts.into_iter().fold(Self::new(409, "Conflict", message), |status, conflict| {
            let message = format!("conflict with {}", conflict.manager);
            status.cause("FieldManagerConflict", message, &conflict.field)
        })
    }

    /// 409: the resourceVersion is outdated.
    #[must_use]
    pub fn modified(resource: &GroupResource, name: &str) -> Self {
        Self::conflict(
            resource,
            name,
            "the object has been modified; please apply your changes to the latest version and try again",
        )
    }

    /// 409: the UID precondition failed.
    #[must_use]
    pub fn uid_mismatch(
        resource: &GroupResource,
        name: &str,
        expected: &str,
        actual: &str,
    ) -> Self {
        let detail = format!(
            "Precondition failed: UID in precondition: {expected}, UID in object meta: {actual}"
        );
        Self::conflict(resource, name, &detail)
    }

    /// 410: the required history was compacted.
    #[must_use]
    pub fn expired(message: impl Into<String>) -> Self {
        Self::new(410, "Expired", message)
    }

    /// 410: a watch starts before the oldest retained event.
    #[must_use]
    pub fn too_old(requested: u64, oldest: u64) -> Self {
        Self::expired(format!("too old resource version: {requested} ({oldest})"))
    }

    /// 413: the body exceeds the size limit.
    #[must_use]
    pub fn too_large(limit_bytes: usize) -> Self {
        let message = format!("Request entity is too large: limit is {limit_bytes}");
        Self::new(413, "RequestEntityTooLarge", message)
    }

    /// 422: the object failed validation.
    #[must_use]
    pub fn invalid(kind: &Kind, name: &str, causes: &[Cause]) -> Self {
        let mut status = Self::new(422, "Invalid", validation::invalid_message(kind, name, causes));
        status.details = Box::new(Details {
            name: name.to_owned(),
            group: kind.group.to_string(),
            kind: kind.name.to_string(),
            ..Details::default()
        });
        for cause in causes {
            let message = cause.message.clone();
            status = status.cause(cause.reason.as_str(), message, &cause.field);
        }
        status
    }

    /// 422 with one preformatted cause, for invalid options or patches.
    #[must_use]
    pub fn invalid_field(subject: &str, field: &str, reason: &str, message: &str) -> Self {
        let text = format!("{subject} is invalid: {field}: {message}");
        Self::new(422, "Invalid", text).cause(reason, message, field)
    }

    /// 422: a machine rejected an OS image. Each failed check is a cause, with its name as the reason.
    #[must_use]
    pub fn refused_image(machine: &str, refusals: &[OsRefusal]) -> Self {
        let lines = refusals
            .iter()
            .map(|refusal| format!("{}: {}; {}", refusal.check, refusal.found, refusal.advice));
        let message = format!(
            "machine {machine} rejected the OS image: {}",
            lines.collect::<Vec<_>>().join("; ")
        );
        let status = Self::new(422, "Invalid", message).with_object(&resources::MACHINES, machine);
        refusals.iter().fold(status, |status, refusal| {
            status.cause(&refusal.check, format!("{}; {}", refusal.found, refusal.advice), "")
        })
    }

    /// 422: a patch cannot be applied to the current object.
    #[must_use]
    pub fn unprocessable(detail: impl Into<String>) -> Self {
        let message = "the server rejected our request due to an error in our request";
        Self::new(422, "Invalid", message).cause("UnexpectedServerResponse", detail, "patch")
    }

    /// 422 for a request that the cluster's state does not permit.
    #[must_use]
    pub fn rejected(message: impl Into<String>) -> Self {
        Self::new(422, "Invalid", message)
    }

    /// 429 with a `Retry-After` delay, which clients honour automatically.
    #[must_use]
    pub fn retry_after(message: impl Into<String>, wait: Duration) -> Self {
        let mut status = Self::too_many_requests(message);
        status.details.retry_after_seconds = Some(wait.as_secs().saturating_add(1));
        status
    }

    /// 429 without a retry delay.
    #[must_use]
    pub fn too_many_requests(message: impl Into<String>) -> Self {
        Self::new(429, "TooManyRequests", message)
    }

    /// 429: the client has too many requests in flight.
    #[must_use]
    pub(crate) fn busy() -> Self {
        let message = "too many requests are in flight, please try again later";
        let mut status = Self::too_many_requests(message);
        status.details.retry_after_seconds = Some(1);
        status
    }

    /// 500: an internal error.
    #[must_use]
    pub fn internal(message: impl std::fmt::Display) -> Self {
        Self::new(500, "InternalError", format!("Internal error occurred: {message}")).cause(
            "",
            message.to_string(),
            "",
        )
    }

    /// 503: temporarily unavailable.
    #[must_use]
    pub fn service_unavailable(message: impl Into<String>) -> Self {
        Self::new(503, "ServiceUnavailable", message)
    }

    /// 503: the store has no Raft leader, so writes and linearizable reads fail.
    #[must_use]
    pub fn leaderless(period: &Leaderless) -> Self {
        let description = format!("no leader since {}: {}", print_time(period.since), period.why);
        let message = format!("nothing can be written now, {description}");
        let mut status = Self::service_unavailable(message).cause(LEADERLESS, description, "");
        status.details.retry_after_seconds = Some(5);
        status
    }

    /// Rewords [`Status::leaderless`] for a read. The retry delay is short, because the next connection may reach
    /// another server.
    pub(crate) fn for_read(mut self) -> Self {
        if let Some(since) = self.leaderless_since() {
            self.message = format!(
                "the current state cannot be read, {since}; resourceVersion=0 returns the last known state"
            );
            self.details.retry_after_seconds = Some(1);
        }
        self
    }

    /// Whether this is [`Status::leaderless`].
    #[must_use]
    pub fn is_leaderless(&self) -> bool {
        self.leaderless_since().is_some()
    }

    /// If this error reports that there is no Raft leader, returns its description of since when and why.
    pub(crate) fn leaderless_since(&self) -> Option<&str> {
        let cause = self.details.causes.iter().find(|(reason, ..)| reason == LEADERLESS);
        cause.map(|(_, description, _)| description.as_str())
    }

    /// 504: the request timed out.
    #[must_use]
    pub fn timeout(message: impl Into<String>) -> Self {
        Self::new(504, "Timeout", format!("Timeout: {}", message.into()))
    }

    /// The client requested a resourceVersion that this server has not reached yet.
    #[must_use]
    pub fn resource_version_too_large(requested: u64, current: u64) -> Self {
        let message = format!("Too large resource version: {requested}, current: {current}");
        let mut status = Self::timeout(message);
        status.details.retry_after_seconds = Some(1);
        status.cause("ResourceVersionTooLarge", "Too large resource version", "")
    }

    /// 507: the storage quota is exceeded. It has no retry delay, because it does not clear by itself.
    #[must_use]
    pub fn store_full(used_bytes: u64, limit_bytes: u64, largest: &str) -> Self {
        let used = mebibytes(used_bytes);
        let limit = mebibytes(limit_bytes);
        let separator = if largest.is_empty() { "" } else { ", most of it by " };
        let detail = &format!(
            "{used} of {limit} MiB are used{separator}{largest}; delete what is not needed any more"
        );
        Self::new(507, "InsufficientStorage", WriteRejection::StoreFull { detail }.to_string())
    }

    /// A namespace has used up its share of the store.
    #[must_use]
    pub fn namespace_full(namespace: &str, quota_bytes: u64) -> Self {
        let quota = mebibytes(quota_bytes);
        let detail = &format!(
            "namespace {namespace} holds more than half of its {quota} MiB, and the rest is kept for \
             other namespaces; delete objects, or raise cluster.storeMiB"
        );
        Self::new(507, "InsufficientStorage", WriteRejection::StoreFull { detail }.to_string())
    }

    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.reason == "NotFound"
    }

    #[must_use]
    pub fn is_already_exists(&self) -> bool {
        self.reason == "AlreadyExists"
    }

    /// Maps a store error to an API error.
    #[must_use]
    pub fn from_store(error: &StoreError) -> Self {
        let mut status = match error {
            StoreError::TooOld { .. } => {
                Self::expired("The resourceVersion for the provided list is too old.")
            }
            StoreError::Future { asked: requested, current } => {
                Self::resource_version_too_large(requested.0, current.0)
            }
            StoreError::TooLarge { limit, .. } => Self::too_large(*limit),
            StoreError::Timeout | StoreError::Expired => Self::timeout(error.to_string()),
            StoreError::NotLeader { .. }
            | StoreError::Stopped { .. }
            | StoreError::Superseded
            | StoreError::Diverged => Self::service_unavailable(error.to_string()),
            StoreError::DiskFull { outcome_unknown: true } => {
                // Clients repeat a request that has a retry delay, which could apply it twice.
                Self::new(
                    507,
                    "InsufficientStorage",
                    format!("{error}; the request may have been applied"),
                )
            }
            StoreError::DiskFull { outcome_unknown: false } => {
                let mut status = Self::new(507, "InsufficientStorage", error.to_string());
                status.details.retry_after_seconds = Some(10);
                status
            }
            _ => Self::internal(error),
        };
        status.outcome_unknown = error.outcome_is_unknown();
        status
    }

    /// Serializes the `Status` object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut metadata = json!({});
        if let Some(token) = &self.continue_token {
            metadata["continue"] = json!(token);
        }
        let mut status = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": metadata, "status": "Failure",
            "message": self.message, "code": self.code,
        });
        if !self.reason.is_empty() {
            status["reason"] = json!(self.reason);
        }
        if *self.details != Details::default() || matches!(self.code, 404 | 405) {
            status["details"] = self.details.to_json();
        }
        status
    }
}

/// Builds the `Success` response for a completed deletion.
#[must_use]
pub fn success(resource: &GroupResource, name: &str, uid: &str) -> Value {
    let details = Details { uid: uid.to_owned(), ..Details::for_object(resource, name) };
    json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details.to_json(),
    })
}

/// Formats bytes as MiB with one decimal.
pub(crate) fn mebibytes(bytes: u64) -> String {
    let tenths = bytes.saturating_mul(10) / (1024 * 1024);
    format!("{}.{}", tenths / 10, tenths % 10)
}
