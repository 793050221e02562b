//! Version gates: the Podium release that every machine must run before a kind, field or value may be used.
//!
//! `version_gate/table.txt` has the data. The API server's admission plugin compares [`Table::requirements`] with each
//! [`MachineVersion`]. Gates ratchet: an object that already uses an entry may keep it.

mod table;
mod version;

use serde_json::Value;

use crate::Kind;
use crate::schema::Cursor;

use table::{Enforcement, Entry};

pub use table::Table;
pub use version::{MachineVersion, Version};

/// A kind or field that needs a minimum version on every machine.
#[derive(Debug, PartialEq, Eq)]
pub struct Requirement {
    /// What needs the version, worded for messages: `kind NetworkPolicy`, or a field path.
    pub subject: String,
    pub since: Version,
}

/// The version table entries that an object uses, each with its field path.
type Uses<'a> = Vec<(&'a Entry, String)>;

impl Table {
    /// The version requirements that a user's write adds to those of the stored object.
    #[must_use]
    pub fn requirements(
        &self,
        kind: &Kind,
        object: &Value,
        old: Option<&Value>,
    ) -> Vec<Requirement> {
        let is_custom = kind.schema.is_custom();
        let name = if is_custom { "CustomResourceDefinition" } else { &kind.name };
        let Some(&(since, enforcement)) = self.kinds.get(name) else { return Vec::new() };
        let mut requirements = Vec::new();
        if !is_custom {
            requirements = find_added_requirements(object, old, |value| {
                self.nested_uses(Cursor::root(&kind.schema), value)
            });
            // Fields that came with the kind are covered by the kind's gate.
            requirements.retain(|requirement| requirement.since > since);
        }
        if old.is_none() && since > Version::PRE_RELEASE && enforcement != Enforcement::Ungated {
            requirements.push(Requirement { subject: format!("kind {}", kind.name), since });
        }
        requirements
    }

    /// The version requirements that a write by one of Podium's own components adds. These components act on stored
    /// objects, so only entries marked `strict` apply.
    #[must_use]
    pub fn strict_requirements(
        &self,
        kind: &Kind,
        object: &Value,
        old: Option<&Value>,
    ) -> Vec<Requirement> {
        if kind.schema.is_custom() {
            return Vec::new();
        }
        find_added_requirements(object, old, |value| {
            self.uses(&kind.name, value, Enforcement::Strict)
        })
    }

    /// The version requirements that a machine config adds to those of the settings in effect.
    #[must_use]
    pub fn config_requirements(&self, config: &Value, in_effect: &Value) -> Vec<Requirement> {
        find_added_requirements(config, Some(in_effect), |value| {
            self.uses("MachineConfig", value, Enforcement::Users)
        })
    }

    /// The fields, as type and name, that were introduced after `version`.
    #[must_use]
    pub fn fields_after(&self, version: Version) -> Vec<(&'static str, &'static str)> {
        let entries = self
            .fields
            .iter()
            .flat_map(|(ty, entries)| entries.iter().map(move |entry| (*ty, entry)));
        entries
            .filter(|(_, entry)| {
                entry.since > version && entry.path.len() == 1 && entry.values.is_none()
            })
            .map(|(ty, entry)| (ty, entry.field))
            .collect()
    }

    fn uses(&self, ty: &str, object: &Value, minimum: Enforcement) -> Uses<'_> {
        let entries = self.fields.get(ty).into_iter().flatten();
        entries
            .filter(|entry| entry.enforcement >= minimum && entry.is_used_by(object))
            .map(|entry| (entry, format!(".{}", entry.field)))
            .collect()
    }

    /// Lists the entries that a value and everything nested in it use, with paths relative to the value.
    fn nested_uses(&self, cursor: Cursor<'_>, value: &Value) -> Uses<'_> {
        let direct = cursor.type_name().map(|ty| self.uses(ty, value, Enforcement::Users));
        let mut uses = direct.unwrap_or_default();
        let child_uses = |cursor: Option<Cursor<'_>>, value: &Value| {
            cursor.map(|cursor| self.nested_uses(cursor, value)).into_iter().flatten()
        };
        for (name, value) in value.as_object().into_iter().flatten() {
            let nested = child_uses(cursor.field(name), value);
            uses.extend(nested.map(|(entry, path)| (entry, format!(".{name}{path}"))));
        }
        for (index, value) in value.as_array().into_iter().flatten().enumerate() {
            let nested = child_uses(cursor.item(), value);
            uses.extend(nested.map(|(entry, path)| (entry, format!("[{index}]{path}"))));
        }
        uses
    }
}

/// Returns a requirement for each entry of the version table that `object` uses and `old` does not, with the path of
/// its first use. Entries are identified by their address in the table.
fn find_added_requirements<'a>(
    object: &Value,
    old: Option<&Value>,
    list_uses: impl Fn(&Value) -> Uses<'a>,
) -> Vec<Requirement> {
    let new_uses = list_uses(object);
    if new_uses.is_empty() {
        return Vec::new();
    }
    let mut requirements = Vec::new();
    let mut seen = old.map(list_uses).unwrap_or_default();
    for (entry, path) in new_uses {
        if !seen.iter().any(|(other, _)| std::ptr::eq(*other, entry)) {
            let subject = path.trim_start_matches('.').to_owned();
            requirements.push(Requirement { subject, since: entry.since });
            seen.push((entry, path));
        }
    }
    requirements
}

#[cfg(test)]
mod tests;
