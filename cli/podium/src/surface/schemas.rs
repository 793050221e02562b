//! Schema surface: the machine config, the `podium.dev` kinds, and the built-in API resources.

use podium_types::object::items;
use podium_types::resource::Verb;
use podium_types::{kinds, openapi};
use serde_json::{Value, json};

use super::{Surface, repository};

/// A test in `podium-init` keeps the schema file equal to the config types.
#[test]
fn machine_config_matches_its_snapshot() -> anyhow::Result<()> {
    let schema = std::fs::read(repository().join("docs/machine-config.schema.json"))?;
    let (schema, mut surface) = (serde_json::from_slice(&schema)?, Surface::default());
    add_schema(&mut surface, "MachineConfig", &schema, &schema);
    surface.check("machine-config.txt")
}

#[test]
fn podium_kinds_match_their_snapshot() -> anyhow::Result<()> {
    let own = || kinds::served().iter().map(|it| &**it).filter(|it| it.kind.group == "podium.dev");
    let schemas: Value = serde_json::from_str(&openapi::schemas(own()))?;
    let (document, mut surface) = (json!({"components": {"schemas": schemas}}), Surface::default());
    for kind in own().map(|resource| &resource.kind) {
        let name = podium_types::kind::definition_name(&kind.group, &kind.version, &kind.name);
        add_schema(&mut surface, &kind.name, &schemas[&name], &document);
    }
    surface.check("podium-kinds.txt")
}

#[test]
fn api_resources_match_their_snapshot() -> anyhow::Result<()> {
    let mut surface = Surface::default();
    let verbs = |all: &'static [Verb]| all.iter().map(|verb| verb.as_str().to_owned());
    for resource in kinds::served() {
        let path = format!("{} {}", resource.kind.api_version(), resource.names.resource);
        let scope = if resource.namespaced() { "Namespaced" } else { "Cluster" };
        surface.add(&path, [format!("kind={}", resource.kind.name), format!("scope={scope}")]);
        surface.add(&path, verbs(resource.definition.verbs));
        surface.add(&path, resource.definition.names.short.iter().map(|it| format!("alias={it}")));
        for subresource in &resource.definition.subresources {
            surface.add(&format!("{path}/{}", subresource.name), verbs(subresource.verbs));
        }
    }
    surface.check("api-resources.txt")
}

/// Adds a JSON schema's fields by path. References are followed, so renaming a Rust type changes nothing.
fn add_schema(surface: &mut Surface, path: &str, schema: &Value, document: &Value) {
    for (keyword, value) in schema.as_object().into_iter().flatten() {
        let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice).iter();
        let plain = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        match keyword.as_str() {
            "description" | "title" | "required" | "$schema" | "$defs" => {}
            "$ref" => match plain(value).split_once("/io.k8s.") {
                Some((_, upstream)) => surface.add(path, [format!("type=io.k8s.{upstream}")]),
                None => {
                    let target = document.pointer(plain(value).trim_start_matches('#'));
                    add_schema(surface, path, target.expect("a valid reference"), document);
                }
            },
            "allOf" | "anyOf" | "oneOf" => {
                values.for_each(|it| add_schema(surface, path, it, document));
            }
            "items" => add_schema(surface, &format!("{path}[]"), value, document),
            "additionalProperties" => add_schema(surface, &format!("{path}.*"), value, document),
            "properties" => {
                for (name, field) in value.as_object().into_iter().flatten() {
                    let path = format!("{path}.{name}");
                    let is_optional = !items(schema, "required").contains(&json!(name));
                    surface.add(&path, is_optional.then(|| "optional".to_owned()));
                    add_schema(surface, &path, field, document);
                }
            }
            // A documented enum variant is a `const`, an undocumented one part of an `enum`.
            "const" | "enum" => surface.add(path, values.map(|it| format!("value={}", plain(it)))),
            // Covered by the snapshot of API resources.
            "x-kubernetes-group-version-kind" => {}
            _ => surface.add(path, values.map(|it| format!("{keyword}={}", plain(it)))),
        }
    }
}
