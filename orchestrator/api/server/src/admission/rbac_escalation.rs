//! RBAC privilege escalation prevention, as in Kubernetes: users cannot grant permissions that they do not hold.
//!
//! Writing a role that exceeds the user's permissions requires `escalate`, and binding such a role requires `bind`. A
//! namespace administrator can therefore grant access to that namespace only. Adding a Person to a group requires
//! `impersonate` on that group.

use futures::future::{BoxFuture, FutureExt as _, ready};
use podium_types::k8s::api::rbac::v1::RoleRef;
use podium_types::kind::resources;
use podium_types::kinds::podium::person;
use podium_types::kinds::rbac::rule::{self, PolicyRule, quoted};
use podium_types::{GroupResource, kinds, object};
use serde_json::{Value, json};

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::authorization::rbac::RbacAuthorizer;
use crate::authorization::{Attributes, Decision, Subject, is_superuser};
use crate::status::Status;

/// Size limit when comparing a role's permissions with the user's: about 25,000 permissions. The `admin` role has a few
/// hundred.
const COMPARED_BYTES_MAX: usize = 8 << 20;

#[derive(Debug, Default)]
pub struct NoEscalation {
    roles: RbacAuthorizer,
}

impl ValidatingPlugin for NoEscalation {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        ready(self.check(review, object)).boxed()
    }
}

impl NoEscalation {
    fn check(&self, review: AdmissionRequest<'_>, object: &Value) -> Result<(), Status> {
        let resource = review.resource.storage_resource();
        if *resource == resources::PEOPLE && review.operation != Operation::Delete {
            return self.check_groups(review, object);
        }
        let is_role = [resources::CLUSTER_ROLES, resources::ROLES].contains(resource);
        let is_binding =
            [resources::CLUSTER_ROLE_BINDINGS, resources::ROLE_BINDINGS].contains(resource);
        let grants = review.operation != Operation::Delete && (is_role || is_binding);
        if !grants || is_superuser(review.user) || only_gc_fields_changed(review.old, object) {
            return Ok(());
        }
        if is_role { self.check_role(review, object) } else { self.check_binding(review, object) }
    }

    /// Requires permission to impersonate each group that a Person is added to.
    fn check_groups(&self, review: AdmissionRequest<'_>, member: &Value) -> Result<(), Status> {
        if is_superuser(review.user) {
            return Ok(());
        }
        let old_groups: Vec<&str> = review.old.into_iter().flat_map(person::groups).collect();
        for group in person::groups(member).filter(|group| !old_groups.contains(group)) {
            let rule = json!({"verbs": ["impersonate"], "apiGroups": [""], "resources": ["groups"], "resourceNames": [group]});
            let rule = serde_json::from_value(rule).map_err(Status::internal)?;
            if !self.find_missing(review, &[rule]).is_empty() {
                let detail = format!(
                    "adding the group {group:?} requires permission to impersonate that group"
                );
                return Err(Status::forbidden(
                    &review.resource.names,
                    object::name(member),
                    &detail,
                ));
            }
        }
        Ok(())
    }

    /// Requires `escalate`, or every permission that the role grants.
    fn check_role(&self, review: AdmissionRequest<'_>, role: &Value) -> Result<(), Status> {
        // A create request is authorized without an object name.
        let name = review.old.map_or("", object::name);
        if self.is_allowed(review, "escalate", review.resource.storage_resource(), name) {
            return Ok(());
        }
        let rules: Option<Vec<PolicyRule>> = serde_json::from_value(role["rules"].clone())
            .map_err(|error| Status::bad_request(format!("rules: {error}")))?;
        self.check_rules(review, role, &rules.unwrap_or_default())?;
        let is_aggregated = |role: &Value| !role["aggregationRule"].is_null();
        if (is_aggregated(role) || review.old.is_some_and(is_aggregated))
            && !self.find_missing(review, &everything()).is_empty()
        {
            // The future rules of an aggregated role are unpredictable.
            let detail = "must have cluster-admin privileges to use the aggregationRule";
            return Err(Status::forbidden(&review.resource.names, object::name(role), detail));
        }
        Ok(())
    }

