//! Selects the objects of a partial restore.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use podium_types::kind::resources;
use podium_types::{ObjectKey, kinds, object, trash};
use serde_json::Value;

use super::Objects;

/// `KIND/NAME`, as in kubectl.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector {
    kind: String,
    name: String,
}

impl FromStr for Selector {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts =
            text.split_once('/').filter(|(kind, name)| !kind.is_empty() && !name.is_empty());
        let (kind, name) = parts.ok_or("expected KIND/NAME, such as namespace/shop")?;
        Ok(Self { kind: kind.to_ascii_lowercase(), name: name.to_owned() })
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.kind, self.name)
    }
}

impl Selector {
    /// Whether a key has this kind and name. A custom kind is known only by its plural, because its CRD may be gone.
    #[must_use]
    pub fn matches(&self, key: &ObjectKey) -> bool {
        let (kind, group) = self.kind.split_once('.').unwrap_or((&self.kind, &key.resource.group));
        if key.name != self.name || key.resource.group != group {
            return false;
        }
        if let Some(built_in) = kinds::stored(&key.resource) {
            return built_in.definition.names.matches(kind);
        }
        let plural = &*key.resource.resource;
        matches!(plural.strip_prefix(kind), Some("" | "s" | "es"))
            || kind.strip_suffix('y').is_some_and(|stem| plural.strip_prefix(stem) == Some("ies"))
    }
}

/// Returns the named objects with everything that their deletion would take along, and the volumes and CRDs that those need.
#[must_use]
pub fn select(saved: &Objects, named: &[ObjectKey]) -> Objects {
    let mut selected = Objects::new();
    let mut uids = BTreeSet::new();
    loop {
        let count = selected.len();
        for (key, object) in saved {
            let is_taken_along = named.contains(key)
                || selected.contains_key(&ObjectKey::of_namespace(&key.namespace))
                || selected.contains_key(&definition_key(key))
                || object::owner_references(object).any(|owner| uids.contains(owner.uid));
            if is_taken_along
                && !selected.contains_key(key)
                && trash::is_restorable(&key.resource, object)
            {
                uids.insert(object::uid(object));
                selected.insert(key.clone(), object.clone());
            }
        }
        if selected.len() == count {
            break;
        }
    }
    let needed: BTreeSet<ObjectKey> = selected
        .iter()
        .map(|(key, object)| volume_key(key, object).unwrap_or_else(|| definition_key(key)))
        .collect();
    selected.extend(
        needed.into_iter().filter_map(|key| saved.get(&key).cloned().map(|object| (key, object))),
    );
    selected
}

fn definition_key(key: &ObjectKey) -> ObjectKey {
    ObjectKey::new(resources::CUSTOM_RESOURCE_DEFINITIONS, "", key.resource.to_string())
}

/// Returns the key of the PersistentVolume that a claim names.
pub(super) fn volume_key(key: &ObjectKey, claim: &Value) -> Option<ObjectKey> {
    let name = object::str_at(claim, &["spec", "volumeName"])
        .filter(|_| key.resource == resources::PERSISTENT_VOLUME_CLAIMS)?;
    Some(ObjectKey::new(resources::PERSISTENT_VOLUMES, "", name))
}
