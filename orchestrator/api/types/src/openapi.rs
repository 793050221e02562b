//! Schemas for the OpenAPI documents (v3 components and v2 definitions), including the Kubernetes extensions that
//! clients need.
//!
//! kubectl uses them for `explain` and to compute strategic merge patches. Without the patch extensions it would send
//! entire lists, and removed items would stay. Documents are generated on demand and are not cached here.

mod crd;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde_json::{Value, json};

use crate::kind::{Kind, Name};
use crate::resource::{Resource, Verb};
use crate::schema::{Schema, mark, merge_of, unpacked};

const PACKED_REFERENCE: &str = "#/$defs/";
const REFERENCE: &str = "#/components/schemas/";
const METADATA: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
const LIST_METADATA: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta";

/// The schema name of a kind's list type.
#[must_use]
pub fn list_schema_name(kind: &Kind) -> String {
    let package = kind.schema.definition().rsplit_once('.').map_or("", |(package, _)| package);
    format!("{package}.{}", kind.list_name())
}

/// Generates `components.schemas` for these resources: their kinds, list kinds, request and response kinds, and all
/// referenced types. Definitions are serialized one at a time, because holding them all as values would take many times
/// the memory.
#[must_use]
pub fn schemas<'a>(resources: impl IntoIterator<Item = &'a Resource>) -> String {
    let mut text = String::new();
    each_schema(resources, false, |name, schema| {
        let comma = if text.is_empty() { "{" } else { "," };
        // Writing to a String cannot fail.
        let _ = write!(text, "{comma}{}:{schema}", Value::from(name));
    });
    text.push('}');
    text
}

/// Calls a closure for each entry of `definitions` in the OpenAPI v2 document of all resources.
pub fn each_definition<'a>(
    resources: impl IntoIterator<Item = &'a Resource>,
    emit: impl FnMut(&str, &Value),
) {
    each_schema(resources, true, emit);
}

/// Calls `emit` with the name and schema of every definition that a document about these resources needs.
fn each_schema<'a>(
    resources: impl IntoIterator<Item = &'a Resource>,
    is_v2: bool,
    mut emit: impl FnMut(&str, &Value),
) {
    let mut document = Document { is_v2, ..Document::default() };
    let mut groups = BTreeSet::<(Name, Name)>::new();
    for resource in resources {
        groups.insert((resource.kind.group.clone(), resource.kind.version.clone()));
        if resource.has(Verb::List) {
            emit(&list_schema_name(&resource.kind), &document.convert(list_schema(&resource.kind)));
        }
        document.add_kind(&resource.kind);
        let subresources = resource.definition.subresources.iter();
        subresources
            .filter_map(|subresource| subresource.kind.as_ref())
            .for_each(|kind| document.add_kind(kind));
    }
    for (group, version) in groups {
        for name in ["DeleteOptions", "Status"] {
            // These kinds belong to every group.
            let schema = Kind::meta(name).schema;
            document.add_kind(&Kind::new(group.clone(), version.clone(), name, schema));
        }
    }
    document.finish(emit);
}

/// Converts a schema from OpenAPI v3 to v2. Version 2 has no `anyOf`, `oneOf` or `nullable`, and allows other keywords
/// next to a `$ref`.
fn convert_to_v2(schema: &mut Value) {
    let Some(object) = schema.as_object_mut() else { return };
    if let Some(Value::Array(all_of)) = object.remove("allOf")
        && let Some(reference) = all_of.first().and_then(|first| first.get("$ref")?.as_str())
    {
        let name = reference.strip_prefix(REFERENCE).unwrap_or(reference);
        object.insert("$ref".to_owned(), format!("#/definitions/{name}").into());
        object.remove("default");
    }
    let had_alternatives = object.remove("oneOf").is_some() | object.remove("anyOf").is_some();
    if had_alternatives && !object.contains_key("type") {
        object.insert("type".to_owned(), "string".into());
    }
    object.remove("nullable");
    for keyword in ["items", "additionalProperties"] {
        if let Some(schema) = object.get_mut(keyword) {
            convert_to_v2(schema);
        }
    }
    if let Some(Value::Object(properties)) = object.get_mut("properties") {
        properties.values_mut().for_each(convert_to_v2);
    }
}

#[derive(Default)]
struct Document {
    /// The definitions to include, by name, with their group-version-kind extensions.
    pending: BTreeMap<String, Vec<Value>>,
    /// Custom resource schemas, which are decompressed one at a time.
    custom: BTreeMap<String, Schema>,
    /// Whether the document is OpenAPI v2.
    is_v2: bool,
}

impl Document {
    /// Converts a v3 schema to this document's OpenAPI version.
    fn convert(&self, mut schema: Value) -> Value {
        if self.is_v2 {
            convert_to_v2(&mut schema);
        }
        schema
    }

