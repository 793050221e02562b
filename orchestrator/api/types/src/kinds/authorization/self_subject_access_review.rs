//! SelfSubjectAccessReview: checks whether the caller may perform an action (`kubectl auth can-i`).

use crate::GroupResource;
use crate::resource::{ResourceDefinition, ReviewKind};

/// The API resource `selfsubjectaccessreviews.authorization.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("authorization.k8s.io", "selfsubjectaccessreviews");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::review(RESOURCE, "SelfSubjectAccessReview", ReviewKind::Access)
}
