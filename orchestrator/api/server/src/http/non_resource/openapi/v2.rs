//! OpenAPI v2 (Swagger) document, covering all kinds. kubectl up to 1.26 needs it for apply, and later versions also
//! consult it.
//!
//! It is generated incrementally from the same sources as v3, as JSON or as the protobuf that kubectl requests
//! ([`protobuf`]).

mod protobuf;

use std::fmt::Write as _;

use podium_types::openapi::each_definition;
use serde_json::{Map, Value, json};

use crate::http::RequestContext;
use crate::http::content::negotiate::accepted;
use crate::http::non_resource::health::GIT_VERSION;
use crate::http::response::{self, Reply};
use crate::registry::Resources;
use crate::status::Status;

use super::{DocumentCache, DocumentId, build_paths, documents};

/// Protobuf media types that kubectl accepts. `@` is invalid in a media type, so responses use the second.
const PROTOBUF_MEDIA_TYPES: [&str; 2] = [
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
];

/// Negotiates between JSON, which is the default, and protobuf. Fails if the client accepts neither.
fn wants_protobuf(context: &RequestContext<'_>) -> Result<bool, Status> {
    let is_protobuf = |media_type: &str| PROTOBUF_MEDIA_TYPES.contains(&media_type);
    let is_json =
        |media_type: &str| matches!(media_type, "application/json" | "*/*" | "application/*");
    let mut media_types = accepted(context.headers).map(|entry| entry.media_type).peekable();
    let selected = match media_types.peek().is_none() {
        true => Some("*/*".to_owned()),
        false => media_types.find(|media_type| is_protobuf(media_type) || is_json(media_type)),
    };
    let Some(selected) = selected else {
        return Err(Status::not_acceptable(&format!(
            "application/json, {}",
            PROTOBUF_MEDIA_TYPES[0]
        )));
    };
    Ok(is_protobuf(&selected))
}

/// Serves the document from the cache, generating it if needed.
pub(in crate::http) async fn document(
    cache: &DocumentCache,
    context: &RequestContext<'_>,
) -> Result<Reply, Status> {
    let is_protobuf = wants_protobuf(context)?;
    // The ETag changes whenever a v3 document does.
    let hashes = documents(context.resources).iter().map(|document| document.hash.as_str());
    let etag_input =
        hashes.chain([if is_protobuf { "protobuf" } else { "json" }]).collect::<String>();
    let tag = response::tag(etag_input.as_bytes());
    let content_type = if is_protobuf { PROTOBUF_MEDIA_TYPES[1] } else { "application/json" };
    let generate = || match is_protobuf {
        true => protobuf::document(context.resources).into(),
        false => render_json(context.resources).into(),
    };
    cache.serve(context, DocumentId { name: "v2".to_owned(), content_type }, tag, generate).await
}

fn info() -> Value {
    json!({"title": "Podium", "version": GIT_VERSION})
}

/// Renders the document as JSON, one path and one definition at a time.
fn render_json(resources: &Resources) -> String {
    let mut text = format!(r#"{{"swagger":"2.0","info":{},"paths":{{"#, info());
    let mut comma = "";
    let mut add = |text: &mut String, name: &str, value: &Value| {
        // Writing to a String cannot fail.
        let _ = write!(text, "{comma}{}:{value}", Value::from(name));
        comma = ",";
    };
    each_path(resources, |path, item| add(&mut text, path, item));
    text.push_str("},\"definitions\":{");
    let mut comma = "";
    each_definition(resources.all().map(AsRef::as_ref), |name, schema| {
        let _ = write!(text, "{comma}{}:{schema}", Value::from(name));
        comma = ",";
    });
    text.push_str("}}");
    text
}

/// Visits each path and its path item.
fn each_path(resources: &Resources, mut visit: impl FnMut(&str, &Value)) {
    for resource in resources.all() {
        for (path, item) in build_paths(resource) {
            visit(&path, &path_item(&item));
        }
    }
}

fn path_item(v3: &Value) -> Value {
    let mut item = Map::new();
    for (name, value) in v3.as_object().into_iter().flatten() {
        let value = match value {
            Value::Array(parameters) => parameters.iter().map(parameter).collect(),
            operation => self::operation(operation),
        };
        item.insert(name.clone(), value);
    }
    Value::Object(item)
}

/// Converts an OpenAPI v3 parameter to v2 by inlining its schema.
fn parameter(v3: &Value) -> Value {
    let mut parameter = v3.clone();
    if let Some(Value::Object(schema)) =
        parameter.as_object_mut().and_then(|fields| fields.remove("schema"))
    {
        for (name, value) in schema {
            parameter[name] = value;
        }
    }
    parameter
}

/// Converts an OpenAPI v3 operation to v2, in which the request body is a parameter.
fn operation(v3: &Value) -> Value {
    let mut operation = v3.clone();
    let mut parameters: Vec<Value> =
        v3["parameters"].as_array().into_iter().flatten().map(parameter).collect();
    if let Value::Object(content) = &v3["requestBody"]["content"] {
        operation["consumes"] = content.keys().cloned().collect();
        let schema = content.get("application/json").map_or_else(
            // A patch may be anything.
            || json!({"type": "object"}),
            |body| reference(&body["schema"]),
        );
        parameters.push(json!({"name": "body", "in": "body", "required": true, "schema": schema}));
    }
    if let Some(operation) = operation.as_object_mut() {
        operation.remove("requestBody");
        operation.insert("parameters".to_owned(), parameters.into());
    }
    let response_schema =
        reference(&v3["responses"]["200"]["content"]["application/json"]["schema"]);
    operation["produces"] = json!(["application/json", "application/yaml"]);
    operation["responses"] = json!({"200": {"description": "OK", "schema": response_schema}});
    operation
}

fn reference(v3: &Value) -> Value {
    let name = v3["$ref"].as_str().and_then(|target| target.strip_prefix("#/components/schemas/"));
    json!({"$ref": format!("#/definitions/{}", name.unwrap_or_default())})
}
