//! Audit policy evaluation (`audit.k8s.io/v1` Policy). The first matching rule wins. No I/O.

use serde::{Deserialize, Serialize};

use crate::authentication::User;
use crate::request_info::{Object, RequestInfo};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    RequestReceived,
    /// The response headers were sent. Emitted only for long-running requests.
    ResponseStarted,
    ResponseComplete,
    /// Kubernetes' stage for a panic in a request handler. Never emitted by this server.
    Panic,
}

/// The audit level and omissions for one request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AuditDecision {
    pub(super) level: Level,
    pub(super) omitted: Vec<Stage>,
    pub(super) omits_managed_fields: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Policy {
    rules: Vec<Rule>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Rule {
    level: Option<Level>,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<Resources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    paths: Vec<String>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Resources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

impl Policy {
    /// Returns `None` if the request is not audited. `user` is `None` if authentication failed.
    pub(super) fn evaluate(
        &self,
        user: Option<&User>,
        request_info: &RequestInfo,
    ) -> Option<AuditDecision> {
        let rule = self.rules.iter().find(|rule| rule.matches_request(user, request_info))?;
        Some(AuditDecision {
            level: rule.level.filter(|level| *level != Level::None)?,
            omitted: self.omit_stages.iter().chain(&rule.omit_stages).copied().collect(),
            omits_managed_fields: rule.omit_managed_fields.unwrap_or(self.omit_managed_fields),
        })
    }
}

impl Rule {
    /// Whether the rule's target, verbs, users and groups all match. An empty list matches everything.
    fn matches_request(&self, user: Option<&User>, request_info: &RequestInfo) -> bool {
        let is_resource_rule = !self.resources.is_empty() || !self.namespaces.is_empty();
        let matches_target = match &request_info.object {
            Some(object) => {
                self.paths.is_empty()
                    && is_empty_or_any(&self.namespaces, |namespace| *namespace == object.namespace)
                    && is_empty_or_any(&self.resources, |resources| {
                        resources.matches_object(object)
                    })
            }
            None => {
                !is_resource_rule
                    && is_empty_or_any(&self.paths, |path| matches_path(path, &request_info.path))
            }
        };
        matches_target
            && is_empty_or_any(&self.verbs, |verb| *verb == request_info.verb)
            && is_empty_or_any(&self.users, |name| user.is_some_and(|user| user.name == *name))
            && is_empty_or_any(&self.user_groups, |group| {
                user.is_some_and(|user| user.is_in_group(group))
            })
    }
}

impl Resources {
    /// Whether the group, resource and name of a request all match. An empty list matches everything.
    fn matches_object(&self, object: &Object) -> bool {
        let matches_pattern = |pattern: &String| match pattern.split_once('/') {
            None if pattern == "*" => true,
            None => *pattern == object.resource && object.subresource.is_empty(),
            // As in Kubernetes, this pattern also matches the resource itself.
            Some((resource, "*")) => resource == object.resource,
            Some((resource, subresource)) => {
                let is_same_resource = resource == "*" || resource == object.resource;
                is_same_resource && !subresource.is_empty() && subresource == object.subresource
            }
        };
        (self.group == "*" || self.group == object.api_group)
            && is_empty_or_any(&self.resources, matches_pattern)
            && is_empty_or_any(&self.resource_names, |name| *name == object.name)
    }
}

/// Returns true if the list is empty or any item satisfies `matches`.
fn is_empty_or_any<Item>(list: &[Item], matches: impl Fn(&Item) -> bool) -> bool {
    list.is_empty() || list.iter().any(matches)
}

fn matches_path(pattern: &str, path: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == path, |prefix| path.starts_with(prefix))
}

#[cfg(test)]
mod tests;
