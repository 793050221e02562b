//! Redaction and size limits for request and response objects in audit events. No I/O.

use serde_json::Value;

use super::policy::AuditDecision;
use crate::request_info::Object;

/// Size limit for an object in an audit event. Larger objects are omitted, because a few of them would fill a queue.
pub(super) const OBJECT_BYTES: usize = 256 * 1024;
/// Placeholder for a redacted token.
const REDACTED: &str = "[redacted]";

/// Redaction options for the request and response bodies in one request's audit events.
#[derive(Debug, Clone, Copy)]
pub(super) struct ObjectRedaction {
    has_tokens: bool,
    omit_managed_fields: bool,
}

impl ObjectRedaction {
    /// Returns `None` if the body is not an API object.
    pub(super) fn new(object: &Object, decision: &AuditDecision) -> Option<Self> {
        let has_tokens = has_tokens(object);
        let omit_managed_fields = decision.omits_managed_fields;
        (!is_config(object)).then_some(Self { has_tokens, omit_managed_fields })
    }

    /// Returns the redacted object, or `None` if it is too large.
    pub(super) fn redact(self, mut object: Value) -> Option<Value> {
        if self.has_tokens {
            redact_tokens(&mut object);
        }
        if self.omit_managed_fields {
            omit_managed_fields(&mut object);
            let items = object.get_mut("items").and_then(Value::as_array_mut);
            items.into_iter().flatten().for_each(omit_managed_fields);
        }
        (object.to_string().len() <= OBJECT_BYTES).then_some(object)
    }
}

/// Returns true if an error that quotes the request could leak a secret.
pub(super) fn is_secret(object: &Object) -> bool {
    is_config(object) || has_tokens(object) || matches!(split_resource(object), ("", "secrets", _))
}

/// Whether the request is for a machine config, which contains the cluster's secrets.
fn is_config(object: &Object) -> bool {
    split_resource(object) == ("podium.dev", "machines", "config")
}

fn has_tokens(object: &Object) -> bool {
    matches!(
        split_resource(object),
        ("", "serviceaccounts", "token") | ("authentication.k8s.io", "tokenreviews", _)
    )
}

fn split_resource(object: &Object) -> (&str, &str, &str) {
    (&object.api_group, &object.resource, &object.subresource)
}

/// Redacts tokens at any depth, since a Table nests its objects. Also drops annotations and messages: `kubectl apply`
/// copies the object into an annotation, and an error may quote it.
fn redact_tokens(object: &mut Value) {
    let mut waiting = vec![object];
    while let Some(value) = waiting.pop() {
        match value {
            Value::Array(items) => waiting.extend(items),
            Value::Object(fields) => {
                fields.retain(|name, _| !matches!(name.as_str(), "annotations" | "message"));
                if let Some(token) = fields.get_mut("token") {
                    *token = REDACTED.into();
                }
                waiting.extend(fields.values_mut());
            }
            _ => {}
        }
    }
}

fn omit_managed_fields(object: &mut Value) {
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        metadata.remove("managedFields");
    }
}
