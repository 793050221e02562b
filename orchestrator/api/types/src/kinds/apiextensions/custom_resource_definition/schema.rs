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
/// Keywords allowed only in the structural skeleton, with the value that they must have elsewhere.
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
/// Root keywords that could couple the status to the rest of the object, which is validated separately.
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

/// A schema node's position in the structural skeleton.
#[derive(Clone, Copy)]
struct SchemaPosition {
    /// The position as worded in error messages.
    name: &'static str,
    /// Set within apiVersion, kind or metadata of the root object or of an embedded resource.
    in_head: Option<ObjectRoot>,
    /// Whether the value can be correlated with its old value.
    is_correlatable: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ObjectRoot {
    Own,
    Embedded,
}

const ROOT: &str = "at the root";

impl Schemas {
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
        root(report, path, schema, has_status);
        named_in_skeleton(report, (path, schema), (path, schema));
        self.skeleton(
            report,
            path,
            schema,
            SchemaPosition { name: ROOT, in_head: None, is_correlatable: true },
        );
    }

    fn skeleton(
        &mut self,
        report: &mut Report,
        path: &Path<'_>,
        schema: &Value,
        place: SchemaPosition,
    ) {
        let before = report.count();
        if before >= CAUSES_MAX {
            return;
        }
        self.anywhere(report, path, schema);
        types(report, path, schema, place);
        extensions::validate(report, path, schema, place.is_correlatable);
        // Allow both ways of spelling out int-or-string.
        let either = json!([{"type": "integer"}, {"type": "string"}]);
        each_alternative(path, schema, &mut |path, nested| match path {
            Path::Index(Path::Child(_, "anyOf"), _) if schema["anyOf"] == either => {}
            Path::Index(Path::Child(_, "allOf"), 0) if nested["anyOf"] == either => {
                let mut rest = nested.clone();
                rest["anyOf"] = json!([]);
                self.nested(report, path, &rest);
            }
            _ => self.nested(report, path, nested),
        });
        let field = SchemaPosition { name: "for specified object fields", ..place };
        for (name, below) in entries(schema, "properties") {
            let in_head = match HEAD.contains(&name) {
                true if place.name == ROOT => Some(ObjectRoot::Own),
                true if schema[EMBEDDED] == true => Some(ObjectRoot::Embedded),
                _ => place.in_head,
            };
            self.skeleton(
                report,
                &path.child("properties").key(name),
                below,
                SchemaPosition { in_head, ..field },
            );
        }
        if let below @ Value::Object(_) = &schema["additionalProperties"] {
            self.skeleton(report, &path.child("additionalProperties"), below, field);
        }
        if let below @ Value::Object(_) = &schema["items"] {
            let is_correlatable = place.is_correlatable && schema[LIST_TYPE] == "map";
            let item =
                SchemaPosition { name: "for specified array items", is_correlatable, ..place };
            self.skeleton(report, &path.child("items"), below, item);
        }
        if report.count() == before && self.pattern_bytes <= PATTERNS_BYTES {
            self.default_value(report, &path.child("default"), schema, place);
        }
    }

    fn nested(&mut self, report: &mut Report, path: &Path<'_>, schema: &Value) {
        if report.count() >= CAUSES_MAX {
            return;
        }
        self.anywhere(report, path, schema);
        for (keyword, wanted) in SKELETON_ONLY {
            if is_set(schema, keyword) || wanted == "undefined" && !schema[keyword].is_null() {
                report
                    .forbidden(&path.child(keyword), &format!("must be {wanted} to be structural"));
            }
        }
        each_alternative(path, schema, &mut |path, schema| self.nested(report, path, schema));
        let properties = path.child("properties");
        for (name, below) in entries(schema, "properties") {
            if name == "metadata" {
                report
                    .forbidden(&properties.key(name), "must not be specified in a nested context");
            }
            self.nested(report, &properties.key(name), below);
        }
        if schema["items"].is_object() {
            self.nested(report, &path.child("items"), &schema["items"]);
        }
    }

    fn anywhere(&mut self, report: &mut Report, path: &Path<'_>, schema: &Value) {
        let is_present = |it: &&str| is_set(schema, it) || *it == "$ref" && schema[it] == "";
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
            && schema.get("additionalProperties").is_some_and(|it| *it != true)
        {
            let detail = "additionalProperties and properties are mutual exclusive";
            report.forbidden(&path.child("additionalProperties"), detail);
        }
        if let Some(text) =
            schema["pattern"].as_str().filter(|_| self.pattern_bytes <= PATTERNS_BYTES)
        {
            self.pattern(report, &path.child("pattern"), text);
        }
    }

