//! Node IPAM controller: publishes each node's IPv6 pod CIDR once the cluster is dual-stack.
//!
//! The IPv6 CIDR is derived from the IPv4 CIDR, so nothing is allocated and no node waits for it. It is written to
//! `spec.podCIDRs` only for clients that read it there.

use podium_types::cidr::AllocatableCidr;
use podium_types::k8s::api::core::v1::Node;
use podium_types::k8s::api::networking::v1::ServiceCIDR;
use podium_types::kinds::networking::service_cidr::{POD_CIDR, pod_range_of};
use podium_types::{Now, ObjectKey, Step};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::plan::Plan;

#[derive(Debug, Clone, Copy, Default)]
pub struct NodeIpam;

impl Controller for NodeIpam {
    fn name(&self) -> &'static str {
        "node-ipam-controller"
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        if change.after::<ServiceCIDR>().is_some_and(|range| pods_of(range).is_some()) {
            return cache.all::<Node>().map(|(key, _)| (**key).clone()).collect();
        }
        let lacks =
            change.after::<Node>().is_some_and(|node| dual_stack_cidrs(cache, node).is_some());
        lacks.then(|| (*change.key).clone()).into_iter().collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let (Some(object), Some(node)) = (cache.object(key), cache.get::<Node>(key)) else {
            return Plan::nothing();
        };
        let step = |parts: [AllocatableCidr; 2]| Step::Patch {
            key: key.clone(),
            subresource: None,
            patch: json!({
                "metadata": {"uid": object.uid()},
                "spec": {"podCIDRs": parts.map(|part| part.to_string())},
            }),
        };
        Plan::from_steps(dual_stack_cidrs(cache, node).map(step).into_iter().collect())
    }
}

fn pods_of(range: &ServiceCIDR) -> Option<AllocatableCidr> {
    pod_range_of(range.metadata.annotations.as_ref()?.get(POD_CIDR)?)
}

/// Returns the IPv4 and IPv6 pod CIDRs for a node whose spec lists only one of them.
fn dual_stack_cidrs(cache: &Cache, node: &Node) -> Option<[AllocatableCidr; 2]> {
    let [first] = node.spec.as_ref()?.pod_cidrs.as_deref()? else { return None };
    let pods = cache.all::<ServiceCIDR>().find_map(|(_, range)| pods_of(range))?;
    let first = first.parse().ok()?;
    Some([first, pods.embed_ipv4(first)?])
}
