//! ServiceAccount: a pod's API identity, with the token subresource.

use std::sync::Arc;

use crate::GroupResource;
use crate::kind::Kind;
use crate::resource::{Action, DefaultRules, ResourceDefinition, Subresource, Verb};
use crate::schema::{MergeMarker, by};

/// `serviceaccounts`
pub const RESOURCE: GroupResource = GroupResource::new("", "serviceaccounts");

/// The account used by pods that specify none. It exists in every namespace.
pub const DEFAULT: &str = "default";

const MERGE: &[MergeMarker] = &[("ServiceAccount", "secrets", by("name"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let request = Kind::built_in("authentication.k8s.io", "v1", "TokenRequest");
    let token = Subresource {
        name: "token",
        kind: Some(Arc::new(request)),
        verbs: &[Verb::Create],
        action: Action::IssueToken,
    };
    ResourceDefinition {
        subresources: vec![token],
        returns_deleted: true,
        merge_marks: MERGE,
        ..ResourceDefinition::new(RESOURCE, "ServiceAccount", DefaultRules).short(&["sa"])
    }
}