    /// Requires `bind` on the role, or every permission that it grants.
    fn check_binding(&self, review: AdmissionRequest<'_>, binding: &Value) -> Result<(), Status> {
        let role: RoleRef = serde_json::from_value(binding["roleRef"].clone())
            .map_err(|error| Status::bad_request(format!("roleRef: {error}")))?;
        let (resource, singular) = match role.kind.as_str() {
            "Role" => (resources::ROLES, "role"),
            _ => (resources::CLUSTER_ROLES, "clusterrole"),
        };
        if self.is_allowed(review, "bind", &resource, &role.name) {
            return Ok(());
        }
        let Some(rules) = self.roles.rules_for_role_ref(&role, review.namespace, review.state)
        else {
            let resource = GroupResource::named(&resource.group, singular);
            return Err(Status::not_found(&resource, &role.name));
        };
        self.check_rules(review, binding, &rules)
    }

    fn is_allowed(
        &self,
        review: AdmissionRequest<'_>,
        verb: &str,
        resource: &GroupResource,
        name: &str,
    ) -> bool {
        let Some(resource) = kinds::stored(resource) else { return false };
        let namespace = review.namespace;
        let subject = Subject::Object { resource, subresource: "", namespace, name };
        let request = Attributes { user: review.user, verb, subject, fields: "" };
        self.roles.decide(request, review.state) == Decision::Allow
    }

    /// Returns the permissions in `rules` that the user does not hold.
    fn find_missing(&self, review: AdmissionRequest<'_>, rules: &[PolicyRule]) -> Vec<PolicyRule> {
        let (held, _) = self.roles.rules_of(review.user, review.namespace, review.state);
        rule::missing(&held, rules)
    }

    /// Rejects the object if `rules` grant a permission that the user does not hold.
    fn check_rules(
        &self,
        review: AdmissionRequest<'_>,
        object: &Value,
        rules: &[PolicyRule],
    ) -> Result<(), Status> {
        if rules.iter().map(rule::bytes_to_compare).fold(0, usize::saturating_add)
            > COMPARED_BYTES_MAX
        {
            let detail =
                "rules: too many permissions to check for privilege escalation; split the role";
            return Err(Status::forbidden(&review.resource.names, object::name(object), detail));
        }
        let mut missing: Vec<String> =
            self.find_missing(review, rules).iter().map(rule::print).collect();
        if missing.is_empty() {
            return Ok(());
        }
        missing.sort();
        let detail = format!(
            "user {:?} (groups={}) is attempting to grant RBAC permissions not currently held:\n{}",
            review.user.name,
            quoted(&review.user.groups),
            missing.join("\n")
        );
        Err(Status::forbidden(&review.resource.names, object::name(object), &detail))
    }
}

fn everything() -> [PolicyRule; 2] {
    let wildcard = || vec!["*".to_owned()];
    let on_objects = PolicyRule {
        verbs: wildcard(),
        api_groups: Some(wildcard()),
        resources: Some(wildcard()),
        ..PolicyRule::default()
    };
    let on_paths = PolicyRule {
        verbs: wildcard(),
        non_resource_urls: Some(wildcard()),
        ..PolicyRule::default()
    };
    [on_objects, on_paths]
}

/// Returns true if only garbage collection fields changed: owner references and finalizers.
fn only_gc_fields_changed(old: Option<&Value>, new: &Value) -> bool {
    let without_gc_fields = |object: &Value| {
        let mut object = object.clone();
        for field in ["finalizers", "ownerReferences", "managedFields", "resourceVersion"] {
            object::set_metadata(&mut object, field, None);
        }
        object
    };
    old.is_some_and(|old| without_gc_fields(old) == without_gc_fields(new))
}
