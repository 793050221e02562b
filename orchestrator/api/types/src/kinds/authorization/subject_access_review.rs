//! SubjectAccessReview: may somebody do this? What servers ask that leave the decision to the API.

use crate::GroupResource;
use crate::resource::{ResourceDefinition, ReviewKind};

/// `subjectaccessreviews.authorization.k8s.io`
pub const RESOURCE: GroupResource =
    GroupResource::new("authorization.k8s.io", "subjectaccessreviews");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::question(RESOURCE, "SubjectAccessReview", ReviewKind::AccessOf)
}
