//! SelfSubjectReview: returns the caller's identity (`kubectl auth whoami`).

use crate::GroupResource;
use crate::resource::{ResourceDefinition, ReviewKind};

/// The API resource `selfsubjectreviews.authentication.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("authentication.k8s.io", "selfsubjectreviews");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::review(RESOURCE, "SelfSubjectReview", ReviewKind::Identity)
}
