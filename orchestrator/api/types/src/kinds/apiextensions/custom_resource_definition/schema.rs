//! Validation that CRD schemas are structural (KEP-2335).
//!
//! ```text
//!   the skeleton: properties, items, additionalProperties     declares fields: every node has a type and may have a default
//!   under allOf, anyOf, oneOf, not                            only constrains values
//! ```
//!
//! CEL rules are compiled by the API server, which has access to the evaluator.

use serde_json::{Value, json};

use super::extensions;
use crate::schema::prune;
use crate::schema::structural::{
    EMBEDDED, HEAD, INT_OR_STRING, LIST_KEYS, LIST_TYPE, MAP_TYPE, Node, PRESERVE, Patterns, RULES,
    TYPES, is_known_format, plain,
};
use crate::validation::{Path, Report, entries, items, text};

/// Memory limit for all compiled patterns of a CRD. Most take a few KiB each.
const PATTERNS_BYTES: usize = 32 << 20;
/// Validation of a CRD stops after this many errors.
const CAUSES_MAX: usize = 100;
const UNSUPPORTED: [&str; 7] = [
    "$ref",
    "$schema",
    "additionalItems",
    "definitions",
    "dependencies",
    "id",
    "patternProperties",
];
const LOGIC: [&str; 3] = ["allOf", "anyOf", "oneOf"];
/// Keywords that are not allowed inside `allOf`, `anyOf`, `oneOf` and `not`, each with the word that the error uses for
/// unset.
const SKELETON_ONLY: [(&str, &str); 13] = [
    ("type", "empty"),
    ("title", "empty"),
    ("description", "empty"),
    ("default", "undefined"),
    ("nullable", "false"),
    ("additionalProperties", "undefined"),
    (PRESERVE, "false"),
    (EMBEDDED, "false"),
    (INT_OR_STRING, "false"),
    (LIST_KEYS, "empty"),
    (LIST_TYPE, "undefined"),
    (MAP_TYPE, "undefined"),
    (RULES, "empty"),
];
/// Root schema keywords that are forbidden with a status subresource. They could make the status depend on the rest of
/// the object, which is validated separately.
const FORBIDDEN_WITH_STATUS: [&str; 10] = [
    "allOf",
    "anyOf",
    "oneOf",
    "not",
    "enum",
    "default",
    "minProperties",
    "maxProperties",
    EMBEDDED,
    MAP_TYPE,
];

/// Validates the schemas of one CRD.
#[derive(Default)]
pub(super) struct Schemas {
    patterns: Patterns,
    pattern_bytes: usize,
}

/// A node's position in the structural part of a schema (outside `allOf`, `anyOf`, `oneOf` and `not`).
#[derive(Clone, Copy)]
struct SchemaPosition {
    /// The position as worded in error messages.
    name: &'static str,
    /// Set if the node is inside `apiVersion`, `kind` or `metadata` of the root object or of an embedded resource.
    in_head: Option<ObjectRoot>,
    /// Whether a value at this node can be matched to its old value in an update.
    is_correlatable: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ObjectRoot {
    Own,
    Embedded,
}

/// A schema and its path in the CRD.
#[derive(Clone, Copy)]
struct SchemaAt<'a> {
    path: &'a Path<'a>,
    schema: &'a Value,
}

const ROOT: &str = "at the root";

impl Schemas {
    /// Validates the schema of one CRD version.
    pub(super) fn validate(
        &mut self,
        report: &mut Report,
        path: &Path<'_>,
        schema: &Value,
        has_status: bool,
    ) {
        if schema.is_null() {
            return report.required(path, "");
        }
        validate_root(report, path, schema, has_status);
        let root = SchemaAt { path, schema };
        check_declared_in_skeleton(report, root, root);
        self.validate_skeleton(
            report,
            path,
            schema,
            SchemaPosition { name: ROOT, in_head: None, is_correlatable: true },
        );
    }

