//! Request body decoding.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Method};
use podium_types::Kind;
use podium_types::schema::{DecodeError, ProtobufError, decoded_size, read_protobuf};
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_saphyr::options::DuplicateKeyPolicy;

use crate::http::RequestContext;
use crate::http::connection::limits::BODY_BYTES;
use crate::patch::Patch;
use crate::pipeline::{FieldValidation, Input};
use crate::status::Status;
use crate::yaml::Json;

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const OBJECTS: &str = "application/json, application/yaml, application/vnd.kubernetes.protobuf";
const CUSTOM_OBJECTS: &str = "application/json, application/yaml";
const PATCHES: &str = "application/json-patch+json, application/merge-patch+json, application/strategic-merge-patch+json, application/apply-patch+yaml";
const CUSTOM_PATCHES: &str =
    "application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml";
const APPLIED: &str = "application/apply-patch+yaml";

/// The media type of the body, without parameters; empty if there is none.
fn media_type(headers: &HeaderMap) -> String {
    let text = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    text.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

/// Returns the object in a body, and a warning if it has a duplicate YAML key. The default content type is JSON.
pub(in crate::http) fn input(
    headers: &HeaderMap,
    kind: &Kind,
    body: Bytes,
    validation: FieldValidation,
) -> Result<(Input, Option<String>), Status> {
    match media_type(headers).as_str() {
        "" | "application/json" => Ok((Input::Json(body), None)),
        "application/yaml" | "application/x-yaml" => {
            yaml_input(&body, validation, |reason| DecodeError::Strict(vec![reason]).message(kind))
        }
        PROTOBUF if kind.schema.has_protobuf() => Ok((Input::Object(protobuf(kind, &body)?), None)),
        PROTOBUF => Err(Status::unsupported_media_type(CUSTOM_OBJECTS)),
        _ => Err(Status::unsupported_media_type(OBJECTS)),
    }
}

/// The options in the body of a DELETE; null without a body.
pub(in crate::http) fn options(headers: &HeaderMap, body: &Bytes) -> Result<Value, Status> {
    if body.is_empty() {
        return Ok(Value::Null);
    }
    match media_type(headers).as_str() {
        "" | "application/json" => json(body),
        "application/yaml" | "application/x-yaml" => yaml(body),
        PROTOBUF => protobuf(&Kind::meta("DeleteOptions"), body),
        _ => Err(Status::unsupported_media_type(OBJECTS)),
    }
}

/// Decodes a patch. `strategic` is false for custom resources, which do not support strategic merge patches.
pub(in crate::http) fn patch(
    headers: &HeaderMap,
    body: &Bytes,
    strategic: bool,
) -> Result<Patch, Status> {
    let patch = match media_type(headers).as_str() {
        "application/json-patch+json" => Patch::json(json(body)?),
        "application/merge-patch+json" => Patch::merge(json_or_yaml(body)?),
        "application/strategic-merge-patch+json" if strategic => {
            Patch::strategic(json_or_yaml(body)?)
        }
        _ if strategic => return Err(Status::unsupported_media_type(PATCHES)),
        _ => return Err(Status::unsupported_media_type(CUSTOM_PATCHES)),
    };
    patch.map_err(|error| Status::bad_request(error.to_string()))
}

/// Returns true for a server-side apply request.
pub(in crate::http) fn is_applied(headers: &HeaderMap) -> bool {
    media_type(headers) == APPLIED
}

/// Decodes a server-side apply body (YAML or JSON). Duplicate YAML keys cause an error or a warning.
pub(in crate::http) fn applied(
    body: &Bytes,
    validation: FieldValidation,
) -> Result<(Input, Option<String>), Status> {
    if serde_json::from_slice::<IgnoredAny>(body).is_ok() {
        return Ok((Input::Json(body.clone()), None));
    }
    yaml_input(body, validation, |reason| format!("error strict decoding patch: {reason}"))
}

/// Decodes a YAML object. The last of duplicate keys wins, unless validation is strict.
fn yaml_input(
    body: &Bytes,
    validation: FieldValidation,
    strict_message: impl FnOnce(String) -> String,
) -> Result<(Input, Option<String>), Status> {
    let duplicate = match first_document(body, DuplicateKeyPolicy::Error) {
        Ok(object) => return Ok((Input::Object(object), None)),
        Err(error) => error.to_string(),
    };
    let input = Input::Object(yaml(body)?);
    match validation {
        FieldValidation::Strict => Err(Status::bad_request(strict_message(duplicate))),
        FieldValidation::Warn => Ok((input, Some(duplicate))),
        FieldValidation::Ignore => Ok((input, None)),
    }
}

/// Decodes any body for the audit log: an object, a patch or options.
pub(in crate::http) fn any(
    context: &RequestContext<'_>,
    kind: &Kind,
    body: &Bytes,
) -> Option<Value> {
    let decoded = match media_type(context.headers).as_str() {
        _ if *context.method == Method::DELETE => options(context.headers, body).ok(),
        PROTOBUF if kind.schema.has_protobuf() => protobuf(kind, body).ok(),
        _ => json(body).ok().or_else(|| lenient_yaml(body)),
    };
    decoded.filter(|decoded| decoded.is_object() || decoded.is_array())
}

/// Parses YAML, allowing duplicate keys.
pub(in crate::http) fn lenient_yaml(body: &Bytes) -> Option<Value> {
    yaml(body).ok()
}

/// Parses the documents of a machine config, in which `on` and `0644` can be strings. Returns an empty list if the text
/// is malformed.
pub(in crate::http) fn yaml_documents(text: &str) -> Vec<Value> {
    let mut options = yaml_options(DuplicateKeyPolicy::LastWins);
    (options.strict_booleans, options.legacy_octal_numbers) = (true, false);
    serde_saphyr::from_multiple_with_options(text, options).unwrap_or_default()
}

fn json(body: &Bytes) -> Result<Value, Status> {
    serde_json::from_slice(body).map_err(|error| {
        Status::bad_request(format!("error decoding the body of the request: {error}"))
    })
}

fn protobuf(kind: &Kind, body: &Bytes) -> Result<Value, Status> {
    read_protobuf(kind, body).map_err(|error: ProtobufError| {
        Status::bad_request(format!("error decoding the body of the request: {error}"))
    })
}

/// Parses a body as JSON or YAML. Clients may write patches in either.
fn json_or_yaml(body: &Bytes) -> Result<Value, Status> {
    serde_json::from_slice(body).or_else(|_| yaml(body))
}

/// Returns the parser options for YAML 1.1, in which `on` is a boolean and `0644` is octal. Aliases cannot expand
/// beyond what a body without them could hold. The node limit assumes that at most half of the nodes are maps.
fn yaml_options(duplicate_keys: DuplicateKeyPolicy) -> serde_saphyr::Options {
    serde_saphyr::options! {
        legacy_octal_numbers: true,
        duplicate_keys: duplicate_keys,
        budget: serde_saphyr::budget! {
            max_nodes: 2 * decoded_size::BYTES_MAX / decoded_size::MAP_BYTES,
            max_total_scalar_bytes: BODY_BYTES,
        },
    }
}

fn yaml(body: &Bytes) -> Result<Value, Status> {
    first_document(body, DuplicateKeyPolicy::LastWins).map_err(|reason| {
        Status::bad_request(format!("error decoding the body of the request: {reason}"))
    })
}

#[derive(Debug, thiserror::Error)]
enum YamlError {
    #[error(transparent)]
    Encoding(#[from] std::str::Utf8Error),
    #[error("{}", describe_syntax_error(.0))]
    Syntax(#[source] Box<serde_saphyr::Error>),
}

fn describe_syntax_error(error: &serde_saphyr::Error) -> String {
    match error.without_snippet() {
        // Clients match on this wording.
        serde_saphyr::Error::DuplicateMappingKey { key: Some(key), location } => {
            format!("line {}: key {key:?} already set in map", location.line())
        }
        _ => error.to_string(),
    }
}

/// Returns the first document of a YAML stream. Kubernetes ignores the others.
fn first_document(body: &Bytes, duplicate_keys: DuplicateKeyPolicy) -> Result<Value, YamlError> {
    let text = str::from_utf8(body)?;
    let documents: Vec<Json> =
        serde_saphyr::from_multiple_with_options(text, yaml_options(duplicate_keys))
            .map_err(|error| YamlError::Syntax(Box::new(error)))?;
    Ok(documents.into_iter().next().map(|Json(document)| document).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_is_read_as_kubernetes_reads_it() {
        for (text, expected) in [
            (
                "[0644, 0o17, 0x1f, 0b11, 1_000, -010, 08, 0]",
                json!([420, 15, 31, 3, 1000, -8, 8, 0]),
            ),
            ("[1.0, 1e3, 0.5]", json!([1, 1000, 0.5])),
            ("[yes, No, ON, off, y, ~]", json!([true, false, true, false, true, null])),
            ("['no', !!str 1, 1:30, 2001-01-01]", json!(["no", "1", "1:30", "2001-01-01"])),
            ("[inf, nan, Infinity, 1.2.3]", json!(["inf", "nan", "Infinity", "1.2.3"])),
            ("{on: a, 'off': b, 80: c}", json!({"true": "a", "off": "b", "80": "c"})),
            ("a: &x {b: 1}\nc: {<<: *x}", json!({"a": {"b": 1}, "c": {"b": 1}})),
            ("a: 1\na: 2\n---\n", json!({"a": 2})),
            ("---\na: 1\n---\nb: 2\n", json!({"a": 1})),
        ] {
            assert_eq!(yaml(&text.into()), Ok(expected), "{text}");
        }
    }

    #[test]
    fn yaml_responses_read_back_unchanged() {
        let object = json!({"on": "off", "y": "n", "0644": "0644", "1.0": "1_000", "null": "~"});
        let text = serde_saphyr::to_string(&object).expect("YAML");
        assert_eq!(yaml(&text.into()), Ok(object));
    }

    #[test]
    fn small_yaml_and_protobuf_do_not_become_huge_objects() {
        let aliased =
            |count| format!("- &a [{}]\n{}", "{a: b},".repeat(1000), "- *a\n".repeat(count));
        assert!(yaml(&aliased(2).into()).is_ok());
        assert!(yaml(&aliased(50).into()).is_err());

        // Builds many empty `dryRun` items after a three-byte length.
        let options = |length: u32| {
            let digits = [length | 0x80, length >> 7 | 0x80, length >> 14].map(|digit| digit as u8);
            let body =
                [&b"k8s\0\x12"[..], &digits, &[0x2a, 0].repeat(length as usize / 2)].concat();
            protobuf(&Kind::meta("DeleteOptions"), &body.into())
        };
        assert!(options(20_000).is_ok());
        assert!(options(1_000_000).is_err_and(|it| it.message.contains("too many parts")));
    }
}
