//! Machine config patches, and the differences between two configs.
//!
//! A patch is a part of a config. Mappings are merged, `null` removes a field, and a list replaces the old one, as in
//! RFC 7386. The lists in [`MERGE_KEYS`] are merged by key instead, and an item with `$patch: delete` is removed, as in
//! a strategic merge patch. The fields under the key `$ifPresent` only replace those that the mapping already has.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde_json::{Map, Value};

use super::document::Document;
use super::source_map::{SourceMap, child};
use super::{ConfigError, Problem, decode, yaml};

const MERGE_KEYS: [(&str, &str); 4] = [
    ("registries", "host"),
    ("imageSignatures", "images"),
    ("machine.disks", "name"),
    ("machine.devices", "name"),
];
/// The endings of fields whose values a difference does not show.
const SECRET_FIELDS: [&str; 5] = [".token", "Token", ".password", ".manifests", "proxy.url"];

#[derive(Clone, PartialEq, Eq)]
pub struct Patch(Value);

impl fmt::Debug for Patch {
    /// Omits the values, which may be secret.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_list().entries(self.list_fields()).finish()
    }
}

/// One changed field. The values are JSON.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Difference {
    pub field: String,
    pub old: Option<String>,
    pub new: Option<String>,
}

impl From<Problem> for ConfigError {
    fn from(problem: Problem) -> Self {
        Self { problems: vec![problem] }
    }
}

/// Parses YAML in which only `true` and `false` are booleans.
pub fn parse_yaml<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, Problem> {
    let options = serde_saphyr::options! { strict_booleans: true };
    let documents = serde_saphyr::from_multiple_with_options(text, options)
        .map_err(|error| yaml::problem(&error, &SourceMap::parse(text)))?;
    let [document] = <[T; 1]>::try_from(documents)
        .map_err(|_| reject("", "must have exactly one YAML document"))?;
    Ok(document)
}

impl Patch {
    pub fn parse(text: &str) -> Result<Self, Problem> {
        let fields = parse_yaml(text)?;
        check_numbers(&fields, text)?;
        Self::new(fields)
    }

    pub fn new(fields: Value) -> Result<Self, Problem> {
        if !fields.is_object() {
            return Err(reject("", "must be a mapping with fields of a machine config"));
        }
        // No field is fractional, and `1.10` would become the text `1.1`.
        let fraction =
            flatten(&fields).into_iter().find_map(|(field, value)| value.is_f64().then_some(field));
        match fraction {
            Some(field) => Err(reject(&field, "looks like a fraction; quote it if it is text")),
            None => Ok(Self(fields)),
        }
    }

    /// Checks the names and types of the patch's fields, by merging it into a placeholder config that has every
    /// required field and parsing the result.
    pub fn check(&self) -> Result<(), Problem> {
        let mut fields = serde_json::json!({
            "apiVersion": super::API_VERSION, "kind": "MachineConfig",
            "cluster": {"name": "a", "token": "a", "adminKey": "a", "firewall": {"apiFrom": []}},
            "machine": {"proxy": {"url": "a"}, "install": {"disk": {}}}, "netboot": {"machine": {"install": {"disk": {}}}},
        });
        merge(&mut fields, &self.0, "")?;
        // An item may be merged into one that has the required fields.
        for (list, field, value) in [
            ("/machine/disks", "disk", Value::from(Map::new())),
            ("/machine/devices", "selectors", Value::Array(Vec::new())),
            ("/imageSignatures", "keys", Value::Array(Vec::new())),
        ] {
            let items =
                fields.pointer_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
            for item in items.filter_map(Value::as_object_mut) {
                item.entry(field).or_insert_with(|| value.clone());
            }
        }
        Document::from_yaml(&format!("{fields:#}"))
            .map(drop)
            .map_err(|problem| Problem { line: None, ..problem })
    }

    /// Whether it sets a password, a token or another secret.
    #[must_use]
    pub fn has_secrets(&self) -> bool {
        self.list_fields().iter().any(|field| is_secret(field))
    }

