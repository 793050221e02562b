//! OpenAPI v3 documents, one per group version. See [`v2`] for v2.
//!
//! Documents are generated on demand from the registry and schemas. The server caches them, and so do clients, by hash.
//!
//! Patch operations list the `fieldValidation` parameter, which tells kubectl that validation is server-side. They do
//! not list strategic merge patch, although it is supported. Otherwise kubectl would compute its patches from these
//! documents, and its compiled-in schemas produce better patches.

mod cache;
pub(in crate::http) mod v2;

use std::sync::OnceLock;

use http::HeaderValue;
use http::header::{CACHE_CONTROL, LOCATION};
use podium_types::Resource;
use podium_types::openapi::{list_schema_name, schemas};
use podium_types::resource::Verb;
use serde_json::{Map, Value, json};

use crate::http::RequestContext;
use crate::http::aggregation::AggregatedServers;
use crate::http::response::{self, Reply};
use crate::registry::{Document, Resources};
use crate::status::Status;

use super::health::GIT_VERSION;
pub(in crate::http) use cache::DocumentCache;
use cache::DocumentId;

/// Serves the index of documents.
pub(in crate::http) fn index(resources: &Resources, remote: &AggregatedServers) -> Reply {
    let mut paths = Map::new();
    for Document { group, version, hash } in documents(resources) {
        let path = path_of(group, version);
        let url = format!("/openapi/v3/{path}?hash={hash}");
        paths.insert(path, json!({"serverRelativeURL": url}));
    }
    for (path, has_document) in remote.documents() {
        paths.remove(&path);
        let url = json!({"serverRelativeURL": format!("/openapi/v3/{path}")});
        if has_document {
            paths.insert(path, url);
        }
    }
    response::json(&json!({"paths": paths}))
}

/// Serves one document, redirecting if the requested hash is stale.
pub(in crate::http) async fn document(
    cache: &DocumentCache,
    group: &str,
    version: &str,
    context: &RequestContext<'_>,
) -> Result<Reply, Status> {
    let mut documents = documents(context.resources).iter();
    let Some(Document { hash, .. }) =
        documents.find(|document| document.group == group && document.version == version)
    else {
        return Ok(response::not_found());
    };
    if let Some(requested_hash) = context.query.get("hash")
        && requested_hash != hash
    {
        let mut redirect = response::empty(301);
        let url = format!("/openapi/v3/{}?hash={hash}", path_of(group, version));
        let location = HeaderValue::from_str(&url).map_err(Status::internal)?;
        redirect.headers_mut().insert(LOCATION, location);
        return Ok(redirect);
    }
    let id = DocumentId { name: path_of(group, version), content_type: "application/json" };
    let generate = || build(context.resources, group, version).into();
    let mut reply = cache.serve(context, id, response::quoted(hash), generate).await?;
    if context.query.get("hash").is_some() {
        // A document is immutable only when requested by hash.
        reply.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("public, immutable"));
    }
    Ok(reply)
}

fn path_of(group: &str, version: &str) -> String {
    if group.is_empty() { format!("api/{version}") } else { format!("apis/{group}/{version}") }
}

/// Returns the OpenAPI documents' names and hashes, computed once per registry. Only the built-in documents are
/// generated for this, and only once.
fn documents(resources: &Resources) -> &[Document] {
    resources.documents(|resources| {
        let document = |(group, version): (&str, &str)| Document {
            group: group.to_owned(),
            version: version.to_owned(),
            hash: hash_inputs(resources, group, version),
        };
        resources.group_versions().into_iter().map(document).collect()
    })
}

/// Hashes everything from which the document of a group version is generated.
fn hash_inputs(resources: &Resources, group: &str, version: &str) -> String {
    let mut inputs = format!("{}{group}/{version}", built_in_hash()).into_bytes();
    for resource in resources.of_group_version(group, version) {
        let kind = &resource.kind;
        let subresources =
            resource.definition.subresources.iter().map(|subresource| subresource.name);
        let names = (&resource.names.resource, &kind.name, kind.list_name());
        let description = (names, resource.namespaced(), subresources.collect::<Vec<_>>());
        inputs.extend(format!("{description:?}").bytes());
        inputs.extend(kind.schema.digest().unwrap_or_default());
    }
    response::hash(&inputs)
}

/// Returns the hash of this release's built-in document content.
fn built_in_hash() -> &'static str {
    static HASH: OnceLock<String> = OnceLock::new();
    HASH.get_or_init(|| {
        let resources = Resources::built_in();
        let hashes = resources
            .group_versions()
            .into_iter()
            .map(|(group, version)| response::hash(build(&resources, group, version).as_bytes()));
        response::hash(hashes.collect::<String>().as_bytes())
    })
}

