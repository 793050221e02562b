//! How a definition stands among those of its group: which of the names that it asks for it has, and whether it is served.
//!
//! Who has a name keeps it. A definition is served from when it has had all that it asks for, by the names that it has, and goes on
//! being served if it asks for one later that is taken.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::GroupResource;

/// Keeps a deleted definition until its objects are gone.
pub const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

const NAMES_ACCEPTED: &str = "NamesAccepted";
const ESTABLISHED: &str = "Established";
const TERMINATING: &str = "Terminating";

/// A definition without its schemas, which are nearly all of it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct CrdSummary {
    spec: Spec,
    /// How it says that it stands.
    pub status: CrdStatus,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Spec {
    group: String,
    names: Names,
}

/// The part of a definition's status that the cluster decides.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CrdStatus {
    /// The names that it has.
    pub accepted_names: Names,
    /// Also those that others have written.
    pub conditions: Vec<Value>,
}

/// What objects of a custom kind are called.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Names {
    plural: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    singular: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    short_names: Vec<String>,
    kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    list_kind: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    categories: Vec<String>,
}

impl Names {
    fn calls_resource(&self, name: &str) -> bool {
        self.plural == name || self.singular == name || self.short_names.iter().any(|it| it == name)
    }

    fn calls_kind(&self, name: &str) -> bool {
        self.kind == name || self.list_kind == name
    }
}

impl CrdSummary {
    /// Of a definition that was validated.
    #[must_use]
    pub fn read(definition: &Value) -> Self {
        Self::deserialize(definition).unwrap_or_default()
    }

    /// Under which names its objects are stored.
    #[must_use]
    pub fn resource(&self) -> GroupResource {
        GroupResource::named(&self.spec.group, &self.spec.names.plural)
    }

    /// Whether its objects are served.
    #[must_use]
    pub fn is_established(&self) -> bool {
        self.status.conditions.iter().any(|it| it["type"] == ESTABLISHED && it["status"] == "True")
    }

    /// Whether both could ask for the same name.
    #[must_use]
    pub fn competes_with(&self, other: &Self) -> bool {
        self.spec.group == other.spec.group && self.spec.names.plural != other.spec.names.plural
    }

    /// How it stands among all definitions at this time; it may be one of them.
    #[must_use]
    pub fn among<'a>(&self, all: impl Iterator<Item = &'a Self>, time: &str) -> CrdStatus {
        let others = all.filter(|other| self.competes_with(other));
        let others: Vec<&Names> = others.map(|other| &other.status.accepted_names).collect();
        let (accepted_names, conflict) = self.names_beside(&others);
        let mut standing = CrdStatus { accepted_names, conditions: self.status.conditions.clone() };
        let names = match &conflict {
            None => (true, "NoConflicts", "no conflicts found"),
            Some((reason, message)) => (false, *reason, message.as_str()),
        };
        standing.say(NAMES_ACCEPTED, names, time);
        let served = match conflict.is_none() || self.is_established() {
            true => (true, "InitialNamesAccepted", "the initial names have been accepted"),
            false => (false, "NotAccepted", "not all names are accepted"),
        };
        standing.say(ESTABLISHED, served, time);
        standing
    }

    /// The names that it gets, and the reason and the words for the last one that it does not.
    fn names_beside(&self, others: &[&Names]) -> (Names, Option<(&'static str, String)>) {
        let (wanted, own) = (&self.spec.names, &self.status.accepted_names);
        let (mut names, mut conflict) = (own.clone(), None);
        let mut is_free = |reason, name: &str, calls: fn(&Names, &str) -> bool| {
            let taken = !calls(own, name) && others.iter().any(|other| calls(other, name));
            if taken {
                conflict = Some((reason, format!("{name:?} is already in use")));
            }
            !taken
        };
        if is_free("PluralConflict", &wanted.plural, Names::calls_resource) {
            names.plural.clone_from(&wanted.plural);
        }
        if is_free("SingularConflict", &wanted.singular, Names::calls_resource) {
            names.singular.clone_from(&wanted.singular);
        }
        let mut short = wanted.short_names.iter();
        if short.all(|name| is_free("ShortNamesConflict", name, Names::calls_resource)) {
            names.short_names.clone_from(&wanted.short_names);
        }
        if is_free("KindConflict", &wanted.kind, Names::calls_kind) {
            names.kind.clone_from(&wanted.kind);
        }
        if is_free("ListKindConflict", &wanted.list_kind, Names::calls_kind) {
            names.list_kind.clone_from(&wanted.list_kind);
        }
        names.categories.clone_from(&wanted.categories);
        (names, conflict)
    }
}

impl CrdStatus {
    /// Says that it is deleted, and what it waits for.
    pub fn end(&mut self, message: &str, time: &str) {
        self.say(TERMINATING, (true, "InstanceDeletionInProgress", message), time);
    }

    fn say(&mut self, what: &str, (holds, reason, message): (bool, &str, &str), time: &str) {
        let status = if holds { "True" } else { "False" };
        let mut said = json!({
            "type": what, "status": status, "reason": reason, "message": message, "lastTransitionTime": time,
        });
        let Some(present) = self.conditions.iter_mut().find(|it| it["type"] == what) else {
            return self.conditions.push(said);
        };
        if present["status"] == status && present["lastTransitionTime"].is_string() {
            said["lastTransitionTime"] = present["lastTransitionTime"].take();
        }
        *present = said;
    }
}