    /// Returns the paths of the values that the patch sets.
    pub fn list_fields(&self) -> Vec<String> {
        flatten(&self.0)
            .into_iter()
            .filter(|(_, value)| !value.is_null())
            .map(|(field, _)| field)
            .collect()
    }
}

/// Rejects a number that is not written in plain decimal form, because a text field would lose its spelling: `007`
/// would become `7`.
pub fn check_numbers(fields: &Value, text: &str) -> Result<(), Problem> {
    let words: BTreeSet<&str> = text
        .split(|character: char| character.is_whitespace() || ",:[]{}".contains(character))
        .collect();
    match flatten(fields)
        .into_iter()
        .find(|(_, value)| value.is_number() && !words.contains(value.to_string().as_str()))
    {
        Some((field, _)) => Err(reject(
            &field,
            "looks like a number; quote it if it is text, or write it with plain decimal digits",
        )),
        None => Ok(()),
    }
}

/// Rejects a key without a value. YAML reads it as `null`, which would remove the field.
pub fn check_values(text: &str) -> Result<(), Problem> {
    let is_separator = |character: char| character.is_whitespace() || ",]}".contains(character);
    // Replace each explicit null, so that the remaining ones are keys without a value.
    let hide_null =
        |piece: &str| match piece.trim_end_matches(is_separator).rsplit([':', '[']).next() {
            Some(word @ ("null" | "Null" | "NULL" | "~")) => piece.replace(word, "none"),
            _ => piece.to_owned(),
        };
    let fields: Value =
        parse_yaml(&text.split_inclusive(is_separator).map(hide_null).collect::<String>())?;
    match flatten(&fields).into_iter().find(|(_, value)| value.is_null()) {
        Some((field, _)) => Err(reject(
            &field,
            "has no value; delete the line, or write `null` to remove the field",
        )),
        None => Ok(()),
    }
}

/// Returns the config after the patches, and validates it. Comments are not kept.
pub fn apply(config: &str, patches: &[Patch]) -> Result<String, ConfigError> {
    let mut fields = parse_config(config)?;
    for patch in patches {
        merge(&mut fields, &patch.0, "")?;
    }
    format_config(fields)
}

/// Validates a config's fields, and returns its text.
fn format_config(mut fields: Value) -> Result<String, ConfigError> {
    // DHCP is the default only while the section is absent.
    if let Some(Value::Object(network)) = fields.pointer_mut("/machine/network")
        && network.keys().all(|name| name == "nameservers")
    {
        network.insert("dhcp".to_owned(), true.into());
    }
    // The lines are those of a text that the user has not seen.
    write_validated(&fields).map_err(|mut error| {
        for problem in &mut error.problems {
            problem.line = None;
        }
        error
    })
}

fn write_validated(fields: &Value) -> Result<String, ConfigError> {
    let document = Document::from_yaml(&format!("{fields:#}"))?;
    let text = document.to_yaml().map_err(|error| reject("", &error.to_string()))?;
    decode(&text)?;
    Ok(text)
}

/// Returns the config after the patches for which `is_pending` holds, given their index.
///
/// A later patch takes precedence even if it was applied before. It is repeated only for the fields that a pending
/// patch changes, so that it does not undo an administrator's changes to others.
pub fn apply_pending(
    config: &str,
    patches: &[Patch],
    is_pending: impl Fn(usize) -> bool,
) -> Result<String, ConfigError> {
    let mut with_pending = parse_config(config)?;
    let mut without_pending = with_pending.clone();
    for (index, patch) in patches.iter().enumerate().skip_while(|(index, _)| !is_pending(*index)) {
        merge(&mut with_pending, &patch.0, "")?;
        if !is_pending(index) {
            merge(&mut without_pending, &patch.0, "")?;
        }
    }
    let mut fields = parse_config(config)?;
    copy_changes(&mut fields, &without_pending, &with_pending, "");
    format_config(fields)
}

