//! DaemonSet pod placement: node eligibility, default tolerations and the node affinity that pins each pod.

use podium_types::k8s::api::apps::v1::DaemonSet;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::apps::daemon_set::STARTING;
use podium_types::kinds::core::node::tolerated;
use podium_types::object::{ensure_map, list_at};
use serde_json::{Value, json};

use crate::machines::node_lifecycle::taint::{self, NO_EXECUTE, NO_SCHEDULE};
use crate::planted_bugs::{self, Bug};
use crate::pod::{Pod, Spec};
use crate::scheduler::node_affinity;

/// A node's eligibility for a DaemonSet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum NodeEligibility {
    /// The node must not run a pod.
    #[default]
    None,
    /// The node keeps an existing pod but gets no new one.
    Tolerated,
    /// The node should run a pod.
    Wanted,
}

/// A DaemonSet's pod template with the default tolerations added.
pub(super) struct Placement<'a> {
    pub(super) template: Value,
    spec: Spec,
    /// The template's `nodeName`, which restricts the DaemonSet to one node.
    node_name: Option<&'a String>,
}

impl<'a> Placement<'a> {
    /// Builds the placement of a DaemonSet. `None` if its template has no valid pod spec.
    pub(super) fn from_daemon_set(set: &'a DaemonSet) -> Option<Self> {
        let mut template = json!(set.spec.template);
        // A daemon pod stays on its node whatever the node's condition.
        let no_execute = [taint::NOT_READY, taint::UNREACHABLE].map(|key| (key, NO_EXECUTE));
        let no_schedule = taint::PRESSURES
            .map(|(_, key)| key)
            .into_iter()
            .chain([taint::UNSCHEDULABLE, STARTING]);
        let default_tolerations =
            no_execute.into_iter().chain(no_schedule.map(|key| (key, NO_SCHEDULE)));
        let default_tolerations = default_tolerations
            .map(|(key, effect)| json!({"key": key, "operator": "Exists", "effect": effect}));
        let tolerations = list_at(&template, &["spec", "tolerations"]).iter().cloned();
        template["spec"]["tolerations"] = tolerations.chain(default_tolerations).collect();
        ensure_map(&mut template["spec"]).remove("nodeName");
        let node_name =
            set.spec.template.spec.as_ref()?.node_name.as_ref().filter(|name| !name.is_empty());
        Some(Self { spec: Spec::of_template(&template)?, template, node_name })
    }

    /// Returns a node's eligibility. An untolerated `NoSchedule` taint blocks only new pods.
    pub(super) fn eligibility(&self, node: &Node) -> NodeEligibility {
        let tolerates = |effect: &str| {
            let mut taints = taint::all(node).filter(|taint| taint.effect == effect);
            taints.all(|taint| tolerated(&self.spec.tolerations, taint))
        };
        let matches_node_name =
            self.node_name.is_none() || self.node_name == node.metadata.name.as_ref();
        let may_run = matches_node_name
            && node_affinity::allows_node(&self.spec, node)
            && tolerates(NO_EXECUTE);
        if !may_run {
            NodeEligibility::None
        } else if tolerates(NO_SCHEDULE) {
            NodeEligibility::Wanted
        } else {
            NodeEligibility::Tolerated
        }
    }

    pub(super) fn template_for(&self, node: &str) -> Value {
        let mut template = self.template.clone();
        let term =
            json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]});
        let affinity = &mut template["spec"]["affinity"]["nodeAffinity"];
        affinity["requiredDuringSchedulingIgnoredDuringExecution"] =
            json!({"nodeSelectorTerms": [term]});
        template
    }
}

/// The node that a pod is bound or pinned to.
pub(super) fn node_of(pod: &Pod) -> Option<&str> {
    if pod.bound() {
        return Some(&pod.node);
    }
    if planted_bugs::active(Bug::OverlookWaitingDaemon) {
        return None;
    }
    let affinity = pod.spec.affinity.node_affinity.as_ref()?;
    let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
    let name = required.node_selector_terms.first()?.match_fields.as_ref()?.first()?;
    name.values.as_ref()?.first().map(String::as_str)
}
