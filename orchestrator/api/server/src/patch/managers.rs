//! Field ownership tracking (`metadata.managedFields`).
//!
//! A field manager is a client-chosen name. It has separate entries for Apply and Update, and for each subresource
//! (`status`, `scale`). Writing a field takes it from all other managers; applying its current value shares it. Empty
//! entries are removed.
//!
//! All entries use the storage version.

use podium_types::Kind;
use serde_json::{Value, json};

use super::compare::Changes;
use super::field_set::FieldSet;

/// Maximum number of Update entries; the oldest are merged into one. Apply entries are never merged.
const UPDATE_ENTRIES_MAX: usize = 10;
/// The manager name of the entry into which the oldest Update entries are merged.
const ANCIENT: &str = "ancient-changes";
const APPLY: &str = "Apply";
const UPDATE: &str = "Update";

/// The manager, subresource and time of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FieldManager<'a> {
    /// The field manager name.
    pub name: &'a str,
    /// The subresource, such as `status`. Empty for the main resource.
    pub part: &'a str,
    /// The time of the write, formatted like other metadata timestamps.
    pub time: &'a str,
}

impl FieldManager<'_> {
    /// Returns the time for this write's entry. As in Kubernetes, a write through `scale` records none.
    fn recorded_time(&self) -> String {
        if self.part == "scale" { String::new() } else { self.time.to_owned() }
    }
}

/// One managed fields entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) manager: String,
    pub(super) applies: bool,
    pub(super) part: String,
    pub(super) time: String,
    pub(super) fields: FieldSet,
}

impl Entry {
    pub(super) fn new(author: &FieldManager<'_>, applies: bool, fields: FieldSet) -> Self {
        Self {
            manager: author.name.to_owned(),
            applies,
            part: author.part.to_owned(),
            time: author.recorded_time(),
            fields,
        }
    }

    fn is_of(&self, author: &FieldManager<'_>, applies: bool) -> bool {
        self.applies == applies && self.manager == author.name && self.part == author.part
    }

    /// Parses an entry. Fields of a former storage version cannot be mapped and are dropped.
    fn read(api_version: &str, entry: &Value) -> Option<Self> {
        let text = |field: &str| entry.get(field).and_then(Value::as_str).unwrap_or_default();
        let applies = match text("operation") {
            APPLY => true,
            UPDATE => false,
            _ => return None,
        };
        let version = text("apiVersion");
        if version.is_empty() || text("fieldsType") != "FieldsV1" {
            return None;
        }
        let fields =
            entry.get("fieldsV1").map_or(Some(FieldSet::default()), FieldSet::from_json)?;
        Some(Self {
            manager: text("manager").to_owned(),
            applies,
            part: text("subresource").to_owned(),
            time: text("time").to_owned(),
            fields: if version == api_version { fields } else { FieldSet::default() },
        })
    }

    fn to_json(&self, api_version: &str) -> Value {
        let mut entry = json!({
            "apiVersion": api_version, "fieldsType": "FieldsV1",
             "operation": if self.applies { APPLY } else { UPDATE },
        });
        // Inside `json!`, the tree would be copied.
        entry["fieldsV1"] = self.fields.to_json();
        for (field, text) in
            [("manager", &self.manager), ("subresource", &self.part), ("time", &self.time)]
        {
            if !text.is_empty() {
                entry[field] = json!(text);
            }
        }
        entry
    }

    /// Formats the manager for messages: `"m1"`, or `"m1" with subresource "status" using v1` for an Update.
    pub(super) fn display(&self, api_version: &str) -> String {
        let part = match self.part.as_str() {
            "" => String::new(),
            part => format!(" with subresource {part:?}"),
        };
        let using = if self.applies { String::new() } else { format!(" using {api_version}") };
        format!("{:?}{part}{using}", self.manager)
    }
}

/// All managed fields entries of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Managers(pub(super) Vec<Entry>);

impl Managers {
    /// Parses `metadata.managedFields`. Returns `None` if it is malformed.
    #[must_use]
    pub fn read(api_version: &str, entries: &Value) -> Option<Self> {
        let entries = entries.as_array()?.iter().map(|entry| Entry::read(api_version, entry));
        let mut entries: Vec<Entry> = entries.collect::<Option<_>>()?;
        entries.retain(|entry| !entry.fields.is_empty());
        Some(Self(entries))
    }

