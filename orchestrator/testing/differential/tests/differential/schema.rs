//! The reference's OpenAPI schemas, and valid values for them.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::client::Client;

/// A kind that the reference can create.
pub(crate) struct Kind {
    pub(crate) api_version: String,
    pub(crate) name: String,
    /// Each kind has its own namespace, so that quotas and limits affect no other kind.
    pub(crate) namespace: String,
    pub(crate) collection: String,
    pub(crate) schema: Value,
    /// Reviews are not stored.
    pub(crate) is_stored: bool,
    pub(crate) has_status: bool,
}

/// The contents of samples.yaml.
#[derive(Deserialize)]
struct Samples {
    types: BTreeMap<String, Vec<Value>>,
    fields: BTreeMap<String, Vec<Value>>,
    single_value: Vec<String>,
}

pub(crate) struct Schemas {
    pub(crate) kinds: Vec<Kind>,
    definitions: Map<String, Value>,
    samples: Samples,
}

/// A resolved schema at one position in an object.
#[derive(Clone, Copy)]
pub(crate) struct Node<'a> {
    schemas: &'a Schemas,
    pub(crate) schema: &'a Value,
    /// The name of the definition; empty for lists, maps and primitive types.
    definition: &'a str,
    /// The samples of the field, which also apply to its items.
    field_samples: &'a [Value],
}

impl Schemas {
    pub(crate) async fn fetch(reference: &Client) -> Self {
        let (mut kinds, mut definitions) = (Vec::new(), Map::new());
        // The list of groups is complete once the server is ready, unlike the OpenAPI index.
        let groups = reference.wait("/apis", 200).await.body;
        let versions = items(&groups["groups"]).iter().flat_map(|group| items(&group["versions"]));
        for version in ["v1"].into_iter().chain(versions.map(|it| text(&it["groupVersion"]))) {
            let prefix = if version == "v1" { "api" } else { "apis" };
            let path = format!("/openapi/v3/{prefix}/{version}");
            let mut document = reference.wait(&path, 200).await.body;
            definitions.append(document["components"]["schemas"].as_object_mut().expect("schemas"));
            kinds.extend(creatable_kinds(version, document["paths"].as_object().expect("paths")));
        }
        // The first kind that contains a shared type tests it exhaustively.
        kinds.sort_by_key(|kind| !["ConfigMap", "Pod", "Job"].contains(&&*kind.name));
        let samples = serde_saphyr::from_str(&crate::data("samples.yaml")).expect("samples.yaml");
        Self { kinds, definitions, samples }
    }

    pub(crate) fn node<'a>(&'a self, schema: &'a Value, field_samples: &'a [Value]) -> Node<'a> {
        let reference = text(schema.get("$ref").unwrap_or(&schema["allOf"][0]["$ref"]));
        let definition = reference.trim_start_matches("#/components/schemas/");
        let schema = self.definitions.get(definition).unwrap_or(schema);
        Node { schemas: self, schema, definition, field_samples }
    }

    /// Reports whether samples.yaml limits a case to one value.
    pub(crate) fn is_single_value(&self, case: &str) -> bool {
        self.samples.single_value.iter().any(|part| case.contains(part))
    }

    /// Returns a minimal valid object of a kind.
    pub(crate) fn object(&self, kind: &Kind, name: &str) -> Value {
        kind.named(self.node(&kind.schema, &[]).sample(), name)
    }
}

impl Kind {
    /// Adds the type, and a name unless the object has one.
    pub(crate) fn named(&self, mut object: Value, name: &str) -> Value {
        object["apiVersion"] = json!(self.api_version);
        object["kind"] = json!(self.name);
        if self.is_stored && object["metadata"]["name"].is_null() {
            object["metadata"]["name"] = json!(name);
        }
        object
    }
}

