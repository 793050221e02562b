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
        let mut all = Vec::new();
        if !is_custom {
            all = added(object, old, |it| self.nested_uses(Cursor::root(&kind.schema), it));
            // Fields that came with the kind are covered by the kind's gate.
            all.retain(|it| it.since > since);
        }
        if old.is_none() && since > Version::PRE_RELEASE && enforcement != Enforcement::Ungated {
            all.push(Requirement { subject: format!("kind {}", kind.name), since });
        }
        all
    }

    /// The version requirements that a write by one of Podium's own components adds. These components act on stored objects, so only
    /// entries marked `strict` apply.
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
        added(object, old, |it| self.uses(&kind.name, it, Enforcement::Strict))
    }

    /// The version requirements that a machine config adds to those of the settings in effect.
    #[must_use]
    pub fn config_requirements(&self, config: &Value, in_effect: &Value) -> Vec<Requirement> {
        added(config, Some(in_effect), |it| self.uses("MachineConfig", it, Enforcement::Users))
    }

    /// The fields, as type and name, that were introduced after `version`.
    #[must_use]
    pub fn fields_after(&self, version: Version) -> Vec<(&'static str, &'static str)> {
        let all = self.fields.iter().flat_map(|(ty, all)| all.iter().map(move |it| (*ty, it)));
        all.filter(|(_, it)| it.since > version && it.path.len() == 1 && it.values.is_none())
            .map(|(ty, it)| (ty, it.field))
            .collect()
    }

    fn uses(&self, ty: &str, object: &Value, minimum: Enforcement) -> Uses<'_> {
        let entries = self.fields.get(ty).into_iter().flatten();
        entries
            .filter(|it| it.enforcement >= minimum && it.is_used_by(object))
            .map(|it| (it, format!(".{}", it.field)))
            .collect()
    }

    fn nested_uses(&self, cursor: Cursor<'_>, value: &Value) -> Uses<'_> {
        let own = cursor.type_name().map(|ty| self.uses(ty, value, Enforcement::Users));
        let mut all = own.unwrap_or_default();
        let below = |cursor: Option<Cursor<'_>>, value: &Value| {
            cursor.map(|it| self.nested_uses(it, value)).into_iter().flatten()
        };
        for (name, value) in value.as_object().into_iter().flatten() {
            let found = below(cursor.field(name), value);
            all.extend(found.map(|(entry, path)| (entry, format!(".{name}{path}"))));
        }
        for (index, value) in value.as_array().into_iter().flatten().enumerate() {
            let found = below(cursor.item(), value);
            all.extend(found.map(|(entry, path)| (entry, format!("[{index}]{path}"))));
        }
        all
    }
}

/// The first use of each entry that `object` uses and `old` does not.
fn added<'a>(
    object: &Value,
    old: Option<&Value>,
    uses: impl Fn(&Value) -> Uses<'a>,
) -> Vec<Requirement> {
    let (new, mut all) = (uses(object), Vec::new());
    let mut seen = old.filter(|_| !new.is_empty()).map(uses).unwrap_or_default();
    for (entry, path) in new {
        if !seen.iter().any(|(other, _)| std::ptr::eq(*other, entry)) {
            let subject = path.trim_start_matches('.').to_owned();
            all.push(Requirement { subject, since: entry.since });
            seen.push((entry, path));
        }
    }
    all
}

#[cfg(test)]
mod tests;
