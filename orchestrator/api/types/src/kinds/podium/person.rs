//! Person (`podium.dev/v1`, cluster-scoped): an API user who authenticates with a client certificate.
//!
//! The certificate contains the Person's UID and is accepted only while the Person exists, so deleting the object
//! revokes it. Permissions come from RoleBindings and ClusterRoleBindings for the user of the same name, or for one of
//! `spec.groups`. The kind is not called User because Kubernetes, which has no user objects, already uses `users` in
//! RBAC rules.

use serde_json::Value;

use crate::GroupResource;
use crate::names;
use crate::object;
use crate::resource::{Action, ResourceDefinition, Rules, Scope, Subresource, SystemWrites, Verb};
use crate::validation::{Path, Report};

/// The API resource `people.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "people");

/// The username of the admin key's holder.
const ADMINISTRATOR: &str = "admin";
/// The prefix reserved for system components.
const SYSTEM_PREFIX: &str = "system:";
/// The prefixes of groups whose membership the cluster decides, such as `system:masters` and `podium:internal`.
const RESERVED_GROUP_PREFIXES: [&str; 2] = [SYSTEM_PREFIX, "podium:"];
/// Each request copies its user's groups and matches them against role bindings, so their number and length are
/// bounded.
const GROUPS_MAX: usize = 64;
const GROUP_BYTES_MAX: usize = 253;

/// Returns a Person's groups. Reserved ones are left out, in case a server without this validation has stored them.
pub fn groups(person: &Value) -> impl Iterator<Item = &str> {
    let listed = object::list_at(person, &["spec", "groups"]).iter().filter_map(Value::as_str);
    listed.filter(|group| check_group(group).is_ok())
}

/// Why a Person cannot be in a group.
#[derive(Debug, thiserror::Error)]
enum GroupError {
    #[error("groups that start with system: or podium: are reserved for the cluster")]
    Reserved,
    #[error("must have 1 to 253 bytes and no control characters")]
    Malformed,
    #[error("must not start or end with a space")]
    SurroundingSpace,
}

fn check_group(group: &str) -> Result<(), GroupError> {
    if RESERVED_GROUP_PREFIXES.iter().any(|prefix| group.starts_with(prefix)) {
        return Err(GroupError::Reserved);
    }
    if group.is_empty() || group.len() > GROUP_BYTES_MAX || group.contains(char::is_control) {
        return Err(GroupError::Malformed);
    }
    // An aggregated API server receives groups as header values, whose surrounding spaces are dropped.
    if group != group.trim() {
        return Err(GroupError::SurroundingSpace);
    }
    Ok(())
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let certificate = Subresource {
        name: "certificate",
        kind: None,
        verbs: &[Verb::Create],
        action: Action::PersonCertificate,
    };
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![certificate],
        system_writes: Some(SystemWrites::Admitted),
        ..ResourceDefinition::new(RESOURCE, "Person", Person)
    }
}

struct Person;

impl Rules for Person {
    /// Allows names such as `anna@example.com`.
    fn name_errors(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let name = object::name(object);
        if name == ADMINISTRATOR || name.starts_with(SYSTEM_PREFIX) {
            let detail = "this name is reserved for the cluster; choose another username";
            report.invalid(&Path::Root.child("metadata").child("name"), name, detail);
        }
        let spec = Path::Root.child("spec");
        let path = spec.child("groups");
        let groups = object::list_at(object, &["spec", "groups"]);
        if groups.len() > GROUPS_MAX {
            report.forbidden(&path, &format!("must have at most {GROUPS_MAX} items"));
        }
        for (index, group) in groups.iter().enumerate() {
            let group = group.as_str().unwrap_or_default();
            if let Err(error) = check_group(group) {
                report.invalid(&path.index(index), group, &error.to_string());
            }
        }
    }
}
