//! RoleBinding (RBAC): grants a role to subjects within one namespace.

use std::fmt::Write as _;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::defaults::{list_items_mut, text as text_or};
use crate::names;
use crate::object::{child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules};
use crate::table::{AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report, items, text};

/// The API resource `rolebindings.rbac.authorization.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("rbac.authorization.k8s.io", "rolebindings");

const GROUP: &str = "rbac.authorization.k8s.io";

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::new(RESOURCE, "RoleBinding", Binding { roles: &["ClusterRole", "Role"] })
}

/// Defaulting and validation for RoleBinding and ClusterRoleBinding.
pub(super) struct Binding {
    /// The kinds of roles that can be bound.
    pub(super) roles: &'static [&'static str],
}

impl Binding {
    fn in_namespace(&self) -> bool {
        self.roles.len() > 1
    }
}

impl Rules for Binding {
    fn set_defaults(&self, object: &mut Value) {
        let object = ensure_map(object);
        text_or(child_mut(object, "roleRef"), "apiGroup", GROUP);
        for subject in list_items_mut(object, "subjects") {
            if subject.get("kind").is_some_and(|kind| kind == "User" || kind == "Group") {
                text_or(subject, "apiGroup", GROUP);
            }
        }
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("roleRef");
        let role = &object["roleRef"];
        if text(role, "apiGroup") != GROUP {
            report.not_supported(&path.child("apiGroup"), &role["apiGroup"], &[GROUP]);
        }
        let kind = text(role, "kind");
        if !self.roles.contains(&kind) {
            report.not_supported(&path.child("kind"), &json!(kind), self.roles);
        }
        match text(role, "name") {
            "" => report.required(&path.child("name"), ""),
            name => report.reasons(&path.child("name"), name, names::path_segment(name)),
        }
        if old.is_some_and(|old| old["roleRef"] != *role) {
            report.invalid(&path, role.clone(), "cannot change roleRef");
        }
        let subjects = Path::Root.child("subjects");
        for (index, subject) in items(object, "subjects").iter().enumerate() {
            self.validate_subject(report, &subjects.index(index), subject);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Role", "Granted role."),
            AGE,
            string("Users", "Bound users.").wide(),
            string("Groups", "Bound groups.").wide(),
            string("ServiceAccounts", "Bound ServiceAccounts.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let role = &object["roleRef"];
        vec![
            name(object),
            json!(format!("{}/{}", text(role, "kind"), text(role, "name"))),
            age_cell(object, now),
            json!(format_subjects(object, "User")),
            json!(format_subjects(object, "Group")),
            json!(format_subjects(object, "ServiceAccount")),
        ]
    }
}

impl Binding {
    fn validate_subject(&self, report: &mut Report, path: &Path<'_>, subject: &Value) {
        let name = text(subject, "name");
        let group = text(subject, "apiGroup");
        if name.is_empty() {
            report.required(&path.child("name"), "");
        }
        match text(subject, "kind") {
            "ServiceAccount" => {
                if !name.is_empty() {
                    report.reasons(&path.child("name"), name, names::dns_subdomain(name));
                }
                if !group.is_empty() {
                    report.not_supported(&path.child("apiGroup"), &json!(group), &[""]);
                }
                if !self.in_namespace() && text(subject, "namespace").is_empty() {
                    report.required(&path.child("namespace"), "");
                }
            }
            "User" | "Group" if group == GROUP => {}
            "User" | "Group" => {
                report.not_supported(&path.child("apiGroup"), &json!(group), &[GROUP]);
            }
            other => {
                let supported = ["Group", "ServiceAccount", "User"];
                report.not_supported(&path.child("kind"), &json!(other), &supported);
            }
        }
    }
}

/// Formats the subjects of one kind for a table: `a, b` or `namespace/name`.
fn format_subjects(binding: &Value, kind: &str) -> String {
    let mut formatted = String::new();
    for subject in items(binding, "subjects").iter().filter(|subject| text(subject, "kind") == kind)
    {
        if !formatted.is_empty() {
            formatted.push_str(", ");
        }
        if kind == "ServiceAccount" {
            // Writing to a string does not fail.
            let _ = write!(formatted, "{}/", text(subject, "namespace"));
        }
        formatted.push_str(text(subject, "name"));
    }
    formatted
}
