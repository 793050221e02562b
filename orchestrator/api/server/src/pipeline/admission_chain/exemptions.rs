//! What no webhook and no policy is asked about.
//!
//! Their own kinds, so that one that is broken can be taken away. Who may sign in and what is written down, which no webhook of Kubernetes
//! can change either. And what the cluster notes by itself of who lives and what runs where: a webhook is a pod, and comes back only if
//! that goes on without it.

use podium_types::kind::resources;
use podium_types::{GroupResource, object};

use super::{AdmissionRequest, Operation};

const NOTES: [GroupResource; 7] = [
    resources::NODES,
    resources::MACHINES,
    resources::CLUSTER_UPGRADES,
    resources::LEASES,
    resources::ENDPOINTS,
    resources::ENDPOINT_SLICES,
    resources::EVENTS,
];

/// Who takes pods from nodes that are dead or too full. All that is to be done about a node waits behind the first, and all pods that have
/// none behind the second.
const MOVERS: [&str; 2] =
    ["system:controller:taint-eviction-controller", "system:controller:default-scheduler"];

/// See the module.
pub(crate) fn is_exempt(review: AdmissionRequest<'_>) -> bool {
    let resource = review.resource.stored_as();
    if resource.group == resources::VALIDATING_WEBHOOK_CONFIGURATIONS.group {
        return true;
    }
    if [resources::IDENTITY_PROVIDERS, resources::AUDIT_LOGS].contains(resource) {
        return true;
    }
    if !review.user.is_cluster() {
        return false;
    }
    if *resource == resources::PODS {
        // Its deletion was admitted when it began.
        let has_ended = review.operation == Operation::Delete
            && review.old.and_then(object::deletion_timestamp).is_some();
        let is_moved = MOVERS.contains(&review.user.name.as_str());
        return has_ended || is_moved || review.subresource == "status";
    }
    NOTES.contains(resource)
        || (*resource == resources::SERVICE_ACCOUNTS && review.subresource == "token")
}
