//! The part of `podium network trace` that finds NetworkPolicy rules that a node does not apply, because they exceed
//! its limits.

use podium_network_policy::allow_list::{Omission, find_omissions};
use podium_network_policy::{Identity, Policy};

use crate::objects::Pod;

/// Returns the policies of a pod's namespace as its node applies them to it, and what it omits. `others` are pods of
/// that namespace.
pub(super) fn apply_limits(
    policies: &[Policy],
    pod: &Pod,
    others: &[Pod],
) -> (Vec<Policy>, Vec<Omission>) {
    let in_namespace = policies.iter().filter(|policy| policy.namespace == pod.namespace());
    let mut policies: Vec<Policy> = in_namespace.cloned().collect();
    policies.sort_by(|policy, other| policy.name.cmp(&other.name));
    // A node serves its pods in the order of their UIDs.
    let earlier_pods = others.iter().filter(|other| {
        other.spec.node_name == pod.spec.node_name
            && !other.spec.host_network
            && !other.has_terminated()
            && other.uid() < pod.uid()
    });
    let mut pods: Vec<&Pod> = earlier_pods.chain([pod]).collect();
    pods.sort_by_key(|pod| pod.uid());
    let identities: Vec<Identity> = pods.iter().map(|pod| Identity::from_pod(&pod.json)).collect();
    // `pod` sorts last, so the last list of omissions is its own.
    let omissions = find_omissions(&policies, &identities).pop().unwrap_or_default();
    for omission in &omissions {
        let affected = policies.iter_mut().filter(|policy| policy.name == omission.policy);
        affected.for_each(|policy| policy.omit(omission));
    }
    (policies, omissions)
}