fn creatable_kinds(api_version: &str, paths: &Map<String, Value>) -> Vec<Kind> {
    let kind = |(path, operations): (&String, &Value)| {
        let post = operations.get("post").filter(|_| !path.contains("{name}"))?;
        let name = text(&post["x-kubernetes-group-version-kind"]["kind"]);
        let namespace = name.to_lowercase();
        // A Binding needs a pod, so a scenario covers it.
        (name != "Binding").then(|| Kind {
            api_version: api_version.to_owned(),
            name: name.to_owned(),
            collection: path.replace("{namespace}", &namespace),
            namespace,
            schema: post["responses"]["200"]["content"]["application/json"]["schema"].clone(),
            is_stored: operations.get("get").is_some(),
            has_status: paths.contains_key(&format!("{path}/{{name}}/status")),
        })
    };
    paths.iter().filter_map(kind).collect()
}

impl<'a> Node<'a> {
    pub(crate) fn type_name(self) -> &'a str {
        self.definition.rsplit('.').next().unwrap_or_default()
    }

    pub(crate) fn field_names(self) -> impl Iterator<Item = &'a str> {
        self.schema["properties"].as_object().into_iter().flatten().map(|(name, _)| name.as_str())
    }

    pub(crate) fn field(self, name: &str) -> Self {
        let fields = &self.schemas.samples.fields;
        let samples = fields.get(&format!("{}.{name}", self.type_name())).or(fields.get(name));
        self.schemas.node(&self.schema["properties"][name], samples.map_or(&[], Vec::as_slice))
    }

    /// Returns the schema of a list's items or a map's values.
    pub(crate) fn element(self) -> Option<Self> {
        let schema = self.schema.get("items").or(self.schema.get("additionalProperties"))?;
        Some(self.schemas.node(schema, self.field_samples))
    }

    /// Returns the values that samples.yaml lists for this field and its type.
    pub(crate) fn listed_samples(self) -> impl Iterator<Item = Value> {
        let types = &self.schemas.samples.types;
        let qualified = types.get(self.definition.trim_start_matches("io.k8s.api."));
        let of_type = qualified.or(types.get(self.type_name())).into_iter().flatten();
        let fits = move |value: &&Value| match text(&self.schema["type"]) {
            "array" => value.is_array(),
            "object" => value.is_object(),
            "string" => value.is_string(),
            "integer" | "number" => value.is_number(),
            "boolean" => value.is_boolean(),
            _ => !value.is_object() && !value.is_array(),
        };
        let samples = self.field_samples.iter().filter(fits).chain(of_type);
        samples.map(move |value| self.complete(value.clone()))
    }

    /// Returns a valid value.
    pub(crate) fn sample(self) -> Value {
        let first_of_enum = || items(&self.schema["enum"]).iter().find(|it| *it != "").cloned();
        self.listed_samples().next().or_else(first_of_enum).unwrap_or_else(|| {
            match (text(&self.schema["type"]), self.element()) {
                ("array", Some(item)) => json!([item.sample()]),
                (_, Some(value)) => json!({"sample": value.sample()}),
                ("object", _) => self.complete(json!({})),
                ("integer" | "number", _) => json!(1),
                ("boolean", _) => json!(true),
                _ if self.schema["format"] == "byte" => json!("c2FtcGxl"),
                _ => json!("sample"),
            }
        })
    }

    /// Adds the required fields that a sample leaves out, and replaces its nulls with samples.
    fn complete(self, mut value: Value) -> Value {
        match &mut value {
            Value::Null => return self.sample(),
            Value::Array(list) => {
                for (item, node) in list.iter_mut().filter_map(|it| Some((it, self.element()?))) {
                    *item = node.complete(item.take());
                }
            }
            Value::Object(fields) => {
                for name in items(&self.schema["required"]) {
                    fields.entry(text(name)).or_insert(Value::Null);
                }
                for (name, value) in fields {
                    *value = self.field(name).complete(value.take());
                }
            }
            _ => {}
        }
        value
    }
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
