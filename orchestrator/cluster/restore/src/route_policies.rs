//! The policies without which a restored route, Gateway or Ingress would be open.

use podium_types::gateway::foreign_policy::{ForeignPolicy, may_be_policy};
use podium_types::gateway::{GATEWAYS, ROUTES};
use podium_types::kind::resources::{ACCESS_POLICIES, INGRESSES, SECRETS};
use podium_types::kinds::podium::access_policy;
use podium_types::{GroupResource, ObjectKey, kinds, object};
use serde_json::Value;

pub(crate) fn is_target(resource: &GroupResource) -> bool {
    [GATEWAYS, INGRESSES].contains(resource) || ROUTES.iter().any(|(_, route)| route == resource)
}

/// Whether the objects of a resource may be AccessPolicies, or the policies of other controllers.
pub(crate) fn is_policy(resource: &GroupResource) -> bool {
    *resource == ACCESS_POLICIES || (may_be_policy(resource) && kinds::stored(resource).is_none())
}

pub(crate) fn protects(key: &ObjectKey, policy: &Value, target: &Value) -> bool {
    if key.resource == ACCESS_POLICIES {
        return access_policy::applies_to(policy, target);
    }
    ForeignPolicy::read(policy).is_some_and(|policy| {
        !policy.only_tunes
            && policy.list_sections(object::text(target, "kind"), target).next().is_some()
    })
}

/// Lists the Secrets of an AccessPolicy.
pub(crate) fn list_secrets(key: &ObjectKey, policy: &Value) -> Vec<ObjectKey> {
    let names = access_policy::list_secrets(policy).filter(|_| key.resource == ACCESS_POLICIES);
    names.map(|name| ObjectKey::new(SECRETS, &key.namespace, name)).collect()
}
