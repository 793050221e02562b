//! TokenReview: whose token is this? Asked by servers that somebody has shown one.

use crate::GroupResource;
use crate::resource::{Definition, Question};

/// `tokenreviews.authentication.k8s.io`
pub const RESOURCE: GroupResource = GroupResource::new("authentication.k8s.io", "tokenreviews");

pub(in crate::kinds) fn definition() -> Definition {
    Definition::question(RESOURCE, "TokenReview", Question::Token)
}
