//! The cluster's authorizer chain. Administrators and internal components are always allowed; other requests go through
//! the Node authorizer ([`super::node`]) and RBAC ([`super::rbac`]).

use futures::future::{BoxFuture, FutureExt as _, ready};
use podium_store::View;
use podium_types::kinds::rbac::rule::listed;

use super::node::{self, Denial, NodeRequest};
use super::rbac::RbacAuthorizer;
use super::{Attributes, Authorizer, Decision, PathRule, ResourceRule, Rules, Subject};
use crate::authentication::{INTERNAL, MASTERS, User};

#[derive(Debug, Default)]
pub struct ClusterAuthorizer {
    roles: RbacAuthorizer,
}

impl Authorizer for ClusterAuthorizer {
    fn authorize<'a>(&'a self, request: Attributes<'a>, state: View) -> BoxFuture<'a, Decision> {
        ready(self.decide(request, &state)).boxed()
    }

    /// Lists the rules that RBAC grants the user in a namespace, plus wildcard rules for a superuser.
    fn rules(&self, user: &User, namespace: &str, state: &View) -> Rules {
        let wildcard = || vec!["*".to_owned()];
        let (granted, missing) = self.roles.rules_of(user, namespace, state);
        let mut rules = Rules { evaluation_error: missing.join(", "), ..Rules::default() };
        for rule in granted {
            let to_list = |field| listed(field).to_vec();
            if listed(&rule.resources).is_empty() {
                let paths = to_list(&rule.non_resource_urls);
                let verbs = rule.verbs;
                rules.non_resource_rules.push(PathRule { verbs, paths });
            } else {
                rules.resource_rules.push(ResourceRule {
                    api_groups: to_list(&rule.api_groups),
                    resources: to_list(&rule.resources),
                    resource_names: to_list(&rule.resource_names),
                    verbs: rule.verbs,
                });
            }
        }
        // A superuser needs no binding.
        let allows_everything = |rule: &ResourceRule| {
            [&rule.verbs, &rule.api_groups, &rule.resources] == [&wildcard(); 3]
                && rule.resource_names.is_empty()
        };
        if is_superuser(user) && !rules.resource_rules.iter().any(allows_everything) {
            rules.resource_rules.insert(
                0,
                ResourceRule {
                    verbs: wildcard(),
                    api_groups: wildcard(),
                    resources: wildcard(),
                    resource_names: Vec::new(),
                },
            );
            rules.non_resource_rules.insert(0, PathRule { verbs: wildcard(), paths: wildcard() });
        }
        rules.incomplete = !missing.is_empty();
        if user.as_node().is_some() {
            rules.incomplete = true;
            rules.evaluation_error =
                "a node's permissions cannot be listed because they depend on its pods".to_owned();
        }
        rules
    }
}

impl ClusterAuthorizer {
    /// Allows superusers, and otherwise asks the Node authorizer and then RBAC. If both deny, the former's reason is
    /// reported.
    fn decide(&self, request: Attributes<'_>, state: &View) -> Decision {
        if is_superuser(request.user) {
            return Decision::Allow;
        }
        let node_denial = match decide_for_node(request, state) {
            Some(NodeDecision::Allowed) => return Decision::Allow,
            Some(NodeDecision::WrongMachine(denial)) => return Decision::Deny(denial.to_string()),
            Some(NodeDecision::Refused(Denial::NoRule)) | None => None,
            Some(NodeDecision::Refused(denial)) => Some(denial),
        };
        match (self.roles.decide(request, state), node_denial) {
            (Decision::Deny(_), Some(denial)) => Decision::Deny(denial.to_string()),
            (decision, _) => decision,
        }
    }
}

/// The Node authorizer's result.
enum NodeDecision {
    Allowed,
    /// The Node authorizer does not allow the request, but RBAC still may.
    Refused(Denial),
    /// The client is not the machine that owns the node name.
    WrongMachine(Denial),
}

/// Returns `None` unless this is a resource request from a node.
fn decide_for_node(request: Attributes<'_>, state: &View) -> Option<NodeDecision> {
    let node = request.user.as_node()?;
    let Subject::Object { resource, subresource, namespace, name } = request.subject else {
        return None;
    };
    if let Err(denial) = node::check_owns_name(node, request.user.uid.as_deref(), state) {
        return Some(NodeDecision::WrongMachine(denial));
    }
    let node_request =
        NodeRequest { resource, subresource, namespace, name, fields: request.fields };
    Some(match node::authorize(node, request.verb, node_request, state) {
        Ok(()) => NodeDecision::Allowed,
        Err(denial) => NodeDecision::Refused(denial),
    })
}

/// Returns true for superusers, whose permissions do not depend on any object.
#[must_use]
pub fn is_superuser(user: &User) -> bool {
    user.is_in_group(MASTERS) || user.is_in_group(INTERNAL)
}

#[cfg(test)]
mod tests {
    use podium_store::{EphemeralStore, StoreHandle};
    use podium_types::kind::resources;
    use podium_types::kinds;

    use super::*;

    fn allowed(user: &User, verb: &str, subject: Subject<'_>) -> bool {
        let state = EphemeralStore::default().local();
        let request = Attributes { user, verb, subject, fields: "" };
        ClusterAuthorizer::default().decide(request, &state) == Decision::Allow
    }

    fn pods(user: &User, verb: &str) -> bool {
        let resource = kinds::stored(&resources::PODS).expect("served");
        allowed(user, verb, Subject::Object { resource, subresource: "", namespace: "", name: "" })
    }

    #[test]
    fn anonymous_clients_may_only_check_server_health() {
        let get = |user: &User, path: &str| allowed(user, "get", Subject::Path(path));
        assert!(get(&User::anonymous(), "/livez"));
        assert!(get(&User::anonymous(), "/version"));
        assert!(!get(&User::anonymous(), "/api"));
        assert!(!get(&User::anonymous(), "/versions"));
        assert!(get(&User::authenticated("bob", []), "/apis/apps/v1"));
        assert!(!pods(&User::authenticated("bob", []), "list"));
        assert!(pods(&User::admin(), "deletecollection"));
        assert!(pods(&User::system("node:n1"), "deletecollection"), "a part of a voter");
    }
}
