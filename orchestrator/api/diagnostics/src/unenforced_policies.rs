//! Reports the policies of other network plugins. Their CRDs can be installed, but Podium runs no such plugin.

use podium_types::{GroupResource, object};

use crate::Reason;
use crate::namespace::{NamespaceView, ObjectCache};
use crate::trouble::{Finding, ObjectRef, Trouble};

/// Lists those of a namespace, or the cluster-scoped ones if `namespace` is empty.
pub(crate) fn diagnose_all(cache: &ObjectCache<'_>, namespace: &str) -> Vec<Trouble> {
    let mut troubles = Vec::new();
    for (kind, resource) in list_kinds(cache) {
        let policies = cache.objects(resource, Some(namespace)).take(crate::LISTED_MAX);
        troubles.extend(
            policies.map(|policy| report(&ObjectRef::new(kind, namespace, object::name(&policy)))),
        );
    }
    troubles
}

/// Diagnoses an object if it is such a policy. `kind` is in lower case.
pub(crate) fn diagnose_one(view: &NamespaceView<'_>, kind: &str, name: &str) -> Option<Trouble> {
    let mut kinds =
        list_kinds(view.cache).filter(|(defined, _)| defined.eq_ignore_ascii_case(kind));
    kinds.find_map(|(kind, resource)| {
        let mut scopes =
            [view.name].into_iter().chain(view.cache.context.has_cluster_access.then_some(""));
        let scope = scopes.find(|scope| view.cache.get(resource.clone(), scope, name).is_some())?;
        Some(report(&ObjectRef::new(kind, scope, name)))
    })
}

fn list_kinds<'a>(cache: &'a ObjectCache<'_>) -> impl Iterator<Item = &'a (String, GroupResource)> {
    // A staged policy is not meant to be enforced.
    cache
        .custom_kinds()
        .iter()
        .filter(|(kind, _)| kind.ends_with("NetworkPolicy") && !kind.starts_with("Staged"))
}

fn report(subject: &ObjectRef) -> Trouble {
    let because = "it belongs to another network plugin, and Podium enforces only the NetworkPolicies of networking.k8s.io";
    let next = "Write its rules as such a NetworkPolicy, and then delete it";
    Finding::new(Reason::PolicyNotEnforced, because, next)
        .into_trouble(subject, &format!("{subject} restricts nothing"))
}
