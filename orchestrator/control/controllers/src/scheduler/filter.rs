//! Scheduler filter plugins and their user-facing failure reasons.
//!
//! Each node reports its first failing filter, in Kubernetes' order: cordon, taints, readiness, node selector and
//! affinity, volumes, host ports, resources (each insufficient one), topology spread, inter-pod affinity.

use std::borrow::Cow;

use podium_types::k8s::api::core::v1::{Node, Taint, Toleration};
use podium_types::kinds::core::node::tolerated;
use podium_types::problem::NodeRejection;

use super::candidates::Candidate;
use super::node_affinity;
use crate::cache::NodeInfo;
use crate::machines::node_lifecycle::condition;
use crate::machines::node_lifecycle::taint::{self, NOT_READY, UNSCHEDULABLE};
use crate::pod::Spec;
use podium_pod_lifecycle::resources::PodRequests;

/// A user-facing filter failure reason, counted per node.
pub(super) type Reason = Cow<'static, str>;

/// The reason for a node selector or node affinity mismatch.
pub(super) const UNWANTED: &str = NodeRejection::NodeSelector.template();

/// The reason why a node is infeasible regardless of its other pods, if it is.
pub(super) fn by_node(spec: &Spec, node_info: &NodeInfo) -> Option<Reason> {
    let Some(node) = &node_info.node else {
        return Some(NodeRejection::NotReady.template().into());
    };
    // Fast path: thousands of nodes are checked, and most accept every pod.
    let by_state = if node_info.is_schedulable { None } else { by_state(&spec.tolerations, node) };
    by_state.or_else(|| {
        let is_selected = node_affinity::allows_node(spec, node);
        (!is_selected).then(|| UNWANTED.into())
    })
}

/// Whether a node passes the filters that do not depend on other pods.
pub(crate) fn admits(spec: &Spec, node_info: &NodeInfo) -> bool {
    by_node(spec, node_info).is_none()
}

/// The reason why a node's cordon, taints or readiness rule out a pod with these tolerations, if they do.
fn by_state(tolerations: &[Toleration], node: &Node) -> Option<Reason> {
    let cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    if cordoned && !tolerated(tolerations, &no_schedule(UNSCHEDULABLE)) {
        return Some(NodeRejection::Cordoned.template().into());
    }
    let hard = |taint: &&Taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute");
    let mut hard = taint::all(node).filter(hard);
    if let Some(taint) = hard.find(|taint| !tolerated(tolerations, taint)) {
        let value = taint.value.as_deref().unwrap_or_default();
        return Some(NodeRejection::Taint { key: &taint.key, value }.to_string().into());
    }
    let unready = !ready(node) && !tolerated(tolerations, &no_schedule(NOT_READY));
    unready.then(|| NodeRejection::NotReady.template().into())
}

/// A pod's requirements with preformatted failure reasons, built once and reused for thousands of nodes.
pub(super) struct PodRequirements<'a> {
    needs: &'a PodRequests,
    amounts: Vec<(&'a str, i64, String)>,
}

impl<'a> PodRequirements<'a> {
    pub(super) fn new(needs: &'a PodRequests) -> Self {
        let worded = |(resource, amount)| {
            (resource, amount, NodeRejection::Insufficient { resource }.to_string())
        };
        Self { needs, amounts: needs.requests.iter().map(worded).collect() }
    }

    /// The reasons why the pod does not fit in the node's remaining capacity.
    pub(super) fn unmet<'s>(&'s self, node: &'s Candidate<'_>) -> impl Iterator<Item = &'s str> {
        let usage = node.usage();
        let allocatable = &node.node_info.allocatable;
        let is_full = i64::try_from(usage.pods).unwrap_or(i64::MAX) >= allocatable.pods();
        let insufficient = self.amounts.iter().filter(move |(resource, amount, _)| {
            *amount > allocatable.get(resource).saturating_sub(usage.requests.get(resource))
        });
        let by_resources = is_full.then_some(NodeRejection::TooManyPods.template()).into_iter();
        let by_resources = by_resources.chain(insufficient.map(|(.., reason)| reason.as_str()));
        let lacks_port = node.port_taken(self.needs);
        let by_port = lacks_port.then_some(NodeRejection::HostPorts.template());
        // A port conflict is reported alone.
        let by_resources = if lacks_port { None } else { Some(by_resources) };
        by_port.into_iter().chain(by_resources.into_iter().flatten())
    }
}

/// Counts a node's untolerated `PreferNoSchedule` taints.
#[must_use]
pub fn discouraging_taints(tolerations: &[Toleration], node: &Node) -> usize {
    let soft = taint::all(node).filter(|taint| taint.effect == "PreferNoSchedule");
    soft.filter(|taint| !tolerated(tolerations, taint)).count()
}

/// Whether the node reports that it can run pods.
#[must_use]
pub fn ready(node: &Node) -> bool {
    condition::is(node, "Ready", "True")
}

fn no_schedule(key: &str) -> Taint {
    Taint { key: key.to_owned(), effect: "NoSchedule".to_owned(), ..Taint::default() }
}