    /// Validates a node that declares a field or an item, and all nodes below it. Its default is checked last, and only
    /// if they are valid.
    fn validate_skeleton(
        &mut self,
        report: &mut Report,
        path: &Path<'_>,
        schema: &Value,
        position: SchemaPosition,
    ) {
        let errors_before = report.count();
        if errors_before >= CAUSES_MAX {
            return;
        }
        self.validate_keywords(report, path, schema);
        validate_type(report, path, schema, position);
        extensions::validate(report, path, schema, position.is_correlatable);
        // Allow both ways of spelling out int-or-string.
        let int_or_string = json!([{"type": "integer"}, {"type": "string"}]);
        for_each_alternative(path, schema, &mut |path, nested| match path {
            Path::Index(Path::Child(_, "anyOf"), _) if schema["anyOf"] == int_or_string => {}
            Path::Index(Path::Child(_, "allOf"), 0) if nested["anyOf"] == int_or_string => {
                let mut rest = nested.clone();
                rest["anyOf"] = json!([]);
                self.validate_nested(report, path, &rest);
            }
            _ => self.validate_nested(report, path, nested),
        });
        let field_position = SchemaPosition { name: "for specified object fields", ..position };
        for (name, child) in entries(schema, "properties") {
            let in_head = match HEAD.contains(&name) {
                true if position.name == ROOT => Some(ObjectRoot::Own),
                true if schema[EMBEDDED] == true => Some(ObjectRoot::Embedded),
                _ => position.in_head,
            };
            self.validate_skeleton(
                report,
                &path.child("properties").key(name),
                child,
                SchemaPosition { in_head, ..field_position },
            );
        }
        if let child @ Value::Object(_) = &schema["additionalProperties"] {
            self.validate_skeleton(
                report,
                &path.child("additionalProperties"),
                child,
                field_position,
            );
        }
        if let child @ Value::Object(_) = &schema["items"] {
            let is_correlatable = position.is_correlatable && schema[LIST_TYPE] == "map";
            let item_position =
                SchemaPosition { name: "for specified array items", is_correlatable, ..position };
            self.validate_skeleton(report, &path.child("items"), child, item_position);
        }
        if report.count() == errors_before && self.pattern_bytes <= PATTERNS_BYTES {
            self.validate_default(report, &path.child("default"), schema, position);
        }
    }

    /// Validates a node inside `allOf`, `anyOf`, `oneOf` or `not`, which may constrain values but not declare them.
    fn validate_nested(&mut self, report: &mut Report, path: &Path<'_>, schema: &Value) {
        if report.count() >= CAUSES_MAX {
            return;
        }
        self.validate_keywords(report, path, schema);
        for (keyword, unset_word) in SKELETON_ONLY {
            if is_set(schema, keyword) || unset_word == "undefined" && !schema[keyword].is_null() {
                report.forbidden(
                    &path.child(keyword),
                    &format!("must be {unset_word} to be structural"),
                );
            }
        }
        for_each_alternative(path, schema, &mut |path, schema| {
            self.validate_nested(report, path, schema);
        });
        let properties = path.child("properties");
        for (name, child) in entries(schema, "properties") {
            if name == "metadata" {
                report
                    .forbidden(&properties.key(name), "must not be specified in a nested context");
            }
            self.validate_nested(report, &properties.key(name), child);
        }
        if schema["items"].is_object() {
            self.validate_nested(report, &path.child("items"), &schema["items"]);
        }
    }

    /// Applies the rules that hold for every node of a schema.
    fn validate_keywords(&mut self, report: &mut Report, path: &Path<'_>, schema: &Value) {
        let is_present =
            |keyword: &&str| is_set(schema, keyword) || *keyword == "$ref" && schema[keyword] == "";
        for keyword in UNSUPPORTED.into_iter().filter(is_present) {
            report.forbidden(&path.child(keyword), &format!("{keyword} is not supported"));
        }
        let format = text(schema, "format");
        if schema["type"] == "string" && !format.is_empty() && !is_known_format(format) {
            report.warn(&Path::Root, &format!("unrecognized format {format:?}"));
        }
        if schema["items"].is_array() {
            report
                .forbidden(&path.child("items"), "items must be a schema object and not an array");
        }
        if is_set(schema, "uniqueItems") {
            let detail =
                "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
            report.forbidden(&path.child("uniqueItems"), detail);
        }
        if is_set(schema, "properties")
            && schema.get("additionalProperties").is_some_and(|additional| *additional != true)
        {
            let detail = "additionalProperties and properties are mutual exclusive";
            report.forbidden(&path.child("additionalProperties"), detail);
        }
        if self.pattern_bytes <= PATTERNS_BYTES
            && let Some(text) = schema["pattern"].as_str()
        {
            self.validate_pattern(report, &path.child("pattern"), text);
        }
    }

