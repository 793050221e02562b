//! What keeps a pod off a node, each filter with the reason that it gives to the user.
//!
//! For each node the first filter that objects is reported, in Kubernetes' order: cordoned, taints, not ready, selector and
//! affinity, volumes, host ports, resources (each one that is short), spreading, other pods' company.

use std::borrow::Cow;

use podium_types::k8s::api::core::v1::{Node, Taint, Toleration};

use super::candidates::Candidate;
use super::node_affinity;
use crate::cache::NodeInfo;
use crate::node_lifecycle::condition;
use crate::node_lifecycle::taint::{self, NOT_READY, UNSCHEDULABLE};
use crate::pod::Spec;
use podium_pod_lifecycle::resources::PodRequests;

/// For people; as many nodes have it as it counts.
pub(super) type Reason = Cow<'static, str>;

/// Of nodes that a pod does not ask for.
pub(super) const UNWANTED: &str = "node(s) didn't match Pod's node affinity/selector";

/// Why a node is out for a pod, whatever else runs there; `None` if it is not.
pub(super) fn by_node(spec: &Spec, book: &NodeInfo) -> Option<Reason> {
    let Some(node) = &book.node else { return Some("node(s) were not ready".into()) };
    // Most nodes are open to all, and thousands are asked.
    let by_state = if book.open { None } else { by_state(&spec.tolerations, node) };
    by_state.or_else(|| {
        let wanted = node_affinity::wants(spec, node);
        (!wanted).then(|| UNWANTED.into())
    })
}

/// Whether nothing about a node itself keeps a pod off it.
pub(crate) fn admits(spec: &Spec, book: &NodeInfo) -> bool {
    by_node(spec, book).is_none()
}

fn by_state(tolerations: &[Toleration], node: &Node) -> Option<Reason> {
    let cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    if cordoned && !tolerated(tolerations, &no_schedule(UNSCHEDULABLE)) {
        return Some("node(s) were unschedulable".into());
    }
    let hard = |taint: &&Taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute");
    let mut hard = taint::all(node).filter(hard);
    if let Some(taint) = hard.find(|taint| !tolerated(tolerations, taint)) {
        let value = taint.value.as_deref().unwrap_or_default();
        return Some(format!("node(s) had untolerated taint {{{}: {value}}}", taint.key).into());
    }
    let unready = !ready(node) && !tolerated(tolerations, &no_schedule(NOT_READY));
    unready.then(|| "node(s) were not ready".into())
}

/// What a pod needs of a node, with the words for each lack of it: they are made once, and thousands of nodes are asked.
pub(super) struct PodRequirements<'a> {
    needs: &'a PodRequests,
    amounts: Vec<(&'a str, i64, String)>,
}

impl<'a> PodRequirements<'a> {
    pub(super) fn of(needs: &'a PodRequests) -> Self {
        let worded = |(resource, amount)| (resource, amount, format!("Insufficient {resource}"));
        Self { needs, amounts: needs.requests.iter().map(worded).collect() }
    }

    /// Why the pod does not fit beside what is on the node; nothing if it does.
    pub(super) fn unmet<'s>(&'s self, node: &'s Candidate<'_>) -> impl Iterator<Item = &'s str> {
        let (usage, offered) = (node.usage(), &node.book.allocatable);
        let is_full = i64::try_from(usage.pods).unwrap_or(i64::MAX) >= offered.pods();
        let short = self.amounts.iter().filter(move |(resource, amount, _)| {
            *amount > offered.get(resource).saturating_sub(usage.requests.get(resource))
        });
        let by_room = is_full.then_some("Too many pods").into_iter();
        let by_room = by_room.chain(short.map(|(.., why)| why.as_str()));
        let lacks_port = node.port_taken(self.needs);
        let by_port =
            lacks_port.then_some("node(s) didn't have free ports for the requested pod ports");
        by_port.into_iter().chain(by_room.filter(move |_| !lacks_port))
    }
}

/// How many taints of a node ask pods like this to stay away if they can.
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

/// Whether one of the tolerations covers a taint. An empty key with `Exists` covers every key, an empty effect every effect.
#[must_use]
pub fn tolerated(tolerations: &[Toleration], taint: &Taint) -> bool {
    tolerations.iter().any(|toleration| covers(toleration, taint))
}

/// Whether a toleration covers a taint, for however long.
#[must_use]
pub fn covers(toleration: &Toleration, taint: &Taint) -> bool {
    let effect = toleration.effect.as_deref().unwrap_or_default();
    let key = toleration.key.as_deref().unwrap_or_default();
    let value = toleration.value.as_deref().unwrap_or_default();
    let covers = match toleration.operator.as_deref() {
        Some("Exists") => key.is_empty() || key == taint.key,
        _ => key == taint.key && value == taint.value.as_deref().unwrap_or_default(),
    };
    covers && (effect.is_empty() || effect == taint.effect)
}
