//! ServiceAccount: a pod's API identity, with the token subresource.

use std::sync::Arc;

use serde_json::Value;

use crate::GroupResource;
use crate::defaults::list_items_mut;
use crate::kind::Kind;
use crate::object::{annotation, ensure_map};
use crate::resource::{Action, ResourceDefinition, Rules, Subresource, Verb};
use crate::schema::{MergeMarker, by};
use crate::validation::{Path, Report};

/// The API resource `serviceaccounts`.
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
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "ServiceAccount", ServiceAccount).short(&["sa"])
    }
}

struct ServiceAccount;

impl Rules for ServiceAccount {
    /// Reduces each Secret reference to its name, the only field that has a meaning.
    fn set_defaults(&self, object: &mut Value) {
        list_items_mut(ensure_map(object), "secrets")
            .for_each(|secret| secret.retain(|field, _| field == "name"));
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let key = "kubernetes.io/enforce-mountable-secrets";
        if annotation(object, key).is_some() && old.is_none_or(|old| annotation(old, key).is_none())
        {
            let detail = "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";
            report.warn(&Path::Root.child("metadata.annotations").key(key), detail);
        }
    }
}