/// Copies into `target` the fields and keyed list items that differ between `before` and `after`.
fn copy_changes(target: &mut Value, before: &Value, after: &Value, path: &str) {
    match (target, before, after, find_merge_key(path)) {
        _ if before == after => {}
        (Value::Object(fields), Value::Object(old), Value::Object(new), _) => {
            for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
                let field = fields.entry(name).or_insert(Value::Null);
                copy_changes(field, &before[name], &after[name], &child(path, name));
                if field.is_null() {
                    fields.remove(name);
                }
            }
        }
        (Value::Array(items), Value::Array(old), Value::Array(new), Some(key)) => {
            let position = |list: &[Value], item: &Value| {
                list.iter().position(|other| other[key] == item[key])
            };
            items.retain(|item| position(old, item).is_none() || position(new, item).is_some());
            for changed in new.iter().filter(|item| !old.contains(item)) {
                let previous = position(old, changed).and_then(|index| old.get(index));
                match position(items, changed).and_then(|index| items.get_mut(index)) {
                    Some(item) => copy_changes(item, previous.unwrap_or(&Value::Null), changed, ""),
                    None => items.push(changed.clone()),
                }
            }
        }
        (target, ..) => after.clone_into(target),
    }
}

/// Returns the SHA-256 of a patch's text in hexadecimal.
#[must_use]
pub fn digest(text: &str) -> String {
    hex::encode(crate::sealing::sha256(&[text.as_bytes()]))
}

/// Compares two configs field by field.
pub fn compare(old: &str, new: &str) -> Result<Vec<Difference>, Problem> {
    let old_config = parse_config(old)?;
    let new_config = parse_config(new)?;
    let old = list_values(&old_config);
    let new = list_values(&new_config);
    let changed: BTreeSet<&String> =
        old.keys().chain(new.keys()).filter(|field| old.get(*field) != new.get(*field)).collect();
    let differences = changed.into_iter().map(|field| Difference {
        field: field.clone(),
        old: old.get(field).map(|value| show_value(field, value)),
        new: new.get(field).map(|value| show_value(field, value)),
    });
    Ok(differences.collect())
}

/// Returns the values that a config sets, by path.
fn list_values(config: &Value) -> BTreeMap<String, &Value> {
    let mut values = flatten(config);
    // These only group other fields.
    values.retain(|field, value| {
        !value.is_null() && !["machine", "timings"].contains(&field.as_str())
    });
    values
}

fn show_value(field: &str, value: &Value) -> String {
    if is_secret(field) { "(hidden)".to_owned() } else { value.to_string() }
}

fn is_secret(field: &str) -> bool {
    SECRET_FIELDS.iter().any(|ending| field.ends_with(ending))
}

/// Returns the text of a patch that turns one config into another.
pub fn derive(from: &str, to: &str) -> Result<String, Problem> {
    Ok(format!("{:#}", derive_fields(&parse_config(from)?, &parse_config(to)?, "")))
}

/// Returns the merge patch that turns `from` into `to`. A list with a merge key is replaced by deleting each old item
/// and adding each new one. `path` is the values' field path in the config.
fn derive_fields(from: &Value, to: &Value, path: &str) -> Value {
    match (from, to, find_merge_key(path)) {
        (Value::Object(old), Value::Object(new), _) => {
            let changed = old.keys().chain(new.keys()).filter(|name| from[name] != to[name]);
            changed
                .map(|name| (name, derive_fields(&from[name], &to[name], &child(path, name))))
                .collect()
        }
        (Value::Array(old), Value::Array(new), Some(key)) => {
            let deletions =
                old.iter().map(|item| serde_json::json!({key: item[key], "$patch": "delete"}));
            deletions.chain(new.iter().cloned()).collect()
        }
        _ => to.clone(),
    }
}

fn parse_config(text: &str) -> Result<Value, Problem> {
    serde_json::to_value(Document::from_yaml(text)?).map_err(|error| reject("", &error.to_string()))
}