    fn add_kind(&mut self, kind: &Kind) {
        let name = kind.schema.definition().to_owned();
        if kind.schema.is_custom() {
            self.custom.insert(name.clone(), kind.schema.clone());
        }
        let kinds = self.pending.entry(name).or_default();
        let entry = gvk(&kind.group, &kind.version, &kind.name);
        if !kinds.contains(&entry) {
            kinds.push(entry);
        }
    }

    /// Emits the requested definitions and everything that they reference.
    fn finish(mut self, mut emit: impl FnMut(&str, &Value)) {
        let text = unpacked(include_bytes!(concat!(env!("OUT_DIR"), "/definitions.zz")));
        let text = String::from_utf8(text).expect("packed by the build script");
        let definitions: BTreeMap<&str, &str> = crate::canonical::fields(&text).collect();
        self.pending.entry(LIST_METADATA.to_owned()).or_default();
        let mut seen = BTreeSet::new();
        while let Some((name, kinds)) = self.pending.pop_first() {
            if !seen.insert(name.clone()) {
                continue;
            }
            let mut references = BTreeSet::new();
            let mut schema = if let Some(definition) = definitions.get(name.as_str()) {
                let mut schema =
                    serde_json::from_str(definition).expect("packed by the build script");
                publish_definition(&name, &mut schema, &mut references);
                self.convert(schema)
            } else if let Some(original) = self.custom.get(&name).and_then(Schema::original) {
                references.insert(METADATA.to_owned());
                if self.is_v2 { crd::v2(original) } else { crd::v3(original) }
            } else {
                continue;
            };
            for name in references.into_iter().filter(|name| !seen.contains(name)) {
                self.pending.entry(name).or_default();
            }
            if !kinds.is_empty()
                && let Some(schema) = schema.as_object_mut()
            {
                schema.insert("x-kubernetes-group-version-kind".to_owned(), kinds.into());
            }
            emit(&name, &schema);
        }
    }
}

fn gvk(group: &str, version: &str, kind: &str) -> Value {
    json!({"group": group, "version": version, "kind": kind})
}

fn list_schema(kind: &Kind) -> Value {
    let name = kind.list_name();
    json!({
        "description": format!("{name} is a list of {} objects.", kind.name),
        "type": "object",
        "required": ["items"],
        "properties": {
            "apiVersion": {"type": "string", "description": "The version of this representation."},
            "kind": {"type": "string", "description": "The kind of this list."},
            "metadata": {"allOf": [{"$ref": format!("{REFERENCE}{LIST_METADATA}")}], "default": {}, "description": "Standard list metadata."},
            "items": {"type": "array", "description": "The objects.", "items": {"allOf": [{"$ref": format!("{REFERENCE}{}", kind.schema.definition())}], "default": {}}},
        },
        "x-kubernetes-group-version-kind": [gvk(&kind.group, &kind.version, &name)],
    })
}

/// Converts a definition from the build script's format to the document's, and records its references.
fn publish_definition(name: &str, schema: &mut Value, references: &mut BTreeSet<String>) {
    let type_name = name.rsplit('.').next().unwrap_or(name);
    let Some(object) = schema.as_object_mut() else { return };
    if object.remove("x-kubernetes-int-or-string").is_some() {
        if type_name == "Quantity" {
            object.insert("oneOf".to_owned(), json!([{"type": "string"}, {"type": "number"}]));
        } else {
            object.insert("oneOf".to_owned(), json!([{"type": "integer"}, {"type": "string"}]));
            object.insert("format".to_owned(), json!("int-or-string"));
        }
    }
    if let Some(Value::Array(required)) = object.get_mut("required") {
        // Go clients may omit these fields.
        required.retain(|field| field != "metadata" || type_name == "Binding");
        if required.is_empty() {
            object.remove("required");
        }
    }
    mark(name, object);
    // Go drops an empty map, so the document would not survive a round trip.
    object.retain(|key, value| key != "properties" || *value != json!({}));
    let Some(Value::Object(properties)) = object.get_mut("properties") else { return };
    for (field, schema) in properties {
        rewrite_references(schema, references);
        if let Some(merge) = merge_of(type_name, field)
            && let Some(schema) = schema.as_object_mut()
        {
            if let Some(key) = merge.key {
                schema.insert("x-kubernetes-patch-merge-key".to_owned(), key.into());
            }
            let strategy = match (merge.merge, merge.retain_keys) {
                (true, true) => "merge,retainKeys",
                (true, false) => "merge",
                (false, true) => "retainKeys",
                (false, false) => "replace",
            };
            schema.insert("x-kubernetes-patch-strategy".to_owned(), strategy.into());
        }
    }
}

