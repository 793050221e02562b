//! Decoding of request bodies into objects.

use bytes::Bytes;
use podium_types::Kind;
use podium_types::schema::{self, Decoded, FieldValidation};
use serde::Deserialize;
use serde_json::Value;

use crate::status::Status;

/// The object in a request body, before decoding.
#[derive(Debug, Clone)]
pub enum Input {
    /// Raw JSON from the wire.
    Json(Bytes),
    /// A value parsed from YAML or built in process.
    Object(Value),
}

impl From<Value> for Input {
    fn from(object: Value) -> Self {
        Self::Object(object)
    }
}

/// An object's `apiVersion` and `kind`. Missing values are taken from the request path.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    #[serde(default)]
    api_version: Option<Value>,
    #[serde(default)]
    kind: Option<Value>,
}

/// Decodes an object of the given kind.
///
/// # Errors
/// 400 for invalid JSON, a different kind, a field of the wrong type, or an unknown field in strict mode.
pub(crate) fn decode(
    kind: &Kind,
    input: Input,
    validation: FieldValidation,
) -> Result<Decoded, Status> {
    let header = match &input {
        Input::Json(bytes) => serde_json::from_slice(bytes),
        Input::Object(object) => Header::deserialize(object),
    };
    check_header(kind, &header.map_err(|error| unrecognized(kind, &error))?)?;
    let decoded = match input {
        Input::Json(bytes) => schema::decode(kind, &bytes, validation),
        Input::Object(object) => schema::check(kind, object, validation),
    };
    let mut decoded = decoded.map_err(|error| Status::bad_request(error.message(kind)))?;
    set_header(kind, &mut decoded.object);
    Ok(decoded)
}

/// Sets `apiVersion` and `kind`.
pub(crate) fn set_header(kind: &Kind, object: &mut Value) {
    let map = podium_types::object::ensure_map(object);
    map.insert("apiVersion".to_owned(), kind.api_version().into());
    map.insert("kind".to_owned(), (&*kind.name).into());
}

fn unrecognized(kind: &Kind, error: &serde_json::Error) -> Status {
    let name = &kind.name;
    Status::bad_request(format!(
        "the object provided is unrecognized (must be of type {name}): couldn't get version/kind; json parse error: {error}"
    ))
}

/// Rejects an `apiVersion` or `kind` that differs from the expected one. Either may be omitted.
fn check_header(kind: &Kind, header: &Header) -> Result<(), Status> {
    let read_non_empty = |value: &Option<Value>| {
        value.as_ref().and_then(Value::as_str).filter(|text| !text.is_empty()).map(str::to_owned)
    };
    let api_version = read_non_empty(&header.api_version);
    if let Some(actual) = api_version.as_deref().filter(|actual| *actual != kind.api_version()) {
        return Err(Status::bad_request(format!(
            "the API version in the data ({actual}) does not match the expected API version ({})",
            kind.api_version()
        )));
    }
    if let Some(actual) = read_non_empty(&header.kind).filter(|actual| *actual != kind.name) {
        return Err(Status::bad_request(format!(
            "{actual} in version {:?} cannot be handled as a {}: the kind in the data does not match the path",
            kind.version, kind.name
        )));
    }
    Ok(())
}