fn find_merge_key(path: &str) -> Option<&'static str> {
    MERGE_KEYS.iter().find(|(list, _)| *list == path).map(|(_, key)| *key)
}

/// Applies `patch` to `target`, whose field path is `path`. Mappings merge by field, lists with a merge key merge by
/// item, and anything else is replaced. `null` removes a field, and `$ifPresent` replaces only fields that are set.
fn merge(target: &mut Value, patch: &Value, path: &str) -> Result<(), Problem> {
    *target = match (target.take(), patch, find_merge_key(path)) {
        (old, Value::Object(changes), _) => {
            let mut fields = if let Value::Object(fields) = old { fields } else { Map::new() };
            for (name, change) in changes {
                if name == "$ifPresent" {
                    let replacements = change
                        .as_object()
                        .ok_or_else(|| reject(&child(path, name), "must be a mapping"))?;
                    for (name, replacement) in replacements {
                        if let Some(value) = fields.get_mut(name).filter(|value| !value.is_null()) {
                            value.clone_from(replacement);
                        }
                    }
                } else if change.is_null() {
                    fields.remove(name);
                } else {
                    merge(fields.entry(name).or_insert(Value::Null), change, &child(path, name))?;
                }
            }
            fields.into()
        }
        (old, Value::Array(changes), Some(key)) if !changes.is_empty() => {
            let mut items = if let Value::Array(items) = old { items } else { Vec::new() };
            for (index, change) in changes.iter().enumerate() {
                merge_item(&mut items, change, key, &format!("{path}[{index}]"))?;
            }
            items.into()
        }
        _ => patch.clone(),
    };
    Ok(())
}

/// Merges `change` into the item that has the same value in the field `key`, or appends it. `$patch: delete` removes
/// the item instead.
fn merge_item(
    items: &mut Vec<Value>,
    change: &Value,
    key: &str,
    path: &str,
) -> Result<(), Problem> {
    let name = change
        .get(key)
        .and_then(Value::as_str)
        .ok_or_else(|| reject(&child(path, key), "is missing"))?;
    let is_same = |item: &Value| {
        item.get(key).and_then(Value::as_str).is_some_and(|other| other.eq_ignore_ascii_case(name))
    };
    if change.get("$patch").is_some_and(|directive| directive == "delete") {
        items.retain(|item| !is_same(item));
    } else if let Some(item) = items.iter_mut().find(|item| is_same(item)) {
        merge(item, change, path)?;
    } else {
        let mut item = Value::Null;
        merge(&mut item, change, path)?;
        items.push(item);
    }
    Ok(())
}

fn is_empty(value: &Value) -> bool {
    value.as_array().is_some_and(Vec::is_empty) || value.as_object().is_some_and(Map::is_empty)
}

/// Returns the scalars, the empty lists and the empty mappings by path.
fn flatten(fields: &Value) -> BTreeMap<String, &Value> {
    let mut scalars = BTreeMap::new();
    let mut pending = vec![(String::new(), fields)];
    while let Some((path, value)) = pending.pop() {
        match value {
            _ if is_empty(value) && !path.is_empty() => drop(scalars.insert(path, value)),
            Value::Object(fields) => {
                pending.extend(fields.iter().map(|(name, value)| (child(&path, name), value)));
            }
            Value::Array(items) => {
                for (index, item) in items.iter().enumerate() {
                    let item_path =
                        match find_merge_key(&path).and_then(|key| item.get(key)?.as_str()) {
                            Some(name) => format!("{path}[{name}]"),
                            None => format!("{path}[{index}]"),
                        };
                    pending.push((item_path, item));
                }
            }
            _ => drop(scalars.insert(path, value)),
        }
    }
    scalars
}