    fn pattern(&mut self, report: &mut Report, path: &Path<'_>, text: &str) {
        let pattern = self.patterns.get(text);
        let is_new = !pattern.is_compiled();
        match pattern.compiled() {
            Ok(regex) if is_new => self.pattern_bytes += regex.memory_usage(),
            Ok(_) => {}
            Err(why) => {
                // The pattern may have hit the size limit, which costs as much time as compiling a large one.
                self.pattern_bytes += PATTERNS_BYTES / 4;
                let detail = format!("must be a valid regular expression, but isn't: {why}");
                return report.invalid(path, text, &detail);
            }
        }
        if self.pattern_bytes > PATTERNS_BYTES {
            report.forbidden(path, "the regular expressions (pattern) of this CRD exceed the total size limit when compiled");
        }
    }

    /// Checks that a default is valid and has no fields that would be pruned.
    fn default_value(
        &mut self,
        report: &mut Report,
        path: &Path<'_>,
        schema: &Value,
        place: SchemaPosition,
    ) {
        let Some(default) = schema.get("default").map(plain) else { return };
        if place.in_head == Some(ObjectRoot::Own) {
            return report
                .forbidden(path, "must not be set in top-level apiVersion, kind or metadata");
        }
        let node = Node::of(schema, &mut self.patterns);
        let mut pruned = default.clone();
        prune(&node, &mut pruned);
        if pruned != default && place.in_head.is_none() {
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
        let others = schema.get("additionalProperties").filter(|it| it.is_object());
        schema = schema["properties"].get(name).or(others).filter(|_| !name.is_empty())?;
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

/// Requires a schema to have the given type.
pub(super) fn must_be(
    report: &mut Report,
    path: &Path<'_>,
    schema: &Value,
    wanted: &str,
    why: &str,
) {
    let (path, detail) = (path.child("type"), format!("must be {wanted} {why}"));
    match text(schema, "type") {
        "" => report.required(&path, detail.trim_end()),
        found if found == wanted => {}
        found => report.invalid(&path, found, detail.trim_end()),
    }
}

fn each_alternative(path: &Path<'_>, schema: &Value, take: &mut dyn FnMut(&Path<'_>, &Value)) {
    for keyword in LOGIC {
        for (index, nested) in items(schema, keyword).iter().enumerate() {
            take(&path.child(keyword).index(index), nested);
        }
    }
    if let Some(nested) = schema.get("not") {
        take(&path.child("not"), nested);
    }
}

fn root(report: &mut Report, path: &Path<'_>, schema: &Value, has_status: bool) {
    if is_set(schema, "type") {
        must_be(report, path, schema, "object", ROOT);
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
    let words = metadata.as_object().into_iter().flat_map(|words| words.keys());
    let mut words =
        words.filter(|it| !["type", "properties", "default", "example"].contains(&it.as_str()));
    if words.any(|keyword| is_set(metadata, keyword))
        || entries(metadata, "properties")
            .any(|(name, _)| !["name", "generateName"].contains(&name))
    {
        let detail = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        report.forbidden(&path.child("properties").key("metadata"), detail);
    }
}

fn types(report: &mut Report, path: &Path<'_>, schema: &Value, place: SchemaPosition) {
    let is_embedded = is_set(schema, EMBEDDED);
    if is_embedded {
        must_be(report, path, schema, "object", &format!("if {EMBEDDED} is true"));
        if place.in_head.is_some() {
            report.forbidden(&path.child(EMBEDDED), "must not be used inside of resource meta");
        }
    } else if is_set(schema, "type") {
        report.one_of(&path.child("type"), &schema["type"], &TYPES);
    } else if !is_set(schema, INT_OR_STRING) && !is_set(schema, PRESERVE) {
        report.required(&path.child("type"), &format!("must not be empty {}", place.name));
    }
    if schema["type"] == "array" && schema["items"].is_null() {
        report.required(&path.child("items"), "must be specified");
    }
    if is_embedded || place.name == ROOT {
        for (name, wanted) in HEAD.into_iter().zip(["string", "string", "object"]) {
            if let Some(below) = schema["properties"].get(name) {
                must_be(report, &path.child("properties").key(name), below, wanted, "");
            }
        }
    }
}

/// Checks that fields used in the root's allOf, anyOf, oneOf and not are declared in the skeleton. As in Kubernetes, deeper ones are not
/// checked.
fn named_in_skeleton(
    report: &mut Report,
    (path, skeleton): (&Path<'_>, &Value),
    (from, schema): (&Path<'_>, &Value),
) {
    if report.count() >= CAUSES_MAX {
        return;
    }
    if skeleton.is_null() {
        return report.required(path, &format!("because it is defined in {from}"));
    }
    each_alternative(from, schema, &mut |from, nested| {
        named_in_skeleton(report, (path, skeleton), (from, nested));
    });
    if std::ptr::eq(skeleton, schema) {
        return;
    }
    let (properties, from_properties) = (path.child("properties"), from.child("properties"));
    for (name, nested) in entries(schema, "properties") {
        let below = (&properties.key(name), &skeleton["properties"][name]);
        named_in_skeleton(report, below, (&from_properties.key(name), nested));
    }
    if let Some(nested) = schema.get("items") {
        let below = (&path.child("items"), &skeleton["items"]);
        named_in_skeleton(report, below, (&from.child("items"), nested));
    }
}
