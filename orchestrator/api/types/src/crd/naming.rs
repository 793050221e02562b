//! CRD name conflict resolution and the NamesAccepted and Established conditions (the counterpart of Kubernetes' naming
//! and establishing controllers).
//!
//! A CRD keeps the names that it has been granted. It is established once all its requested names have been accepted,
//! and stays served under its accepted names even if it later requests one that is taken.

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
        self.plural == name
            || self.singular == name
            || self.short_names.iter().any(|short_name| short_name == name)
    }

    fn has_kind_name(&self, name: &str) -> bool {
        self.kind == name || self.list_kind == name
    }
}

impl CrdSummary {
    /// Reads a validated CRD. Decoding has checked the types of these fields, so the empty fallback is not reached.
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
        self.status
            .conditions
            .iter()
            .any(|condition| condition["type"] == ESTABLISHED && condition["status"] == "True")
    }

    /// Whether the two CRDs' names could conflict.
    #[must_use]
    pub fn competes_with(&self, other: &Self) -> bool {
        self.spec.group == other.spec.group && self.spec.names.plural != other.spec.names.plural
    }

    /// Computes this CRD's status at `time`, given all CRDs. `crds` may include this one.
    #[must_use]
    pub fn compute_status<'a>(
        &self,
        crds: impl Iterator<Item = &'a Self>,
        time: &str,
    ) -> CrdStatus {
        let others = crds.filter(|other| self.competes_with(other));
        let others: Vec<&Names> = others.map(|other| &other.status.accepted_names).collect();
        let (accepted_names, conflict) = self.accept_names(&others);
        let mut status = CrdStatus { accepted_names, conditions: self.status.conditions.clone() };
        match &conflict {
            None => status.set_condition(
                NAMES_ACCEPTED,
                true,
                "NoConflicts",
                "no conflicts found",
                time,
            ),
            Some((reason, message)) => {
                status.set_condition(NAMES_ACCEPTED, false, reason, message, time);
            }
        }
        if conflict.is_none() || self.is_established() {
            status.set_condition(
                ESTABLISHED,
                true,
                "InitialNamesAccepted",
                "the initial names have been accepted",
                time,
            );
        } else {
            status.set_condition(
                ESTABLISHED,
                false,
                "NotAccepted",
                "not all names are accepted",
                time,
            );
        }
        status
    }

    /// Returns the accepted names, and the reason and message of the last conflict.
    fn accept_names(&self, others: &[&Names]) -> (Names, Option<(&'static str, String)>) {
        let requested = &self.spec.names;
        let granted = &self.status.accepted_names;
        let mut names = granted.clone();
        let mut conflict = None;
        let mut check_free = |reason, name: &str, has_name: fn(&Names, &str) -> bool| {
            let is_taken =
                !has_name(granted, name) && others.iter().any(|other| has_name(other, name));
            if is_taken {
                conflict = Some((reason, format!("{name:?} is already in use")));
            }
            !is_taken
        };
        if check_free("PluralConflict", &requested.plural, Names::has_resource_name) {
            names.plural.clone_from(&requested.plural);
        }
        if check_free("SingularConflict", &requested.singular, Names::has_resource_name) {
            names.singular.clone_from(&requested.singular);
        }
        let mut short_names = requested.short_names.iter();
        if short_names.all(|name| check_free("ShortNamesConflict", name, Names::has_resource_name))
        {
            names.short_names.clone_from(&requested.short_names);
        }
        if check_free("KindConflict", &requested.kind, Names::has_kind_name) {
            names.kind.clone_from(&requested.kind);
        }
        if check_free("ListKindConflict", &requested.list_kind, Names::has_kind_name) {
            names.list_kind.clone_from(&requested.list_kind);
        }
        names.categories.clone_from(&requested.categories);
        (names, conflict)
    }
}

impl CrdStatus {
    /// Sets the Terminating condition, with a message about what the deletion is waiting for.
    pub fn set_terminating(&mut self, message: &str, time: &str) {
        self.set_condition(TERMINATING, true, "InstanceDeletionInProgress", message, time);
    }

    /// Adds or replaces a condition. Its `lastTransitionTime` stays if its status does not change.
    fn set_condition(
        &mut self,
        condition_type: &str,
        is_true: bool,
        reason: &str,
        message: &str,
        time: &str,
    ) {
        let status = if is_true { "True" } else { "False" };
        let mut condition = json!({
            "type": condition_type, "status": status, "reason": reason, "message": message, "lastTransitionTime": time,
        });
        let Some(existing) =
            self.conditions.iter_mut().find(|other| other["type"] == condition_type)
        else {
            return self.conditions.push(condition);
        };
        if existing["status"] == status && existing["lastTransitionTime"].is_string() {
            condition["lastTransitionTime"] = existing["lastTransitionTime"].take();
        }
        *existing = condition;
    }
}