fn reject(field: &str, reason: &str) -> Problem {
    Problem { field: field.to_owned(), line: None, reason: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn merge_text(mut fields: Value, patch: &str) -> Result<Value, Problem> {
        merge(&mut fields, &Patch::parse(patch)?.0, "")?;
        Ok(fields)
    }

    #[test]
    fn conditional_fields_are_replaced_but_not_added() {
        assert_eq!(
            merge_text(json!({"a": 1}), "$ifPresent: {a: 2, b: 2}").unwrap(),
            json!({"a": 2})
        );
    }

    #[test]
    fn applied_patch_is_repeated_only_where_a_pending_one_changes_a_field() {
        let config = |machine: &str, registries: &str| {
            let cluster = "{name: a, token: AAECAwQFBgcICQoLDA0ODw, adminKey: MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vMDEyMzQ1Njc4OTo7PD0+Pw==}";
            let version = super::super::API_VERSION;
            format!(
                "{{apiVersion: {version}, kind: MachineConfig, cluster: {cluster}, machine: {machine}, registries: {registries}}}"
            )
        };
        let pending = "{machine: {labels: {new: a, shared: a}}, registries: [{host: new.example}]}";
        let applied =
            "{machine: {maxPods: 10, labels: {shared: b}}, registries: [{host: removed.example}]}";
        let patches = [pending, applied].map(|text| Patch::parse(text).unwrap());
        let edited = config("{maxPods: 20, labels: {shared: b}}", "[{host: own.example}]");
        let patched = apply_pending(&edited, &patches, |index| index == 0).unwrap();
        let expected = config(
            "{maxPods: 20, labels: {new: a, shared: b}}",
            "[{host: own.example}, {host: new.example}]",
        );
        assert_eq!(compare(&patched, &expected).unwrap(), []);
    }

    #[test]
    fn derived_patch_leads_to_its_target() {
        let one = json!({"registries": [{"host": "a", "ca": "pem"}, {"host": "b"}], "cluster": {"peers": ["x"], "voters": 3}});
        let other = json!({"registries": [{"host": "a"}], "cluster": {"peers": []}, "machine": {"labels": {"a": "b"}}});
        for (from, to) in [(&one, &other), (&other, &one)] {
            assert_eq!(
                merge_text(from.clone(), &derive_fields(from, to, "").to_string()).unwrap(),
                *to
            );
        }
    }

    #[test]
    fn registries_are_merged_by_host_and_other_lists_are_replaced() {
        let old = json!({"registries": [{"host": "a", "ca": "pem"}, {"host": "b"}], "cluster": {"peers": ["x"], "voters": 3}});
        let patch = "registries:\n- {host: a, plainHTTP: true}\n- {host: B, $patch: delete}\n- {host: c}\ncluster: {peers: [y], voters: null}\n";
        let expected = json!({"registries": [{"host": "a", "ca": "pem", "plainHTTP": true}, {"host": "c"}], "cluster": {"peers": ["y"]}});
        for patch in
            [patch.to_owned(), patch.replace('\n', "\r\n"), format!("---\n# mirrors\n{patch}")]
        {
            assert_eq!(merge_text(old.clone(), &patch).unwrap(), expected);
            assert_eq!(
                merge_text(expected.clone(), &patch).unwrap(),
                expected,
                "a repeated patch changes nothing"
            );
        }
    }

    #[test]
    fn invalid_patch_names_the_field() {
        for (patch, field) in [
            ("registries: [{ca: pem}]", "registries[0].host"),
            ("machine: {labels: {rack: 1.10}}", "machine.labels.rack"),
            ("- a", ""),
        ] {
            assert_eq!(merge_text(json!({}), patch).unwrap_err().field, field, "{patch}");
        }
    }

    #[test]
    fn text_that_looks_like_a_number_is_not_altered() {
        for written in ["007", "0x10", "1_000", "no", "+1"] {
            let patch = format!("machine: {{labels: {{rack: {written}}}}}");
            match merge_text(json!({}), &patch) {
                Ok(fields) => assert_eq!(fields["machine"]["labels"]["rack"], written),
                Err(problem) => assert_eq!(problem.field, "machine.labels.rack"),
            }
        }
    }
}
