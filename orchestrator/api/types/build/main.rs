//! Build script that packs the schemas of the served kinds. `make update-schemas` exports `kubernetes.json` from
//! k8s-openapi; deriving the schemas here would compile that crate a second time.
//!
//! It generates two files, compressed with zlib because that crate compiles quickly. `structure.zz` lists the fields
//! and their shapes; it is needed to decode every request, so it is small and fast to parse. `definitions.zz` is JSON
//! with descriptions, needed only for OpenAPI documents.
//!
//! The structure file has one line per type (`io.k8s.api.apps.v1.DeploymentSpec`), followed by one line per field: a
//! space, the name, a space and the shape. A shape is one letter (see `shape`), `[` plus the item shape of a list, `{`
//! plus the value shape of a map, or `@` plus a type name (`?` for that type or a boolean, `|` for that type or a
//! list). A field with a protobuf number is followed by a space and its entry from `protobuf.txt`. `protobuf.awk`
//! documents that file and how to generate it.

mod podium_kinds;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;
use std::{env, fs};

use flate2::Compression;
use flate2::write::ZlibEncoder;
use serde_json::Value;

const REFERENCE: &str = "#/$defs/";
const EXTENSIONS: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1";
const KUBERNETES: &str = include_str!("kubernetes.json");
const PROTOBUF: &str = include_str!("protobuf.txt");
const ENUMS: &str = include_str!("enums.txt");

fn main() {
    println!("cargo::rerun-if-changed=build");
    let definitions = definitions();
    let out = env::var("OUT_DIR").expect("cargo sets OUT_DIR");
    write(Path::new(&out), "structure.zz", format_structure(&definitions).as_bytes());
    write(Path::new(&out), "definitions.zz", &serde_json::to_vec(&definitions).expect("JSON"));
}

fn write(directory: &Path, name: &str, bytes: &[u8]) {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(bytes).expect("compressing to memory");
    let compressed = encoder.finish().expect("compressing to memory");
    fs::write(directory.join(name), compressed).expect("OUT_DIR is writable");
}

/// The JSON schemas of all kinds and of the types that they reference, by definition name.
fn definitions() -> BTreeMap<String, Value> {
    let mut definitions: BTreeMap<String, Value> =
        serde_json::from_str(KUBERNETES).expect("kubernetes.json is valid");
    definitions.extend(podium_kinds::definitions());
    add_enums(&mut definitions);
    adjust_crd_schemas(&mut definitions);
    definitions
}

/// Adds the values of enum fields, which k8s-openapi lacks.
fn add_enums(definitions: &mut BTreeMap<String, Value>) {
    for line in ENUMS.lines() {
        let (name, rest) = line.split_once(' ').expect("a type");
        let (field, values) = rest.split_once(' ').expect("a field");
        let schema = definitions
            .get_mut(name)
            .and_then(|definition| definition["properties"].get_mut(field));
        let Some(mut schema) = schema else { continue };
        for element in ["items", "additionalProperties"] {
            if schema.get(element).is_some() {
                schema = &mut schema[element];
            }
        }
        schema["enum"] = serde_json::from_str(values).expect("a JSON array");
    }
}

/// Publishes the union types in a CRD schema as untyped values, and the status subresource marker as an object without
/// fields.
fn adjust_crd_schemas(definitions: &mut BTreeMap<String, Value>) {
    for (name, schema) in definitions {
        let Some(name) = name.strip_prefix(EXTENSIONS) else { continue };
        if name == ".JSON" || name.starts_with(".JSONSchemaPropsOr") {
            *schema = serde_json::json!({"description": schema["description"]});
        } else if name == ".CustomResourceSubresourceStatus" {
            schema["properties"] = serde_json::json!({});
        }
    }
}

/// Generates the structure file that the module's documentation describes.
fn format_structure(definitions: &BTreeMap<String, Value>) -> String {
    let messages = messages();
    let mut text = String::new();
    for (name, schema) in definitions {
        let Some(properties) = schema.get("properties").and_then(Value::as_object) else {
            continue;
        };
        writeln!(text, "{name}").expect("writing to memory");
        for (field, schema) in properties {
            let shape = shape(schema, definitions);
            let number = messages.get(name.as_str()).and_then(|fields| fields.get(field.as_str()));
            // In protobuf, apiVersion and kind are in the envelope.
            let is_type_meta = ["apiVersion", "kind"].contains(&field.as_str());
            // Fields with alpha types are rejected regardless of their content.
            let is_alpha = name.contains(".v1alpha");
            assert!(
                number.is_some() || is_type_meta || is_alpha || !name.starts_with("io.k8s.api"),
                "protobuf.txt is older than kubernetes.json: it lacks {name}.{field}"
            );
            let number = number.map(|number| format!(" {number}")).unwrap_or_default();
            writeln!(text, " {field} {shape}{number}").expect("writing to memory");
        }
    }
    text
}

/// Protobuf field numbers, by type and field name.
fn messages() -> BTreeMap<&'static str, BTreeMap<&'static str, &'static str>> {
    let mut messages = BTreeMap::<_, BTreeMap<_, _>>::new();
    let mut message = "";
    for line in PROTOBUF.lines() {
        match line.strip_prefix(' ').map(|field| field.split_once(' ').expect("a name, a number")) {
            Some((name, number)) => {
                messages.entry(message).or_default().insert(name, number);
            }
            None => message = line,
        }
    }
    messages
}

/// Returns the shape of a field's schema, in the notation of the structure file.
fn shape(schema: &Value, definitions: &BTreeMap<String, Value>) -> String {
    let text = |key: &str| schema.get(key).and_then(Value::as_str);
    if let Some(name) = text("$ref").and_then(|reference| reference.strip_prefix(REFERENCE)) {
        return named_shape(name, definitions);
    }
    match (text("type"), text("format")) {
        (Some("string"), Some("byte")) => "y".to_owned(),
        (Some("string"), None) => "s".to_owned(),
        (Some("boolean"), None) => "b".to_owned(),
        (Some("integer"), Some("int32")) => "i".to_owned(),
        (Some("integer"), Some("int64")) => "l".to_owned(),
        (Some("number"), _) => "d".to_owned(),
        (Some("array"), None) => format!("[{}", shape(&schema["items"], definitions)),
        (Some("object"), None) => match schema.get("additionalProperties") {
            Some(values) => format!("{{{}", shape(values, definitions)),
            None => "*".to_owned(),
        },
        _ => panic!("the schema module does not support this shape: {schema}"),
    }
}

/// Returns the shape of a reference to the definition `name`.
fn named_shape(name: &str, definitions: &BTreeMap<String, Value>) -> String {
    match name.rsplit('.').next().unwrap_or(name) {
        "Time" => "t".to_owned(),
        "MicroTime" => "T".to_owned(),
        "Quantity" => "q".to_owned(),
        "IntOrString" => "o".to_owned(),
        "JSONSchemaPropsOrBool" => format!("?{EXTENSIONS}.JSONSchemaProps"),
        "JSONSchemaPropsOrArray" | "JSONSchemaPropsOrStringArray" => {
            format!("|{EXTENSIONS}.JSONSchemaProps")
        }
        _ if definitions.get(name).is_some_and(|schema| schema.get("properties").is_some()) => {
            format!("@{name}")
        }
        _ => "*".to_owned(),
    }
}