    /// Compiles a `pattern`, and charges its memory to the CRD's limit.
    fn validate_pattern(&mut self, report: &mut Report, path: &Path<'_>, text: &str) {
        let pattern = self.patterns.get(text);
        let is_new = !pattern.is_compiled();
        match pattern.compiled() {
            Ok(regex) if is_new => self.pattern_bytes += regex.memory_usage(),
            Ok(_) => {}
            Err(error) => {
                // The pattern may have hit the size limit, which costs as much time as compiling a large one.
                self.pattern_bytes += PATTERNS_BYTES / 4;
                let detail = format!("must be a valid regular expression, but isn't: {error}");
                return report.invalid(path, text, &detail);
            }
        }
        if self.pattern_bytes > PATTERNS_BYTES {
            report.forbidden(path, "the regular expressions (pattern) of this CRD exceed the total size limit when compiled");
        }
    }

    /// Checks that a default is valid and has no fields that would be pruned.
    fn validate_default(
        &mut self,
        report: &mut Report,
        path: &Path<'_>,
        schema: &Value,
        position: SchemaPosition,
    ) {
        let Some(default) = schema.get("default").map(plain) else { return };
        if position.in_head == Some(ObjectRoot::Own) {
            return report
                .forbidden(path, "must not be set in top-level apiVersion, kind or metadata");
        }
        let node = Node::compile(schema, &mut self.patterns);
        let mut pruned = default.clone();
        prune(&node, &mut pruned);
        if pruned != default && position.in_head.is_none() {
            return report.invalid(path, default, "must not have unknown fields");
        }
        node.validate(report, path, &default, None);
    }
}

/// Returns the schema at a field path such as `.a.b` or `.a['b.c']`.
pub(super) fn resolve<'a>(mut schema: &'a Value, mut path: &str) -> Option<&'a Value> {
    while !path.is_empty() {
        let name;
        (name, path) = match path.strip_prefix("['") {
            Some(quoted) => quoted.split_once("']")?,
            None => {
                let rest = path.strip_prefix('.')?;
                rest.split_at(rest.find(['.', '[']).unwrap_or(rest.len()))
            }
        };
        let additional =
            schema.get("additionalProperties").filter(|additional| additional.is_object());
        if name.is_empty() {
            return None;
        }
        schema = schema["properties"].get(name).or(additional)?;
    }
    Some(schema)
}

/// Whether a keyword is set to a value that Go's omitempty would keep.
pub(super) fn is_set(schema: &Value, keyword: &str) -> bool {
    match &schema[keyword] {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty() || keyword == "not",
        Value::Bool(true) | Value::Number(_) => true,
    }
}

/// Requires a schema to have the given type. `context` ends the error message.
pub(super) fn require_type(
    report: &mut Report,
    path: &Path<'_>,
    schema: &Value,
    expected: &str,
    context: &str,
) {
    let path = path.child("type");
    let detail = format!("must be {expected} {context}");
    match text(schema, "type") {
        "" => report.required(&path, detail.trim_end()),
        actual if actual == expected => {}
        actual => report.invalid(&path, actual, detail.trim_end()),
    }
}

fn for_each_alternative(path: &Path<'_>, schema: &Value, visit: &mut dyn FnMut(&Path<'_>, &Value)) {
    for keyword in LOGIC {
        for (index, nested) in items(schema, keyword).iter().enumerate() {
            visit(&path.child(keyword).index(index), nested);
        }
    }
    if let Some(nested) = schema.get("not") {
        visit(&path.child("not"), nested);
    }
}

