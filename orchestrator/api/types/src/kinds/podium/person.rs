//! Person, our own kind: `podium.dev/v1`, cluster-scoped. Somebody who may speak to the API.
//!
//! Their certificate names the Person's uid, and counts as long as the Person is there: a certificate cannot be taken back, an object
//! can be deleted. What they may do is said by RoleBindings and ClusterRoleBindings that name the user of the same name. (Kubernetes has
//! no objects for users, but `users` in its roles; so the kind is called otherwise.)

use serde_json::Value;

use crate::GroupResource;
use crate::names;
use crate::object;
use crate::resource::{Action, ResourceDefinition, Rules, Scope, Subresource, Verb};
use crate::validation::{Path, Report};

/// `people.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "people");

/// Whoever has the administrator's key is called so.
const ADMINISTRATOR: &str = "admin";
/// Names before which this stands are of programs.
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
        ..ResourceDefinition::new(RESOURCE, "Person", Person)
    }
}

struct Person;

impl Rules for Person {
    /// People are called `anna@example.com`, too.
    fn name_reasons(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let name = object::name(object);
        if name == ADMINISTRATOR || name.starts_with(SYSTEM_PREFIX) {
            let detail = "this name is the cluster's own; people have others";
            report.invalid(&Path::Root.child("metadata").child("name"), name, detail);
        }
    }
}