/// Rewrites the references in a schema and in its item and value schemas.
fn rewrite_references(schema: &mut Value, references: &mut BTreeSet<String>) {
    let Some(object) = schema.as_object_mut() else { return };
    if let Some(Value::String(reference)) = object.remove("$ref") {
        let name = reference.strip_prefix(PACKED_REFERENCE).unwrap_or(&reference);
        references.insert(name.to_owned());
        object.insert("allOf".to_owned(), json!([{"$ref": format!("{REFERENCE}{name}")}]));
    }
    for keyword in ["items", "additionalProperties"] {
        if let Some(schema) = object.get_mut(keyword) {
            rewrite_references(schema, references);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::kinds;

    fn references<'a>(value: &'a Value, found: &mut Vec<&'a str>) {
        match value {
            Value::Object(map) => {
                for (key, value) in map {
                    match (key.as_str(), value.as_str()) {
                        ("$ref", Some(reference)) => found.push(reference),
                        _ => references(value, found),
                    }
                }
            }
            Value::Array(items) => items.iter().for_each(|item| references(item, found)),
            _ => {}
        }
    }

    /// The schemas in the document of a group-version.
    fn schemas(group: &str, version: &str) -> Value {
        let all = kinds::served().iter().map(AsRef::as_ref);
        let own = all.filter(|it| it.kind.group == group && it.kind.version == version);
        serde_json::from_str(&super::schemas(own)).expect("JSON")
    }

    #[test]
    fn group_document_has_every_kind_and_no_dangling_references() {
        for resource in kinds::served() {
            let kind = &resource.kind;
            let document = schemas(&kind.group, &kind.version);
            let schema = &document[kind.schema.definition()];
            assert_eq!(schema["x-kubernetes-group-version-kind"][0]["kind"], *kind.name);
            let mut found = Vec::new();
            references(&document, &mut found);
            for reference in found {
                let name = reference
                    .strip_prefix("#/components/schemas/")
                    .expect("a reference to a component");
                assert!(document.get(name).is_some(), "{name} is missing");
            }
        }
    }

    #[test]
    fn list_schemas_have_patch_merge_extensions() {
        let core = schemas("", "v1");
        let containers = &core["io.k8s.api.core.v1.PodSpec"]["properties"]["containers"];
        assert_eq!(containers["x-kubernetes-patch-merge-key"], "name");
        assert_eq!(containers["x-kubernetes-patch-strategy"], "merge");
        assert_eq!(
            containers["items"],
            json!({"allOf": [{"$ref": "#/components/schemas/io.k8s.api.core.v1.Container"}]})
        );
        let ports = &core["io.k8s.api.core.v1.Container"]["properties"]["ports"];
        assert_eq!(ports["x-kubernetes-list-map-keys"], json!(["containerPort", "protocol"]));
        assert_eq!(core["io.k8s.api.core.v1.ObjectReference"]["x-kubernetes-map-type"], "atomic");
        assert_eq!(
            core["io.k8s.api.core.v1.PodSpec"]["properties"]["volumes"]["x-kubernetes-patch-strategy"],
            "merge,retainKeys"
        );
        let apps = schemas("apps", "v1");
        assert_eq!(
            apps["io.k8s.api.apps.v1.DeploymentSpec"]["properties"]["strategy"]["x-kubernetes-patch-strategy"],
            "retainKeys"
        );
        assert!(apps.get("io.k8s.api.core.v1.Node").is_none(), "only what the group needs");
        let description =
            core["io.k8s.api.core.v1.Pod"]["properties"]["spec"]["description"].as_str();
        assert!(description.is_some_and(|text| !text.is_empty()), "explain needs descriptions");
    }
    #[test]
    fn openapi_v2_definitions_match_v3() {
        let mut all = serde_json::Map::new();
        let served = kinds::served().iter().map(AsRef::as_ref);
        super::each_definition(served, |name, schema| {
            let known = all.insert(name.to_owned(), schema.clone());
            assert_eq!(known, None, "{name} comes twice");
        });
        let all = Value::Object(all);
        let mut found = Vec::new();
        references(&all, &mut found);
        for reference in found {
            let name = reference.strip_prefix("#/definitions/").expect("a definition");
            assert!(all.get(name).is_some(), "{name} is missing");
        }
        let spec = &all["io.k8s.api.core.v1.Pod"]["properties"]["spec"];
        assert_eq!(spec["$ref"], "#/definitions/io.k8s.api.core.v1.PodSpec");
        assert!(spec["description"].is_string());
        let port = &all["io.k8s.apimachinery.pkg.util.intstr.IntOrString"];
        assert_eq!((&port["type"], &port["format"]), (&json!("string"), &json!("int-or-string")));
        let options = &all["io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions"];
        let groups = options["x-kubernetes-group-version-kind"].as_array().expect("marks");
        assert!(
            groups.contains(&json!({"group": "apps", "version": "v1", "kind": "DeleteOptions"}))
        );
    }
}
