//! Which schemas a definition may have: structural ones (KEP-2335).
//!
//! ```text
//!   the skeleton: properties, items, additionalProperties     says what there is: every place has a type, and may have a default
//!   below allOf, anyOf, oneOf, not                            only says which values are valid
//! ```
//!
//! That the CEL of rules compiles is checked by the API, which has somebody to ask.

use serde_json::{Value, json};

use super::extensions;
use crate::schema::prune;
use crate::schema::structural::{
    EMBEDDED, HEAD, INT_OR_STRING, LIST_KEYS, LIST_TYPE, MAP_TYPE, Node, PRESERVE, Patterns, RULES,
    TYPES, plain,
};
use crate::validation::{Path, Report, entries, items, text};

/// What all patterns of a definition may take when they are compiled. Most take a few KiB each.
const PATTERNS_BYTES: usize = 32 << 20;
/// No more is looked at of a definition with so many causes.
const CAUSES_MAX: usize = 100;
const UNSUPPORTED: [&str; 6] =
    ["$ref", "additionalItems", "definitions", "dependencies", "id", "patternProperties"];
const LOGIC: [&str; 3] = ["allOf", "anyOf", "oneOf"];
/// What only the skeleton says, with what it is elsewhere.
const OF_SKELETON: [(&str, &str); 13] = [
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
/// What could tie a status to the rest of its object, from which it is validated apart.
const NOT_BESIDE_STATUS: [&str; 10] = [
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

/// Validates the schemas of one definition.
#[derive(Default)]
pub(super) struct Schemas {
    patterns: Patterns,
    pattern_bytes: usize,
}

/// Where in the skeleton a schema stands.
#[derive(Clone, Copy)]
struct SchemaPosition {
    /// As messages say it.
    name: &'static str,
    /// In what every object has: of the whole object, or of one in it.
    in_head: Option<ObjectRoot>,
    /// Whether it is known what the value was before a change.
    has_past: bool,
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
        self.skeleton(report, path, schema, SchemaPosition { name: ROOT, in_head: None, has_past: true });
    }

    fn skeleton(&mut self, report: &mut Report, path: &Path<'_>, schema: &Value, place: SchemaPosition) {
        let before = report.count();
        if before >= CAUSES_MAX {
            return;
        }
        self.anywhere(report, path, schema);
        types(report, path, schema, place);
        extensions::validate(report, path, schema, place.has_past);
        // Both forms in which an integer or a string may be spelled out.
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
            let has_past = place.has_past && schema[LIST_TYPE] == "map";
            let item = SchemaPosition { name: "for specified array items", has_past, ..place };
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
        for (word, wanted) in OF_SKELETON {
            if says(schema, word) || wanted == "undefined" && !schema[word].is_null() {
                report.forbidden(&path.child(word), &format!("must be {wanted} to be structural"));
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
        for word in UNSUPPORTED.into_iter().filter(|word| says(schema, word)) {
            report.forbidden(&path.child(word), &format!("{word} is not supported"));
        }
        if schema["items"].is_array() {
            report
                .forbidden(&path.child("items"), "items must be a schema object and not an array");
        }
        if says(schema, "uniqueItems") {
            let detail =
                "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
            report.forbidden(&path.child("uniqueItems"), detail);
        }
        if says(schema, "properties")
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
                // It may have failed for its size, which takes as long to find out.
                self.pattern_bytes += PATTERNS_BYTES / 4;
                let detail = format!("must be a valid regular expression, but isn't: {why}");
                return report.invalid(path, text, &detail);
            }
        }
        if self.pattern_bytes > PATTERNS_BYTES {
            report.forbidden(path, "the patterns of this definition together are too large");
        }
    }

    /// A default is a value that an object could have: nothing of it is pruned, and it is valid.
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

/// The schema of what a path leads to: `.a.b`, `.a['b.c']`.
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

/// Whether a word is there, and is more than Go leaves out.
pub(super) fn says(schema: &Value, word: &str) -> bool {
    match &schema[word] {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(map) => !map.is_empty() || word == "not",
        Value::Bool(true) | Value::Number(_) => true,
    }
}

/// The type of a schema must be this one.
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
    for word in LOGIC {
        for (index, nested) in items(schema, word).iter().enumerate() {
            take(&path.child(word).index(index), nested);
        }
    }
    if let Some(nested) = schema.get("not") {
        take(&path.child("not"), nested);
    }
}

fn root(report: &mut Report, path: &Path<'_>, schema: &Value, has_status: bool) {
    if says(schema, "type") {
        must_be(report, path, schema, "object", ROOT);
    }
    if says(schema, "nullable") {
        report.forbidden(&path.child("nullable"), "nullable cannot be true at the root");
    }
    if schema.get("additionalProperties").is_some() {
        report.forbidden(&path.child("additionalProperties"), "must not be used at the root");
    }
    for word in NOT_BESIDE_STATUS.into_iter().filter(|word| has_status && says(schema, word)) {
        let detail = "not allowed at the root of the schema if the status subresource is enabled";
        report.forbidden(&path.child(word), detail);
    }
    let metadata = &schema["properties"]["metadata"];
    let words = metadata.as_object().into_iter().flat_map(|words| words.keys());
    let mut words =
        words.filter(|it| !["type", "properties", "default", "example"].contains(&it.as_str()));
    if words.any(|word| says(metadata, word))
        || entries(metadata, "properties")
            .any(|(name, _)| !["name", "generateName"].contains(&name))
    {
        let detail = "must not specify anything other than name and generateName, but metadata is implicitly specified";
        report.forbidden(&path.child("properties").key("metadata"), detail);
    }
}

fn types(report: &mut Report, path: &Path<'_>, schema: &Value, place: SchemaPosition) {
    let is_embedded = says(schema, EMBEDDED);
    if is_embedded {
        must_be(report, path, schema, "object", &format!("if {EMBEDDED} is true"));
        if place.in_head.is_some() {
            report.forbidden(&path.child(EMBEDDED), "must not be used inside of resource meta");
        }
    } else if says(schema, "type") {
        report.one_of(&path.child("type"), &schema["type"], &TYPES);
    } else if !says(schema, INT_OR_STRING) && !says(schema, PRESERVE) {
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

/// What the alternatives of the whole object speak of is in the skeleton. As in Kubernetes, those further down are not asked.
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