/// Applies the rules that hold only at the root of a schema, including the limits on what it may specify for
/// `metadata`.
fn validate_root(report: &mut Report, path: &Path<'_>, schema: &Value, has_status: bool) {
    if is_set(schema, "type") {
        require_type(report, path, schema, "object", ROOT);
    }
    if is_set(schema, "nullable") {
        report.forbidden(&path.child("nullable"), "nullable cannot be true at the root");
    }
    if schema.get("additionalProperties").is_some() {
        report.forbidden(&path.child("additionalProperties"), "must not be used at the root");
    }
    for keyword in
        FORBIDDEN_WITH_STATUS.into_iter().filter(|keyword| has_status && is_set(schema, keyword))
    {
        let detail = "not allowed at the root of the schema if the status subresource is enabled";
        report.forbidden(&path.child(keyword), detail);
    }
    let metadata = &schema["properties"]["metadata"];
    let keywords = metadata.as_object().into_iter().flat_map(|keywords| keywords.keys());
    let mut keywords = keywords.filter(|keyword| {
        !["type", "properties", "default", "example"].contains(&keyword.as_str())
    });
    if keywords.any(|keyword| is_set(metadata, keyword))
        || entries(metadata, "properties")
            .any(|(name, _)| !["name", "generateName"].contains(&name))
    {
        let detail = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        report.forbidden(&path.child("properties").key("metadata"), detail);
    }
}

/// Requires a node to declare a valid type, unless an extension makes that optional.
fn validate_type(report: &mut Report, path: &Path<'_>, schema: &Value, position: SchemaPosition) {
    let is_embedded = is_set(schema, EMBEDDED);
    if is_embedded {
        require_type(report, path, schema, "object", &format!("if {EMBEDDED} is true"));
        if position.in_head.is_some() {
            report.forbidden(&path.child(EMBEDDED), "must not be used inside of resource meta");
        }
    } else if is_set(schema, "type") {
        report.one_of(&path.child("type"), &schema["type"], &TYPES);
    } else if !is_set(schema, INT_OR_STRING) && !is_set(schema, PRESERVE) {
        report.required(&path.child("type"), &format!("must not be empty {}", position.name));
    }
    if schema["type"] == "array" && schema["items"].is_null() {
        report.required(&path.child("items"), "must be specified");
    }
    if is_embedded || position.name == ROOT {
        for (name, expected) in HEAD.into_iter().zip(["string", "string", "object"]) {
            if let Some(child) = schema["properties"].get(name) {
                require_type(report, &path.child("properties").key(name), child, expected, "");
            }
        }
    }
}

/// Checks that fields used in the root's `allOf`, `anyOf`, `oneOf` and `not` are also declared outside them. As in
/// Kubernetes, these keywords are not checked at deeper levels.
fn check_declared_in_skeleton(report: &mut Report, skeleton: SchemaAt<'_>, usage: SchemaAt<'_>) {
    if report.count() >= CAUSES_MAX {
        return;
    }
    if skeleton.schema.is_null() {
        return report.required(skeleton.path, &format!("because it is defined in {}", usage.path));
    }
    for_each_alternative(usage.path, usage.schema, &mut |path, schema| {
        check_declared_in_skeleton(report, skeleton, SchemaAt { path, schema });
    });
    // At the root both are the same node, whose own fields need no check.
    if std::ptr::eq(skeleton.schema, usage.schema) {
        return;
    }
    let skeleton_properties = skeleton.path.child("properties");
    let usage_properties = usage.path.child("properties");
    for (name, schema) in entries(usage.schema, "properties") {
        let declared = SchemaAt {
            path: &skeleton_properties.key(name),
            schema: &skeleton.schema["properties"][name],
        };
        check_declared_in_skeleton(
            report,
            declared,
            SchemaAt { path: &usage_properties.key(name), schema },
        );
    }
    if let Some(schema) = usage.schema.get("items") {
        let declared =
            SchemaAt { path: &skeleton.path.child("items"), schema: &skeleton.schema["items"] };
        check_declared_in_skeleton(
            report,
            declared,
            SchemaAt { path: &usage.path.child("items"), schema },
        );
    }
}
