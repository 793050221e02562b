//! Parsing of a webhook's AdmissionReview response, and size limits on the parts that reach the client.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_types::problem::WriteRejection;
use serde::Deserialize;

use crate::status::{Details, Status};

/// Limit on the total size of warnings, which become HTTP headers. Kubernetes starts truncating at this size.
const WARNINGS_BYTES: usize = 4096;
const WARNINGS_MAX: usize = 32;
/// Size limit of a denial message, which ends up in Events and conditions. Policy engines produce several pages of
/// text.
const MESSAGE_BYTES: usize = 16 * 1024;
const CAUSES_MAX: usize = 64;
const ANNOTATIONS_MAX: usize = 64;
/// Status reasons known to clients.
const REASONS: [&str; 18] = [
    "AlreadyExists",
    "BadRequest",
    "Conflict",
    "Expired",
    "Forbidden",
    "Gone",
    "InternalError",
    "Invalid",
    "MethodNotAllowed",
    "NotAcceptable",
    "NotFound",
    "RequestEntityTooLarge",
    "ServerTimeout",
    "ServiceUnavailable",
    "Timeout",
    "TooManyRequests",
    "Unauthorized",
    "UnsupportedMediaType",
];

/// Why a webhook's response is invalid. Text from the webhook is truncated.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResponseError {
    #[error("{}", truncate(Some(.0.to_string()), 256))]
    Malformed(#[source] serde_json::Error),
    #[error("webhook response was absent")]
    Absent,
    #[error(
        "expected webhook response of {expected}, Kind=AdmissionReview, got {version}, Kind={kind}"
    )]
    WrongKind { expected: String, version: String, kind: String },
    #[error("expected response.uid={expected:?}, got {actual:?}")]
    WrongUid { expected: String, actual: String },
    #[error("patch: {0}")]
    PatchEncoding(#[source] base64::DecodeError),
    #[error("{}", truncate(Some(format!("patch: {source}")), 256))]
    MalformedPatch { source: serde_json::Error },
    #[error("validating webhook may not return response.patch")]
    UnexpectedPatch,
    #[error("validating webhook may not return response.patchType")]
    UnexpectedPatchType,
    #[error("webhook returned response.patch but not response.patchType")]
    MissingPatchType,
    #[error("webhook returned response.patchType but not response.patch")]
    MissingPatch,
    #[error("webhook returned a response.patchType other than JSONPatch")]
    UnsupportedPatchType,
}

/// Details of an admission request, used to validate the webhook's response.
pub(super) struct ExpectedResponse<'a> {
    /// The webhook's name.
    pub(super) name: &'a str,
    pub(super) api_version: &'a str,
    pub(super) uid: &'a str,
    pub(super) mutates: bool,
}

/// A valid webhook response.
pub(super) struct Verdict {
    pub(super) warnings: Vec<String>,
    /// Audit annotations.
    pub(super) annotations: Vec<(String, String)>,
    /// The patch, if any, or the denial.
    pub(super) outcome: Result<Option<json_patch::Patch>, Status>,
}

// Go accepts null for every field.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Review {
    api_version: Option<String>,
    kind: Option<String>,
    response: Option<Response>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    uid: Option<String>,
    allowed: Option<bool>,
    status: Option<ResponseStatus>,
    patch: Option<String>,
    patch_type: Option<String>,
    warnings: Option<Vec<String>>,
    audit_annotations: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
