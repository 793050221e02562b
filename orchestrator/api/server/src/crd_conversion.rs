//! Version conversion of custom resources, including conversion webhooks.
//!
//! A request is processed in the API version in its URL. A stored object may be in any earlier storage version, and may
//! predate the current schema. It is brought up to date when read, and converted to the storage version when written.
//! Conversion either changes only `apiVersion` or calls a webhook (`ConversionReview` of `apiextensions.k8s.io`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use podium_store::Record;
use podium_types::{Resource, canonical, crd, object, validation};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::host_traits;
use crate::registry::RegisteredCrd;
use crate::status::Status;
use crate::webhook_client::{CallError, CallLimits, WebhookClient, WebhookTarget};

/// Conversion webhook timeout, as in Kubernetes.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);
/// Target size of one ConversionReview. Objects are added until this size is reached, so the last one may exceed it.
const BATCH_BYTES: usize = 1 << 20;
/// The size limit of a conversion response is four times the request's size plus this many bytes.
const RESPONSE_SLACK_BYTES: usize = 1 << 20;

/// A failed call to a conversion webhook.
#[derive(Debug, thiserror::Error)]
enum WebhookError {
    #[error("the webhook supports no known ConversionReview version")]
    UnsupportedVersion,
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    #[error("expected response.uid={expected:?}, got {actual:?}")]
    WrongUid { expected: String, actual: String },
    #[error("response.result.status was {status:?}, not \"Success\"")]
    Unsuccessful { status: String },
    /// The webhook reported a failure with this message.
    #[error("{0}")]
    Reported(String),
    #[error("returned {actual} objects, expected {expected}")]
    WrongCount { expected: usize, actual: usize },
    #[error("returned invalid object at index {index}: {source}")]
    InvalidObject { index: usize, source: ObjectError },
}

/// Why an object that a conversion webhook returned is rejected.
#[derive(Debug, thiserror::Error)]
enum ObjectError {
    #[error("invalid groupVersion (expected {expected}, received {actual})")]
    WrongVersion { expected: String, actual: String },
    #[error("must have the same {field}: {before} != {after}")]
    IdentityChanged { field: String, before: String, after: String },
    #[error("{field}: {message}")]
    InvalidMetadata { field: String, message: String },
}

/// Converts a CRD's objects to one version. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Converter {
    pub(crate) kind: Arc<RegisteredCrd>,
    pub(crate) into: Arc<Resource>,
    pub(crate) webhook_client: Arc<dyn WebhookClient>,
}

