//! Admission plugin that warns if the policies of the pods that a NetworkPolicy selects exceed the limits of a node.
//!
//! It assumes one such pod, alone on its node. `podium why` reports the limits that depend on the actual pods and their
//! placement.

use futures::future::BoxFuture;
use podium_network_policy::Policy;
use podium_network_policy::allow_list::{LIMIT_REMEDY, find_omissions};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::status::Status;

/// The most bytes of other policies that one request parses. The rest are not considered.
const PARSED_BYTES_MAX: usize = 4 << 20;
/// The most policies that are named in warnings.
const WARNINGS_MAX: usize = 5;

#[derive(Debug)]
pub(super) struct NetworkPolicyLimits;

impl ValidatingPlugin for NetworkPolicyLimits {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if *review.resource.storage_resource() == resources::NETWORK_POLICIES
                && review.operation != Operation::Delete
            {
                warn(&review, Policy::parse(object));
            }
            Ok(())
        })
    }
}

/// Warns about the policies that a node could not fully apply to a pod that the written policy selects.
fn warn(review: &AdmissionRequest<'_>, written: Policy) {
    let prefix = ObjectKey::prefix(&resources::NETWORK_POLICIES, Some(review.namespace));
    let mut bytes = 0_usize;
    let stored = review.state.range(&prefix).take_while(|record| {
        bytes = bytes.saturating_add(record.value.len());
        bytes <= PARSED_BYTES_MAX
    });
    let objects = stored.filter_map(|record| serde_json::from_slice::<Value>(&record.value).ok());
    let mut policies: Vec<Policy> = objects.map(|object| Policy::parse(&object)).collect();
    // Assume one pod that the written policy selects, alone on its node.
    let pod = written.example_pod();
    policies.retain(|policy| policy.name != written.name);
    policies.push(written);
    policies.sort_by(|one, other| one.name.cmp(&other.name));
    for omission in find_omissions(&policies, [&pod]).concat().iter().take(WARNINGS_MAX) {
        let policy = &omission.policy;
        review.warnings.add(format!(
            "NetworkPolicy {policy} will not be fully applied: {omission}. {LIMIT_REMEDY}"
        ));
    }
}
