//! TokenReview: authenticates a bearer token on behalf of another server.

use crate::GroupResource;
use crate::resource::{ResourceDefinition, ReviewKind};

/// The API resource `tokenreviews.authentication.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("authentication.k8s.io", "tokenreviews");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::review(RESOURCE, "TokenReview", ReviewKind::Token)
}
