//! SubjectAccessReview: checks whether a user may perform an action. Used by servers that delegate authorization.

use crate::GroupResource;
use crate::resource::{ResourceDefinition, ReviewKind};

/// The API resource `subjectaccessreviews.authorization.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("authorization.k8s.io", "subjectaccessreviews");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::review(RESOURCE, "SubjectAccessReview", ReviewKind::AccessOf)
}