/// Builds a document directly as text. A JSON tree would need many times the memory.
fn build(resources: &Resources, group: &str, version: &str) -> String {
    let served = || resources.of_group_version(group, version).map(AsRef::as_ref);
    let paths: Map<String, Value> = served().flat_map(build_paths).collect();
    let info = json!({"title": "Podium", "version": GIT_VERSION});
    let paths = Value::Object(paths);
    let schemas = schemas(served());
    format!(
        r#"{{"openapi":"3.0.0","info":{info},"paths":{paths},"components":{{"schemas":{schemas}}}}}"#
    )
}

/// Returns a resource's paths and operations.
fn build_paths(resource: &Resource) -> Map<String, Value> {
    let mut paths = Map::new();
    let root = format!("/{}", path_of(&resource.kind.group, &resource.kind.version));
    let plural = &resource.names.resource;
    let collection = if resource.namespaced() {
        paths.insert(
            format!("{root}/{plural}"),
            build_path_item(resource, &[("get", Verb::List)], &[]),
        );
        format!("{root}/namespaces/{{namespace}}/{plural}")
    } else {
        format!("{root}/{plural}")
    };
    let scope: &[&str] = if resource.namespaced() { &["namespace"] } else { &[] };
    let collection_operations =
        [("get", Verb::List), ("post", Verb::Create), ("delete", Verb::DeleteCollection)];
    paths.insert(collection.clone(), build_path_item(resource, &collection_operations, scope));
    let object_operations = [
        ("get", Verb::Get),
        ("put", Verb::Update),
        ("patch", Verb::Patch),
        ("delete", Verb::Delete),
    ];
    let names = [scope, &["name"]].concat();
    paths.insert(
        format!("{collection}/{{name}}"),
        build_path_item(resource, &object_operations, &names),
    );
    // For create-only resources, most paths have no operation.
    paths.retain(|_, item| ["get", "post", "put"].iter().any(|method| item.get(method).is_some()));
    paths
}

/// Builds a path item with its operations and path parameters.
fn build_path_item(resource: &Resource, operations: &[(&str, Verb)], parameters: &[&str]) -> Value {
    let mut item = Map::new();
    for (method, verb) in operations.iter().filter(|(_, verb)| resource.has(*verb)) {
        item.insert((*method).to_owned(), operation(resource, *verb));
    }
    let parameter = |name: &&str| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string", "uniqueItems": true}});
    if !parameters.is_empty() {
        item.insert("parameters".to_owned(), parameters.iter().map(parameter).collect());
    }
    Value::Object(item)
}

/// Builds the OpenAPI operation for one verb of a resource.
fn operation(resource: &Resource, verb: Verb) -> Value {
    let reference = |name: &str| json!({"$ref": format!("#/components/schemas/{name}")});
    let content = |name: &str| json!({"application/json": {"schema": reference(name)}});
    let object_schema = resource.kind.schema.definition();
    let list_schema = list_schema_name(&resource.kind);
    let (action, response_schema) = match verb {
        Verb::List => ("list", list_schema.as_str()),
        Verb::Create => ("post", object_schema),
        Verb::Update => ("put", object_schema),
        Verb::Patch => ("patch", object_schema),
        Verb::Delete => ("delete", object_schema),
        Verb::DeleteCollection => ("deletecollection", list_schema.as_str()),
        Verb::Get | Verb::Watch => ("get", object_schema),
    };
    let mut operation = json!({
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": {"group": resource.kind.group, "version": resource.kind.version, "kind": resource.kind.name},
        "responses": {"200": {"description": "OK", "content": content(response_schema)}},
    });
    match verb {
        Verb::Create | Verb::Update => {
            operation["requestBody"] = json!({"content": content(object_schema)});
        }
        Verb::Patch => {
            let any = json!({"schema": {"type": "object"}});
            operation["requestBody"] = json!({"content": {
                "application/json-patch+json": {"schema": {"type": "array", "items": {"type": "object"}}},
                "application/merge-patch+json": any,
                "application/apply-patch+yaml": any,
            }});
        }
        Verb::Delete | Verb::DeleteCollection | Verb::Get | Verb::List | Verb::Watch => {}
    }
    if matches!(verb, Verb::Create | Verb::Update | Verb::Patch) {
        let names = ["dryRun", "fieldManager", "fieldValidation", "force"];
        let names = if verb == Verb::Patch { &names[..] } else { &names[..3] };
        let parameter = |name: &str| json!({"name": name, "in": "query", "schema": {"type": "string", "uniqueItems": true}});
        operation["parameters"] = names.iter().map(|name| parameter(name)).collect();
    }
    operation
}
