//! Authorization: the [`Authorizer`] interface, RBAC and the Node authorizer.
//!
//! Every request is authorized, including those of controllers.

pub(crate) mod node;
pub mod rbac;
mod rules;

use futures::future::BoxFuture;
use podium_store::View;
use podium_types::Resource;
use serde::Serialize;

use crate::authentication::User;

pub use rules::{ClusterAuthorizer, is_superuser};

/// Authorization attributes of a request.
#[derive(Debug, Clone, Copy)]
pub struct Attributes<'a> {
    pub user: &'a User,
    /// The verb: `get`, `list`, `watch`, `create`, `update`, `patch`, `delete` or `deletecollection`.
    pub verb: &'a str,
    pub subject: Subject<'a>,
    /// Field selector of a collection request (`spec.nodeName=n1`). Empty selects everything.
    pub fields: &'a str,
}

/// The target of a request.
#[derive(Debug, Clone, Copy)]
pub enum Subject<'a> {
    /// A resource request.
    Object {
        resource: &'a Resource,
        /// The subresource, such as `status`. Empty for the main resource.
        subresource: &'a str,
        /// The namespace. Empty for cluster-scoped resources and for requests across all namespaces.
        namespace: &'a str,
        /// The object's name. Empty for collections.
        name: &'a str,
    },
    /// A non-resource URL, such as `/version`.
    Path(&'a str),
}

/// An authorization decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    Allow,
    /// Denied, with a reason that may be empty.
    Deny(String),
}

/// A user's enumerable permissions, in the format of `SelfSubjectRulesReview`.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Rules {
    pub resource_rules: Vec<ResourceRule>,
    pub non_resource_rules: Vec<PathRule>,
    /// Whether the user has permissions that are not listed.
    pub incomplete: bool,
    /// The reason why the list is incomplete.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub evaluation_error: String,
}

/// Allowed verbs on resources. `*` matches everything.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ResourceRule {
    pub verbs: Vec<String>,
    pub api_groups: Vec<String>,
    /// Plural resource names.
    pub resources: Vec<String>,
    /// Restricts the rule to these objects. Empty means all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resource_names: Vec<String>,
}

/// Allowed verbs on non-resource URLs. `*` matches everything.
#[derive(Debug, Clone, Serialize)]
pub struct PathRule {
    pub verbs: Vec<String>,
    /// URL patterns, such as `/api/*`.
    #[serde(rename = "nonResourceURLs")]
    pub paths: Vec<String>,
}

/// Authorizes requests.
pub trait Authorizer: Send + Sync {
    /// Authorizes one request against this server's current `state`.
    fn authorize<'a>(&'a self, request: Attributes<'a>, state: View) -> BoxFuture<'a, Decision>;

    /// Lists a user's permissions in a namespace. The default implementation reports an incomplete list.
    fn rules(&self, user: &User, namespace: &str, state: &View) -> Rules {
        let _ = (user, namespace, state);
        let evaluation_error = "this authorizer cannot list a user's permissions".to_owned();
        Rules { incomplete: true, evaluation_error, ..Rules::default() }
    }
}
