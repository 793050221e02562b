//! SelfSubjectReview: who am I? (`kubectl auth whoami`)

use crate::GroupResource;
use crate::resource::{Definition, Question};

/// `selfsubjectreviews.authentication.k8s.io`
pub const RESOURCE: GroupResource =
    GroupResource::new("authentication.k8s.io", "selfsubjectreviews");

pub(in crate::kinds) fn definition() -> Definition {
    Definition::question(RESOURCE, "SelfSubjectReview", Question::Identity)
}
