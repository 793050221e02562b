//! Person (`podium.dev/v1`, cluster-scoped): an API user who authenticates with a client certificate.
//!
//! The certificate contains the Person's UID and is accepted only while the Person exists, so deleting the object revokes it. Permissions
//! come from RoleBindings and ClusterRoleBindings for the user of the same name. The kind is not called User because Kubernetes, which has
//! no user objects, already uses `users` in RBAC rules.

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
    }
}
