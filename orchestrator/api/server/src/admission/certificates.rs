//! Admission plugin for CertificateSigningRequests (CSRs). Records the requesting user, timestamps the conditions, and
//! rejects requests that must never be signed.

use futures::future::BoxFuture;
use podium_types::kind::resources;
use podium_types::object;
use podium_types::validation::{Cause, CauseReason};
use serde_json::{Value, json};

use super::{AdmissionRequest, MutatingPlugin, Operation, ValidatingPlugin};
use crate::authentication::certificate_request::{CLIENT_SIGNER, CertificateRequest};
use crate::authentication::{MASTERS, user_info};
use crate::status::Status;

#[derive(Debug)]
pub struct CertificateRequests;

impl MutatingPlugin for CertificateRequests {
    /// Records the requesting user in a new CertificateSigningRequest, and timestamps its conditions.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        request: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if *review.resource.storage_resource() != resources::CERTIFICATE_SIGNING_REQUESTS {
                return Ok(());
            }
            if review.operation == Operation::Create {
                let spec = object::child_mut(object::ensure_map(request), "spec");
                let info = user_info(review.user);
                for field in ["username", "uid", "groups", "extra"] {
                    match info.get(field) {
                        Some(value) => spec.insert(field.to_owned(), value.clone()),
                        None => spec.remove(field),
                    };
                }
            }
            default_condition_times(request, review.old, &json!(review.now.time()));
            Ok(())
        })
    }
}

/// Defaults `lastUpdateTime` and `lastTransitionTime` on each condition.
fn default_condition_times(request: &mut Value, old: Option<&Value>, now: &Value) {
    let old_conditions =
        old.map(|old| object::list_at(old, &["status", "conditions"])).unwrap_or_default();
    let conditions = request.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten() {
        let unchanged = old_conditions
            .iter()
            .find(|old| old["type"] == condition["type"] && old["status"] == condition["status"]);
        let since = unchanged.map_or(&Value::Null, |old| &old["lastTransitionTime"]);
        let since = if since.is_null() { now } else { since }.clone();
        for (field, time) in [("lastUpdateTime", now.clone()), ("lastTransitionTime", since)] {
            if condition[field].is_null() {
                condition[field] = time;
            }
        }
    }
}

impl ValidatingPlugin for CertificateRequests {
    /// Rejects a malformed request, and one for a client certificate in the group `system:masters`.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        request: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if !review.creates(&resources::CERTIFICATE_SIGNING_REQUESTS) {
                return Ok(());
            }
            let name = object::name(request);
            let text = object::str_at(request, &["spec", "request"]).unwrap_or_default();
            let parsed = CertificateRequest::read(text).map_err(|error| {
                let message = format!("Invalid value: {text:?}: {error}");
                let reason = CauseReason::Invalid;
                let cause = Cause { reason, field: "spec.request".to_owned(), message };
                Status::invalid(&review.resource.kind, name, &[cause])
            })?;
            let signer = object::str_at(request, &["spec", "signerName"]);
            if signer == Some(CLIENT_SIGNER)
                && parsed.organizations().iter().any(|group| group == MASTERS)
            {
                let detail =
                    format!("use of {CLIENT_SIGNER} signer with {MASTERS} group is not allowed");
                return Err(Status::forbidden(&review.resource.names, name, &detail));
            }
            Ok(())
        })
    }
}
