//! LocalSubjectAccessReview: may somebody do this in my namespace? For those who may not ask about all of the cluster.

use crate::GroupResource;
use crate::resource::{Definition, Question, Scope};

/// `localsubjectaccessreviews.authorization.k8s.io`
pub const RESOURCE: GroupResource =
    GroupResource::new("authorization.k8s.io", "localsubjectaccessreviews");

pub(in crate::kinds) fn definition() -> Definition {
    Definition {
        scope: Scope::Namespaced,
        ..Definition::question(RESOURCE, "LocalSubjectAccessReview", Question::AccessOf)
    }
}
