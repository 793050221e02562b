//! CRD name conflict resolution and the NamesAccepted and Established conditions (the counterpart of Kubernetes' naming and establishing
//! controllers).
//!
//! A CRD keeps the names that it has been granted. It is established once all its requested names have been accepted, and stays served
//! under its accepted names even if it later requests one that is taken.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::GroupResource;

/// The finalizer that blocks the deletion of a CRD until its custom resources are gone.
pub const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

const NAMES_ACCEPTED: &str = "NamesAccepted";
const ESTABLISHED: &str = "Established";
const TERMINATING: &str = "Terminating";

/// A CRD without its schemas, which make up most of its size.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct CrdSummary {
    spec: Spec,
    /// The stored status.
    pub status: CrdStatus,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Spec {
    group: String,
    names: Names,
}

/// The part of a CRD's status that the cluster manages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CrdStatus {
    /// The names granted to the CRD.
    pub accepted_names: Names,
    /// All conditions, including those set by other clients.
    pub conditions: Vec<Value>,
}

/// The names of a custom resource.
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
    fn has_resource_name(&self, name: &str) -> bool {
        self.plural == name || self.singular == name || self.short_names.iter().any(|it| it == name)
    }

    fn has_kind_name(&self, name: &str) -> bool {
        self.kind == name || self.list_kind == name
    }
}

impl CrdSummary {
    /// Reads a validated CRD.
    #[must_use]
    pub fn read(definition: &Value) -> Self {
        Self::deserialize(definition).unwrap_or_default()
    }

    /// The group and resource under which the custom resources are stored.
    #[must_use]
    pub fn resource(&self) -> GroupResource {
        GroupResource::named(&self.spec.group, &self.spec.names.plural)
    }

    /// Whether the custom resource is served.
    #[must_use]
    pub fn is_established(&self) -> bool {
        self.status.conditions.iter().any(|it| it["type"] == ESTABLISHED && it["status"] == "True")
    }

    /// Whether the two CRDs' names could conflict.
    #[must_use]
    pub fn competes_with(&self, other: &Self) -> bool {
        self.spec.group == other.spec.group && self.spec.names.plural != other.spec.names.plural
    }

    /// Computes this CRD's status at `time`, given all CRDs. `all` may include this one.
    #[must_use]
    pub fn compute_status<'a>(&self, all: impl Iterator<Item = &'a Self>, time: &str) -> CrdStatus {
        let others = all.filter(|other| self.competes_with(other));
        let others: Vec<&Names> = others.map(|other| &other.status.accepted_names).collect();
        let (accepted_names, conflict) = self.accept_names(&others);
        let mut standing = CrdStatus { accepted_names, conditions: self.status.conditions.clone() };
        let names = match &conflict {
            None => (true, "NoConflicts", "no conflicts found"),
            Some((reason, message)) => (false, *reason, message.as_str()),
        };
        standing.set_condition(NAMES_ACCEPTED, names, time);
        let served = match conflict.is_none() || self.is_established() {
            true => (true, "InitialNamesAccepted", "the initial names have been accepted"),
            false => (false, "NotAccepted", "not all names are accepted"),
        };
        standing.set_condition(ESTABLISHED, served, time);
        standing
    }

    /// Returns the accepted names, and the reason and message of the last conflict.
    fn accept_names(&self, others: &[&Names]) -> (Names, Option<(&'static str, String)>) {
        let (wanted, own) = (&self.spec.names, &self.status.accepted_names);
        let (mut names, mut conflict) = (own.clone(), None);
        let mut is_free = |reason, name: &str, calls: fn(&Names, &str) -> bool| {
            let taken = !calls(own, name) && others.iter().any(|other| calls(other, name));
            if taken {
                conflict = Some((reason, format!("{name:?} is already in use")));
            }
            !taken
        };
        if is_free("PluralConflict", &wanted.plural, Names::has_resource_name) {
            names.plural.clone_from(&wanted.plural);
        }
        if is_free("SingularConflict", &wanted.singular, Names::has_resource_name) {
            names.singular.clone_from(&wanted.singular);
        }
        let mut short = wanted.short_names.iter();
        if short.all(|name| is_free("ShortNamesConflict", name, Names::has_resource_name)) {
            names.short_names.clone_from(&wanted.short_names);
        }
        if is_free("KindConflict", &wanted.kind, Names::has_kind_name) {
            names.kind.clone_from(&wanted.kind);
        }
        if is_free("ListKindConflict", &wanted.list_kind, Names::has_kind_name) {
            names.list_kind.clone_from(&wanted.list_kind);
        }
        names.categories.clone_from(&wanted.categories);
        (names, conflict)
    }
}

impl CrdStatus {
    /// Sets the Terminating condition, with a message about what the deletion is waiting for.
    pub fn set_terminating(&mut self, message: &str, time: &str) {
        self.set_condition(TERMINATING, (true, "InstanceDeletionInProgress", message), time);
    }

    fn set_condition(
        &mut self,
        what: &str,
        (holds, reason, message): (bool, &str, &str),
        time: &str,
    ) {
        let status = if holds { "True" } else { "False" };
        let mut condition = json!({
            "type": what, "status": status, "reason": reason, "message": message, "lastTransitionTime": time,
        });
        let Some(present) = self.conditions.iter_mut().find(|it| it["type"] == what) else {
            return self.conditions.push(condition);
        };
        if present["status"] == status && present["lastTransitionTime"].is_string() {
            condition["lastTransitionTime"] = present["lastTransitionTime"].take();
        }
        *present = condition;
    }
}
