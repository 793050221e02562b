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

pub use rules::ClusterAuthorizer;
pub(crate) use rules::may_everything;

/// What is asked.
#[derive(Debug, Clone, Copy)]
pub struct Attributes<'a> {
    /// Who.
    pub user: &'a User,
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection`.
    pub verb: &'a str,
    /// On what.
    pub subject: Subject<'a>,
    /// Of a collection: only objects whose fields are so (`spec.nodeName=n1`). Empty: all.
    pub fields: &'a str,
}

/// What a request is about.
#[derive(Debug, Clone, Copy)]
pub enum Subject<'a> {
    /// Objects.
    Object {
        /// Of this resource.
        resource: &'a Resource,
        /// `status`; empty for the objects themselves.
        subresource: &'a str,
        /// Empty for the cluster scope, and for all namespaces.
        namespace: &'a str,
        /// Empty for collections.
        name: &'a str,
    },
    /// A path that is not of a resource: `/version`.
    Path(&'a str),
}

/// The answer of an authorizer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// It may be done.
    Allow,
    /// It may not; a sentence for the message, or empty.
    Deny(String),
}

/// What somebody may do, as far as it can be told without a question; as `SelfSubjectRulesReview` says it.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Rules {
    /// On objects.
    pub resource_rules: Vec<ResourceRule>,
    /// On other paths.
    pub non_resource_rules: Vec<PathRule>,
    /// Whether there is more that they may do.
    pub incomplete: bool,
    /// Why it is incomplete.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub evaluation_error: String,
}

/// Verbs that somebody may use on resources. `*` is all.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ResourceRule {
    /// `create`
    pub verbs: Vec<String>,
    /// Of the resources.
    pub api_groups: Vec<String>,
    /// By their plural names.
    pub resources: Vec<String>,
    /// Only on these objects; none: on all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resource_names: Vec<String>,
}

/// Verbs that somebody may use on paths. `*` is all.
#[derive(Debug, Clone, Serialize)]
pub struct PathRule {
    /// `get`
    pub verbs: Vec<String>,
    /// `/api/*`
    #[serde(rename = "nonResourceURLs")]
    pub paths: Vec<String>,
}

/// Decides who may do what.
pub trait Authorizer: Send + Sync {
    /// Decides one request. `state` is what this server knows now.
    fn authorize<'a>(&'a self, request: Attributes<'a>, state: View) -> BoxFuture<'a, Decision>;

    /// Lists what somebody may do in a namespace. Who cannot tell says so.
    fn rules(&self, user: &User, namespace: &str, state: &View) -> Rules {
        let _ = (user, namespace, state);
        let evaluation_error = "the rules cannot be listed".to_owned();
        Rules { incomplete: true, evaluation_error, ..Rules::default() }
    }
}
