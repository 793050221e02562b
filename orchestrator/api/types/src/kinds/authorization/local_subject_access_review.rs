//! LocalSubjectAccessReview: a namespaced authorization check, for callers who may not run cluster-wide checks.

use crate::GroupResource;
use crate::resource::{ResourceDefinition, ReviewKind, Scope};

/// The API resource `localsubjectaccessreviews.authorization.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("authorization.k8s.io", "localsubjectaccessreviews");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Namespaced,
        ..ResourceDefinition::review(RESOURCE, "LocalSubjectAccessReview", ReviewKind::AccessOf)
    }
}