struct ResponseStatus {
    code: Option<i64>,
    message: Option<String>,
    reason: Option<String>,
    details: Option<StatusDetails>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StatusDetails {
    name: Option<String>,
    group: Option<String>,
    kind: Option<String>,
    causes: Option<Vec<Cause>>,
    retry_after_seconds: Option<u64>,
}

#[derive(Deserialize)]
struct Cause {
    reason: Option<String>,
    message: Option<String>,
    field: Option<String>,
}

impl ExpectedResponse<'_> {
    /// Parses the response and validates it against the request.
    pub(super) fn parse(&self, body: &[u8]) -> Result<Verdict, ResponseError> {
        let review: Review = serde_json::from_slice(body).map_err(ResponseError::Malformed)?;
        let response = review.response.ok_or(ResponseError::Absent)?;
        // These checks do not apply to v1beta1.
        if self.api_version.ends_with("/v1") {
            let version = truncate(review.api_version, 64);
            let kind = truncate(review.kind, 64);
            if version != self.api_version || kind != "AdmissionReview" {
                return Err(ResponseError::WrongKind {
                    expected: self.api_version.to_owned(),
                    version,
                    kind,
                });
            }
            self.check(&response)?;
        }
        let outcome = match (response.allowed, response.patch) {
            (Some(true), Some(patch)) if self.mutates && !patch.is_empty() => {
                let text = STANDARD.decode(patch).map_err(ResponseError::PatchEncoding)?;
                let patch = serde_json::from_slice::<Option<json_patch::Patch>>(&text);
                let patch = patch.map_err(|source| ResponseError::MalformedPatch { source })?;
                Ok(patch.filter(|patch| !patch.0.is_empty()))
            }
            (Some(true), _) => Ok(None),
            _ => Err(response.status.unwrap_or_default().into_denial(self.name)),
        };
        let annotations = response.audit_annotations.into_iter().flatten().take(ANNOTATIONS_MAX);
        let annotations =
            annotations.map(|(key, value)| (format!("{}/{key}", self.name), value)).collect();
        Ok(Verdict {
            warnings: limit_warnings(response.warnings.unwrap_or_default()),
            annotations,
            outcome,
        })
    }

    /// Checks that the response has the request's UID, and a patch only with its type and from a mutating webhook.
    fn check(&self, response: &Response) -> Result<(), ResponseError> {
        if response.uid.as_deref() != Some(self.uid) {
            let actual = truncate(response.uid.clone(), 64);
            return Err(ResponseError::WrongUid { expected: self.uid.to_owned(), actual });
        }
        let has_patch = response.patch.as_ref().is_some_and(|patch| !patch.is_empty());
        match (self.mutates, has_patch, response.patch_type.as_deref()) {
            (_, false, None) | (true, true, Some("JSONPatch")) => Ok(()),
            (false, true, _) => Err(ResponseError::UnexpectedPatch),
            (false, false, Some(_)) => Err(ResponseError::UnexpectedPatchType),
            (true, true, None) => Err(ResponseError::MissingPatchType),
            (true, false, Some(_)) => Err(ResponseError::MissingPatch),
            (true, true, Some(_)) => Err(ResponseError::UnsupportedPatchType),
        }
    }
}

impl ResponseStatus {
    /// Builds the error for a request that the named webhook denied, with each of its texts limited in size.
    fn into_denial(self, webhook: &str) -> Status {
        let message = truncate(self.message, MESSAGE_BYTES);
        let reason = truncate(self.reason, MESSAGE_BYTES);
        let denied = WriteRejection::Webhook { webhook };
        let message = match [&message, &reason].into_iter().find(|text| !text.is_empty()) {
            Some(explanation) => format!("{denied}: {explanation}"),
            None => format!("{denied} without explanation"),
        };
        let code = self.code.and_then(|code| u16::try_from(code).ok());
        let reported = self.details.unwrap_or_default();
        let truncate_cause = |cause: Cause| {
            (truncate(cause.reason, 64), truncate(cause.message, 1024), truncate(cause.field, 1024))
        };
        let details = Details {
            name: truncate(reported.name, 256),
            group: truncate(reported.group, 256),
            kind: truncate(reported.kind, 256),
            causes: reported
                .causes
                .into_iter()
                .flatten()
                .take(CAUSES_MAX)
                .map(truncate_cause)
                .collect(),
            retry_after_seconds: reported.retry_after_seconds,
            ..Details::default()
        };
        Status {
            code: code.filter(|code| (400..600).contains(code)).unwrap_or(400),
            reason: REASONS.into_iter().find(|known| *known == reason).unwrap_or_default(),
            details: Box::new(details),
            ..Status::bad_request(message)
        }
    }
}

fn limit_warnings(warnings: Vec<String>) -> Vec<String> {
    let mut kept = Vec::new();
    let mut remaining = WARNINGS_BYTES;
    for warning in warnings.into_iter().take(WARNINGS_MAX) {
        let warning = truncate(Some(warning), remaining);
        remaining -= warning.len();
        if !warning.is_empty() {
            kept.push(warning);
        }
    }
    kept
}

fn truncate(text: Option<String>, bytes: usize) -> String {
    let text = text.unwrap_or_default();
    text[..text.floor_char_boundary(bytes)].to_owned()
}