/// Returns true if a record can be served unchanged. Records written since the last CRD change already match the
/// current schema.
pub(crate) fn is_current(resource: &Resource, record: &Record) -> bool {
    resource.definition.custom.as_ref().is_none_or(|version| {
        let from_version = record.value.strip_prefix(br#"{"apiVersion":""#);
        let rest =
            from_version.and_then(|text| text.strip_prefix(resource.kind.api_version().as_bytes()));
        record.mod_revision.0 > version.revision && rest.is_some_and(|rest| rest.starts_with(b"\""))
    })
}

impl Converter {
    /// Replaces each stored record with one converted to the requested version.
    pub(crate) async fn records(&self, records: &mut [Arc<Record>]) -> Result<(), Status> {
        let outdated = records.iter_mut().filter(|record| !is_current(&self.into, record));
        let mut outdated = outdated.collect::<Vec<_>>().into_iter();
        loop {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while bytes < BATCH_BYTES
                && let Some(record) = outdated.next()
            {
                bytes += record.value.len();
                batch.push(record);
            }
            if batch.is_empty() {
                return Ok(());
            }
            let mut objects: Vec<Value> = batch.iter().map(|record| self.read(record)).collect();
            self.objects(&mut objects).await?;
            for (record, mut object) in batch.into_iter().zip(objects) {
                object::set_resource_version(&mut object, None);
                let value = Bytes::from(canonical::encode(&object));
                // Most CRD changes leave objects unchanged, and reusing the stored bytes saves memory.
                if value != record.value {
                    *record = Arc::new(Record { value, ..Record::clone(record) });
                }
            }
        }
    }

    /// Parses a record with the current schema of its stored version.
    fn read(&self, record: &Record) -> Value {
        let mut object: Value = crate::stored::parse(record);
        if let Some(version) = self.kind.version(api_version(&object)) {
            prune_and_default(version, &mut object);
        }
        object::set_resource_version(&mut object, Some(record.mod_revision.0));
        object
    }

    /// Converts the objects that are not in the target version, through the CRD's webhook if it has one, and prunes
    /// them. `managedFields` are withheld from the webhook and restored afterwards.
    pub(crate) async fn objects(&self, objects: &mut [Value]) -> Result<(), Status> {
        let target_version = self.into.kind.api_version();
        let mut unconverted: Vec<&mut Value> =
            objects.iter_mut().filter(|object| api_version(object) != target_version).collect();
        let Some(first) = unconverted.first() else { return Ok(()) };
        let source_kind = format!("{}, Kind={}", api_version(first), self.into.kind.name);
        let managed_fields: Vec<_> = unconverted
            .iter_mut()
            .map(|object| object::metadata_mut(object).remove("managedFields"))
            .collect();
        if let Some(webhook) =
            self.into.definition.custom.as_ref().and_then(|version| version.webhook.as_ref())
        {
            let result = self.call_webhook(webhook, &mut unconverted).await;
            result.map_err(|error| {
                Status::internal(format!("conversion webhook for {source_kind} failed: {error}"))
            })?;
        }
        for (object, managed_fields) in unconverted.into_iter().zip(managed_fields) {
            object::ensure_map(object).insert("apiVersion".to_owned(), target_version.into());
            crd::prune(&self.into.definition, object);
            object::set_metadata(
                object,
                "managedFields",
                managed_fields.map(|entries| relabel(entries, target_version)),
            );
        }
        Ok(())
    }

    /// Sends the objects to the webhook in one ConversionReview, and replaces them with its validated results.
    async fn call_webhook(
        &self,
        webhook: &Value,
        objects: &mut [&mut Value],
    ) -> Result<(), WebhookError> {
        let target_version = self.into.kind.api_version();
        let offered = object::list_at(webhook, &["conversionReviewVersions"]).iter();
        let version =
            offered.filter_map(Value::as_str).find(|version| matches!(*version, "v1" | "v1beta1"));
        let version = version.ok_or(WebhookError::UnsupportedVersion)?;
        let text = json!(objects).to_string();
        // The UID is derived from the request, so that no source of randomness is needed.
        let digest: [u8; 32] =
            Sha256::new_with_prefix(target_version).chain_update(&text).finalize().into();
        let uid =
            host_traits::uid(digest.iter().fold(0, |bits, byte| bits << 8 | u128::from(*byte)));
        let review = format!(
            r#"{{"apiVersion":"apiextensions.k8s.io/{version}","kind":"ConversionReview","request":{{"uid":"{uid}","desiredAPIVersion":"{target_version}","objects":{text}}}}}"#
        );
        let limits = CallLimits {
            time: WEBHOOK_TIMEOUT,
            response_bytes_max: 4 * review.len() + RESPONSE_SLACK_BYTES,
        };
        let callee = WebhookTarget::from_client_config(&webhook["clientConfig"]);
        let response = self.webhook_client.post(&callee, review.into(), limits).await;
        let converted = parse_response(&response?, &uid)?;
        if converted.len() != objects.len() {
            return Err(WebhookError::WrongCount {
                expected: objects.len(),
                actual: converted.len(),
            });
        }
        for (index, (object, converted)) in objects.iter_mut().zip(converted).enumerate() {
            accept_converted(object, converted, target_version)
                .map_err(|source| WebhookError::InvalidObject { index, source })?;
        }
        Ok(())
    }
}

/// Prunes unknown fields and applies the version's defaults.
pub(crate) fn prune_and_default(version: &Resource, object: &mut Value) {
    crd::prune(&version.definition, object);
    version.rules().set_defaults(object);
}

pub(crate) fn api_version(object: &Value) -> &str {
    object::str_at(object, &["apiVersion"]).unwrap_or_default()
}

/// Extracts the converted objects from a webhook response.
fn parse_response(body: &[u8], uid: &str) -> Result<Vec<Value>, WebhookError> {
    let mut review: Value = serde_json::from_slice(body)?;
    let text = |path: &[&str]| object::str_at(&review, path).unwrap_or_default();
    let actual_uid = text(&["response", "uid"]);
    if actual_uid != uid {
        return Err(WebhookError::WrongUid {
            expected: uid.to_owned(),
            actual: actual_uid.to_owned(),
        });
    }
    match (text(&["response", "result", "status"]), text(&["response", "result", "message"])) {
        ("Success", _) => {}
        (status, "") => {
            return Err(WebhookError::Unsuccessful { status: status.to_owned() });
        }
        (_, message) => return Err(WebhookError::Reported(message.to_owned())),
    }
    match review.pointer_mut("/response/convertedObjects").map(Value::take) {
        Some(Value::Array(objects)) => Ok(objects),
        _ => Ok(Vec::new()),
    }
}

/// Replaces an object with the webhook's result. Of the metadata, only labels and annotations may change.
fn accept_converted(
    object: &mut Value,
    mut converted: Value,
    target_version: &str,
) -> Result<(), ObjectError> {
    if api_version(&converted) != target_version {
        return Err(ObjectError::WrongVersion {
            expected: target_version.to_owned(),
            actual: api_version(&converted).to_owned(),
        });
    }
    let identity_paths: [&[&str]; 4] =
        [&["kind"], &["metadata", "name"], &["metadata", "namespace"], &["metadata", "uid"]];
    for path in identity_paths {
        let text = |object| object::str_at(object, path).unwrap_or_default();
        let before = text(object);
        let after = text(&converted);
        if before != after {
            return Err(ObjectError::IdentityChanged {
                field: path.join("."),
                before: before.to_owned(),
                after: after.to_owned(),
            });
        }
    }
    if let Some(cause) = validation::labels_and_annotations(&converted).first() {
        return Err(ObjectError::InvalidMetadata {
            field: cause.field.clone(),
            message: cause.message.clone(),
        });
    }
    for field in ["labels", "annotations"] {
        let returned = object::metadata_mut(&mut converted).remove(field);
        object::set_metadata(object, field, returned.filter(|value| !value.is_null()));
    }
    object::ensure_map(&mut converted).insert("metadata".to_owned(), object["metadata"].take());
    *object = converted;
    Ok(())
}

/// Rewrites managed fields for another API version, keeping the same field paths.
fn relabel(mut managed_fields: Value, api_version: &str) -> Value {
    let entries = managed_fields.as_array_mut().into_iter().flatten();
    for version in entries.filter_map(|entry| entry.get_mut("apiVersion")) {
        *version = api_version.into();
    }
    managed_fields
}
