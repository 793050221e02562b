//! Requests that bypass admission webhooks and policies:
//!
//! - Admission configuration itself, so that a broken webhook can be removed.
//! - Authentication and audit configuration, which webhooks cannot affect in Kubernetes either.
//! - Writes by Podium's own components that keep nodes and pods running, such as node status, endpoints and evictions.
//!   A webhook runs in a pod, so a failed webhook could never recover if these writes depended on it. Podium's own
//!   kinds declare this with [`SystemWrites`].

use podium_types::kind::resources;
use podium_types::resource::SystemWrites;
use podium_types::{GroupResource, object};

use super::{AdmissionRequest, Operation};

/// The Kubernetes kinds that Podium's components write without webhooks and policies.
const EXEMPT_RESOURCES: [GroupResource; 5] = [
    resources::NODES,
    resources::LEASES,
    resources::ENDPOINTS,
    resources::ENDPOINT_SLICES,
    resources::EVENTS,
];

/// The controllers that evict pods from dead nodes and from full nodes. A webhook that blocked the former would stall
/// all node handling; one that blocked the latter, all unscheduled pods.
const EVICTING_CONTROLLERS: [&str; 2] =
    ["system:controller:taint-eviction-controller", "system:controller:default-scheduler"];

/// Whether the request bypasses admission webhooks and policies.
pub(crate) fn is_exempt(review: AdmissionRequest<'_>) -> bool {
    let resource = review.resource.storage_resource();
    if resource.group == resources::VALIDATING_WEBHOOK_CONFIGURATIONS.group {
        return true;
    }
    if [resources::IDENTITY_PROVIDERS, resources::AUDIT_LOGS].contains(resource) {
        return true;
    }
    if !review.user.is_cluster() {
        return false;
    }
    if let Some(system_writes) = review.resource.definition.system_writes {
        return system_writes == SystemWrites::Exempt;
    }
    if *resource == resources::PODS {
        // The deletion was already admitted when it started.
        let is_final_deletion = review.operation == Operation::Delete
            && review.old.and_then(object::deletion_timestamp).is_some();
        let is_eviction = EVICTING_CONTROLLERS.contains(&review.user.name.as_str());
        return is_final_deletion || is_eviction || review.subresource == "status";
    }
    EXEMPT_RESOURCES.contains(resource)
        || (*resource == resources::SERVICE_ACCOUNTS && review.subresource == "token")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_podium_kind_declares_whether_system_writes_are_exempt() {
        for resource in podium_types::kinds::served() {
            let is_podium_kind = resource.names.group == resources::MACHINES.group;
            assert_eq!(resource.definition.system_writes.is_some(), is_podium_kind, "{resource:?}");
        }
    }
}