    /// Serializes the entries, Apply first and then by time. Returns `None` if there are none.
    #[must_use]
    pub fn to_json(&self, api_version: &str) -> Option<Value> {
        let mut entries: Vec<&Entry> = self.0.iter().collect();
        entries.sort_by_key(|entry| (!entry.applies, &entry.time, &entry.manager, &entry.part));
        let entries: Vec<Value> =
            entries.into_iter().map(|entry| entry.to_json(api_version)).collect();
        (!entries.is_empty()).then(|| entries.into())
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records an update. Returns true if it changed anything.
    pub fn record_update(
        &mut self,
        kind: &Kind,
        author: &FieldManager<'_>,
        old: &Value,
        new: &Value,
    ) -> bool {
        let changes = Changes::between(kind, old, new);
        let changed = !changes.is_empty();
        self.write(author, changes);
        changed
    }

    /// Makes `author` the sole owner of the written fields.
    fn write(&mut self, author: &FieldManager<'_>, changes: Changes) {
        self.disown(&changes);
        if !changes.written.is_empty() {
            match self.0.iter_mut().find(|entry| entry.is_of(author, false)) {
                Some(entry) => {
                    entry.fields.unite(&changes.written);
                    entry.time = author.recorded_time();
                }
                None => self.0.push(Entry::new(author, false, changes.written)),
            }
        }
        self.merge_oldest_updates();
    }

    /// Removes written and deleted fields from all entries.
    pub(super) fn disown(&mut self, changes: &Changes) {
        for entry in &mut self.0 {
            entry.fields.subtract(&changes.written);
            entry.fields.forget(&changes.removed);
        }
        self.0.retain(|entry| !entry.fields.is_empty());
    }

    /// Removes and returns the Apply entry of the manager `author`.
    pub(super) fn take_apply_entry(&mut self, author: &FieldManager<'_>) -> Option<Entry> {
        let index = self.0.iter().position(|entry| entry.is_of(author, true))?;
        Some(self.0.remove(index))
    }

    /// Merges the oldest Update entries into the one of [`ANCIENT`], until at most [`UPDATE_ENTRIES_MAX`] remain.
    fn merge_oldest_updates(&mut self) {
        while self.0.iter().filter(|entry| !entry.applies).count() > UPDATE_ENTRIES_MAX {
            // Update entries sort before Apply entries, so the first entry is the oldest Update.
            let by_age = |entry: &Entry| (entry.applies, entry.time.clone(), entry.manager.clone());
            self.0.sort_by_key(by_age);
            let mut oldest = self.0.remove(0);
            match self.0.iter_mut().find(|entry| !entry.applies && entry.manager == ANCIENT) {
                Some(ancient) => ancient.fields.unite(&oldest.fields),
                None => {
                    // Creating the entry reduces the count only if it replaces two.
                    oldest.fields.unite(&self.0.remove(0).fields);
                    self.0.push(Entry {
                        manager: ANCIENT.to_owned(),
                        part: String::new(),
                        ..oldest
                    });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Changes, FieldManager, FieldSet, Managers};

    fn written(name: &str) -> Changes {
        let written = FieldSet::from_json(&json!({"f:data": {format!("f:{name}"): {}}}));
        Changes { written: written.expect("FieldsV1"), removed: FieldSet::default() }
    }

    #[test]
    fn oldest_update_entries_are_merged() {
        let mut managers = Managers::default();
        for number in 0..30 {
            let (name, time) = (format!("w{number}"), format!("2026-11-21T10:00:{number:02}Z"));
            managers.write(&FieldManager { name: &name, part: "", time: &time }, written(&name));
        }
        let entries = managers.to_json("v1").expect("entries");
        let entries = entries.as_array().expect("a list");
        let names: Vec<&str> = entries.iter().filter_map(|it| it["manager"].as_str()).collect();
        assert_eq!(names.len(), 10);
        assert_eq!((names[0], names[9]), ("ancient-changes", "w29"));
        let fields: usize = managers.0.iter().map(|entry| entry.fields.paths().len()).sum();
        assert_eq!(fields, 30, "nothing is lost");
    }

    #[test]
    fn malformed_entries_are_rejected() {
        let entry = json!({"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
            "fieldsV1": {"f:data": {"f:a": {}}}, "time": "2026-11-21T10:00:00Z"});
        let read = |entry: &serde_json::Value| Managers::read("v1", &json!([entry]));
        assert_eq!(read(&entry).and_then(|managers| managers.to_json("v1")), Some(json!([entry])));
        for (field, value) in [
            ("operation", json!("Take")),
            ("apiVersion", json!(null)),
            ("fieldsType", json!("FieldsV2")),
            ("fieldsV1", json!({"data": {}})),
        ] {
            let mut bad = entry.clone();
            bad[field] = value;
            assert_eq!(read(&bad), None, "{field}");
        }
        let mut old = entry;
        old["apiVersion"] = json!("v1beta1");
        assert_eq!(read(&old), Some(Managers::default()));
    }
}
