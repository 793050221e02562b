//! The cluster's authorizer chain. Administrators and internal components are always allowed; other requests go through the Node authorizer
//! ([`super::node`]) and RBAC ([`super::rbac`]).

use futures::future::{BoxFuture, FutureExt as _, ready};
use podium_store::View;
use podium_types::kinds::rbac::rule::listed;

use super::node::{self, NodeRequest};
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

    fn rules(&self, user: &User, namespace: &str, state: &View) -> Rules {
        let all = || vec!["*".to_owned()];
        let (held, missing) = self.roles.rules_of(user, namespace, state);
        let mut rules = Rules { evaluation_error: missing.join(", "), ..Rules::default() };
        for rule in held {
            let of = |part| listed(part).to_vec();
            if listed(&rule.resources).is_empty() {
                let (paths, verbs) = (of(&rule.non_resource_urls), rule.verbs);
                rules.non_resource_rules.push(PathRule { verbs, paths });
            } else {
                rules.resource_rules.push(ResourceRule {
                    api_groups: of(&rule.api_groups),
                    resources: of(&rule.resources),
                    resource_names: of(&rule.resource_names),
                    verbs: rule.verbs,
                });
            }
        }
        // A superuser needs no binding.
        let is_all = |rule: &ResourceRule| {
            [&rule.verbs, &rule.api_groups, &rule.resources] == [&all(); 3]
                && rule.resource_names.is_empty()
        };
        if is_superuser(user) && !rules.resource_rules.iter().any(is_all) {
            rules.resource_rules.insert(
                0,
                ResourceRule {
                    verbs: all(),
                    api_groups: all(),
                    resources: all(),
                    resource_names: Vec::new(),
                },
            );
            rules.non_resource_rules.insert(0, PathRule { verbs: all(), paths: all() });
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
    fn decide(&self, request: Attributes<'_>, state: &View) -> Decision {
        if is_superuser(request.user) {
            return Decision::Allow;
        }
        let reason = match decide_for_node(request, state) {
            Some(Verdict::Allowed) => return Decision::Allow,
            Some(Verdict::Unknown(reason)) => return Decision::Deny(reason),
            Some(Verdict::Refused(reason)) => reason,
            None => String::new(),
        };
        match self.roles.decide(request, state) {
            Decision::Deny(_) if !reason.is_empty() => Decision::Deny(reason),
            decision => decision,
        }
    }
}

/// The Node authorizer's result.
enum Verdict {
    Allowed,
    /// The Node authorizer does not allow the request, but RBAC still may.
    Refused(String),
    /// The client is not the machine that owns the node name.
    Unknown(String),
}

/// Returns `None` unless this is a resource request from a node.
fn decide_for_node(request: Attributes<'_>, state: &View) -> Option<Verdict> {
    let node = request.user.as_node()?;
    let Subject::Object { resource, subresource, namespace, name } = request.subject else {
        return None;
    };
    if let Err(reason) = node::is_present(node, request.user.uid.as_deref(), state) {
        return Some(Verdict::Unknown(reason));
    }
    let asked = NodeRequest { resource, subresource, namespace, name, fields: request.fields };
    Some(match node::authorize(node, request.verb, asked, state) {
        Ok(()) => Verdict::Allowed,
        Err(reason) => Verdict::Refused(reason),
    })
}

/// Returns true for superusers, whose permissions do not depend on any object.
pub(crate) fn is_superuser(user: &User) -> bool {
    user.is_in(MASTERS) || user.is_in(INTERNAL)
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
