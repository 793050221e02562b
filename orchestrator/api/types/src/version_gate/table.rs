//! The parser of `table.txt`, whose header describes the format.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::Value;

use super::Version;
use crate::object;

/// The release that introduced each kind and field.
#[derive(Debug, Default)]
pub struct Table {
    pub(super) kinds: BTreeMap<&'static str, (Version, Enforcement)>,
    /// The entries for each type's fields, by type name.
    pub(super) fields: BTreeMap<&'static str, Vec<Entry>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Enforcement {
    Ungated,
    Users,
    Strict,
}

#[derive(Debug)]
pub(super) struct Entry {
    /// The field as written in the version table, without its list of values.
    pub(super) field: &'static str,
    pub(super) path: Vec<&'static str>,
    /// The field values that need the version, separated by `|`. `None` means all values.
    pub(super) values: Option<&'static str>,
    pub(super) since: Version,
    pub(super) enforcement: Enforcement,
}

impl Table {
    #[must_use]
    pub fn built_in() -> &'static Self {
        static TABLE: LazyLock<Table> = LazyLock::new(|| Table::parse(include_str!("table.txt")));
        &TABLE
    }

    /// Parses the version table. A line `[VERSION]` sets the release of the lines `[ungated|strict] TYPE: FIELD...`
    /// after it.
    pub(super) fn parse(text: &'static str) -> Self {
        let mut table = Self::default();
        let mut since = Version::PRE_RELEASE;
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let Some((head, words)) = line.split_once(": ") else {
                since = Version::parse(line.trim_matches(['[', ']'])).expect("a [version] line");
                continue;
            };
            let (enforcement, ty) = match head.split_once(' ') {
                Some(("ungated", ty)) => (Enforcement::Ungated, ty),
                Some(("strict", ty)) if ty != "kinds" => (Enforcement::Strict, ty),
                _ => (Enforcement::Users, head),
            };
            let words = words.split_whitespace();
            if ty == "kinds" {
                table.kinds.extend(words.map(|kind| (kind, (since, enforcement))));
            } else {
                let entries = words.map(|word| Entry::parse(word, since, enforcement));
                table.fields.entry(ty).or_default().extend(entries);
            }
        }
        table
    }
}

impl Entry {
    fn parse(word: &'static str, since: Version, enforcement: Enforcement) -> Self {
        let (field, values) =
            word.split_once('=').map_or((word, None), |(field, values)| (field, Some(values)));
        let (names, key) = field.split_once('[').unwrap_or((field, ""));
        let path = names.split('.').chain(key.strip_suffix(']')).collect();
        Self { field, path, values, since, enforcement }
    }

    pub(super) fn is_used_by(&self, object: &Value) -> bool {
        let value = object::at(object, &self.path);
        // An empty string leaves a field unset, but is a value in a map.
        if value.is_null() || (value == "" && !self.field.ends_with(']')) {
            return false;
        }
        let Some(values) = self.values else { return true };
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        values.split('|').any(|pattern| {
            pattern.strip_suffix('*').map_or(text == pattern, |prefix| text.starts_with(prefix))
        })
    }
}
