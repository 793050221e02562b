//! SelfSubjectRulesReview: lists the caller's permissions in a namespace (`kubectl auth can-i --list`).

use crate::GroupResource;
use crate::resource::{ResourceDefinition, ReviewKind};

/// The API resource `selfsubjectrulesreviews.authorization.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("authorization.k8s.io", "selfsubjectrulesreviews");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::review(RESOURCE, "SelfSubjectRulesReview", ReviewKind::Rules)
}
