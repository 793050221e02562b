//! Diagnosis of unschedulable pods. The scheduler's message lists, for each node, the first filter that rejected it.
//! The diagnosis picks the nodes that came closest to fitting, and reports their filter as the cause.

use std::collections::BTreeMap;

use podium_remedy::remedy;
use podium_types::LabelSelector;
use podium_types::kind::resources;
use podium_types::kinds::apps::daemon_set::STARTING;
use podium_types::kinds::core::node::WITNESS;
use podium_types::object;
use podium_types::problem::{NodeRejection, PodFailure, Unscheduled};
use podium_types::requirements::RequirementKind;
use podium_views::{Container, NodeRequirement, NodeSelectorTerm, PodSpec, Toleration};

use super::PodView;
use crate::Reason;
use crate::namespace::NamespaceView;
use crate::node::CORDONED_BY;
use crate::objects::Pod;
use crate::summary::{ObjectSummary, mentions};
use crate::trouble::{Finding, Severity, quote, shell_safe};

/// Time within which a running scheduler binds a pod or marks it as unschedulable.
const SCHEDULING_GRACE_SECONDS: i64 = 10;
const DEFAULT_SCHEDULER: &str = "default-scheduler";
const CORDONED: &str = "node.kubernetes.io/unschedulable";
const NOT_READY: &str = "node.kubernetes.io/not-ready";
pub(super) const OTHER_PORT: &str = "Choose another hostPort, use a Service instead, or stop the pod that uses the \
    port; if that is the pod being replaced, use the \
     strategy Recreate";

/// A node's name, labels and taints.
pub(crate) struct NodeLabelsAndTaints {
    name: String,
    labels: BTreeMap<String, String>,
    /// Taint keys.
    taints: Vec<String>,
    /// The taints that an administrator has set to keep pods away. Those for a node's state are temporary.
    lasting_taints: Vec<LastingTaint>,
}

struct LastingTaint {
    key: String,
    value: String,
    effect: String,
}

/// Reports a pod that no node would accept, whatever its load and state: no node has the required labels, or each that
/// does has a permanent taint that the pod does not tolerate.
pub(crate) fn check_placement(view: &NamespaceView<'_>, object: &Pod) -> Option<Finding> {
    let spec = &object.spec;
    if !spec.node_name.is_empty()
        || spec
            .scheduler_name
            .as_ref()
            .is_some_and(|visible_name| visible_name != DEFAULT_SCHEDULER)
    {
        return None;
    }
    let mut taint_finding = None;
    for node in list_selected_nodes(PodView { view, object }) {
        // If the pod tolerates all taints of this node, it can be placed, and there is nothing to report.
        let taint = node.lasting_taints.iter().find(|taint| !is_tolerated(spec, taint))?;
        let visible_name = view.cache.context.has_cluster_access.then_some(node.name.as_str());
        taint_finding.get_or_insert_with(|| explain_taint(&taint.key, &taint.value, visible_name));
    }
    Some(taint_finding.unwrap_or_else(|| explain_selection(spec)))
}

fn is_tolerated(spec: &PodSpec, taint: &LastingTaint) -> bool {
    spec.tolerations.iter().any(|Toleration { key, operator, value, effect }| {
        // A numeric comparison is assumed to hold.
        (key.is_empty() || *key == taint.key)
            && (effect.is_empty() || *effect == taint.effect)
            && (!matches!(operator.as_str(), "" | "Equal") || *value == taint.value)
    })
}

/// Explains why a pod has no node: a scheduling gate, a scheduler that has not responded, or its message.
pub(super) fn examine(pod: PodView<'_, '_>) -> Finding {
    let spec = &pod.object.spec;
    let gates: Vec<&str> = spec.scheduling_gates.iter().map(|gate| gate.name.as_str()).collect();
    if !gates.is_empty() {
        let because = format!("blocked by scheduling gate {}", quote(&gates.join(" and ")));
        let waits_for_data = gates.contains(&podium_types::reservation::NAME);
        let next = if waits_for_data {
            crate::pvc::advise_on_reservation(pod.view)
        } else {
            "Wait for the gate's owner to remove it, or remove it from spec.schedulingGates".into()
        };
        let is_recent =
            pod.view.cache.is_within(crate::pvc::RESTORE_SECONDS, pod.object.creation_timestamp());
        let severity =
            if waits_for_data && !is_recent { Severity::Warning } else { Severity::Waiting };
        return Finding::new(Reason::NotScheduled, because, next).with_severity(severity);
    }
    let scheduled = pod.object.status.conditions.get("PodScheduled");
    if scheduled.message.is_empty() {
        if pod.view.cache.is_within(SCHEDULING_GRACE_SECONDS, pod.object.creation_timestamp()) {
            return Finding::waiting(Reason::Starting, "the scheduler is about to select a node");
        }
        let scheduler = quote(spec.scheduler_name.as_deref().unwrap_or_default());
        let because = format!("no scheduler named {scheduler} has responded");
        return Finding::new(
            Reason::NotScheduled,
            because,
            "Start that scheduler, or remove schedulerName",
        );
    }
    let mut cached = pod.view.placements.borrow_mut();
    let finding = cached
        .entry(build_cache_key(pod, &scheduled.message))
        .or_insert_with(|| explain_unschedulable(pod, &scheduled.message));
    finding.clone().since(scheduled.transition_time())
}

/// Pods with the same key share one explanation, because finding it may need a scan of all nodes or pods.
fn build_cache_key(pod: PodView<'_, '_>, scheduler_message: &str) -> String {
    let needs: Vec<_> = pod
        .containers()
        .map(|Container { resources, ports, .. }| (&resources.requests, &resources.limits, ports))
        .collect();
    let affinity = object::at(&pod.object.json, &["spec", "affinity"]);
    let selector = &pod.object.spec.node_selector;
    let volume_nodes: Vec<_> =
        crate::pvc::list_nodes(pod.view, pod.object).into_iter().map(|(_, node)| node).collect();
    format!("{scheduler_message} {selector:?} {affinity} {needs:?} {volume_nodes:?}")
}

/// Explains the scheduler's message by the nodes that came closest to fitting.
fn explain_unschedulable(pod: PodView<'_, '_>, message: &str) -> Finding {
    let rejection_list = match Unscheduled::find(message) {
        Some(Unscheduled::Rejected { rejections, .. }) => rejections,
        Some(Unscheduled::AwaitsPreemption { .. }) => {
            return Finding::waiting(Reason::NoRoom, quote(message));
        }
        Some(Unscheduled::AwaitsVolumes { .. }) => {
            return Finding::waiting(Reason::Starting, quote(message));
        }
        Some(Unscheduled::NoNodes) => {
            return Finding::new(Reason::NoRoom, "there are no nodes", "Add a machine");
        }
        None => {
            return Finding::new(
                Reason::NotScheduled,
                quote(message),
                "Check the scheduler and its extenders",
            );
        }
    };
    let parts = rejection_list.trim_end_matches('.').split(", ");
    let rejections: Vec<NodeRejection<'_>> =
        parts.clone().filter_map(NodeRejection::find).collect();
    let find_cause = |explain: fn(PodView<'_, '_>, NodeRejection<'_>) -> Option<Finding>| {
        rejections.iter().filter_map(|rejection| explain(pod, *rejection)).min_by_key(Finding::rank)
    };
    let mut finding = find_cause(explain_other_pods)
        .or_else(|| find_cause(explain_volumes))
        .unwrap_or_else(|| explain_no_eligible_node(pod, &rejections));
    if parts.count() > 1 || finding.reason == Reason::NotScheduled {
        finding.cause += &format!(" ({})", quote(rejection_list));
    }
    finding
}

/// Explains why a node that would accept the pod cannot run it beside its other pods.
fn explain_other_pods(pod: PodView<'_, '_>, rejection: NodeRejection<'_>) -> Option<Finding> {
    let violates = |rule: &str| {
        Finding::new(
            Reason::NoNodeMatches,
            format!("no node satisfies the {rule}"),
            remedy!(
                "Relax the {rule}, run fewer replicas, or add a machine; a rollout without a spare node needs \
                 maxSurge 0 and maxUnavailable 1",
                rule
            ),
        )
    };
    Some(match rejection {
        NodeRejection::HostPorts => Finding::new(
            Reason::PortTaken,
            describe_port_conflict(pod, "on every eligible node"),
            OTHER_PORT,
        ),
        NodeRejection::Insufficient { resource } => {
            let requests = RequirementKind::Requests.of_pod(&pod.object.json["spec"]);
            let amount =
                requests.get(resource).map_or("enough".to_owned(), |amount| format!("{amount} of"));
            let next = remedy!(
                "Lower resources.requests.{resource}, stop other pods, or add a machine",
                resource
            );
            Finding::new(Reason::NoRoom, format!("no node has {amount} {resource} left"), next)
        }
        NodeRejection::TooManyPods => Finding::new(
            Reason::NoRoom,
            "the nodes have reached their pod limit",
            "Stop other pods, or add a machine",
        ),
        NodeRejection::SpreadLabel => Finding::new(
            Reason::NoNodeMatches,
            "the nodes lack the label that topologySpreadConstraints has as its topologyKey",
            "Label the nodes, or use the topologyKey kubernetes.io/hostname",
        ),
        NodeRejection::Spread => violates("topologySpreadConstraints"),
        NodeRejection::PodAntiAffinity | NodeRejection::ExistingAntiAffinity => {
            violates("podAntiAffinity")
        }
        NodeRejection::PodAffinity => violates("podAffinity"),
        _ => return None,
    })
}

/// Explains why a node cannot use the pod's volumes.
fn explain_volumes(pod: PodView<'_, '_>, rejection: NodeRejection<'_>) -> Option<Finding> {
    let (reason, because, next) = match rejection {
        NodeRejection::NoStorage => (
            Reason::NoRoom,
            "no node has enough free space for its volume",
            "Request a smaller PVC, delete other PVCs, or add a disk",
        ),
        NodeRejection::VolumeCount => (
            Reason::NoRoom,
            "the nodes have reached their driver's volume limit",
            "Stop other pods, or add a machine",
        ),
        NodeRejection::NoVolume => (
            Reason::NoVolumeMatches,
            "no node can access a matching available PersistentVolume",
            "Create a PersistentVolume with the PVC's storage class",
        ),
        NodeRejection::ReadWriteOncePod => (
            Reason::VolumeBusy,
            "another pod uses its ReadWriteOncePod PVC",
            "Stop that pod, or run one replica",
        ),
        NodeRejection::ReadWriteOnce => (
            Reason::VolumeBusy,
            "its ReadWriteOnce volume is in use on another node",
            super::RELEASE,
        ),
        NodeRejection::AllowedTopologies => (
            Reason::NoNodeMatches,
            "no node matches the allowedTopologies of its PVC's StorageClass",
            "Label a node to match, or use another StorageClass",
        ),
        NodeRejection::NoDriver => (
            Reason::NoNodeMatches,
            "no node has the CSI driver for its volume",
            "Check that the driver's DaemonSet is running",
        ),
        NodeRejection::VolumeAffinity | NodeRejection::ProvisionedElsewhere => {
            return Some(explain_volume_node(pod));
        }
        _ => return None,
    };
    Some(Finding::new(reason, because, next))
}

/// Explains why the node to which a pod's volume is tied cannot take the pod.
fn explain_volume_node(pod: PodView<'_, '_>) -> Finding {
    let next = "Bring that node back online, or make it schedulable for the pod";
    let volumes = crate::pvc::list_nodes(pod.view, pod.object);
    let Some((_, first)) = volumes.first() else {
        return Finding::new(
            Reason::NoNodeMatches,
            "its volume is on a node that cannot accept the pod",
            next,
        );
    };
    let is_down = |name: &&String| pod.view.node(name).is_none_or(|node| node.is_unreachable());
    let down = volumes.iter().map(|(_, node)| node).find(is_down);
    if let Some((claim, other)) = volumes.iter().find(|(_, node)| node != first && down.is_none()) {
        return Finding::new(
            Reason::NoNodeMatches,
            format!("its volumes are on different nodes, {first} and {other}"),
            remedy!(
                "Bring them together: `podium volume move {claim} -n {namespace} --to-machine {first}`",
                claim,
                namespace = pod.view.name,
                first
            ),
        );
    }
    let name = down.unwrap_or(first).clone();
    match pod.view.node(&name) {
        None => Finding::new(
            Reason::NoNodeMatches,
            format!("its PersistentVolume's nodeAffinity names node {name}, which does not exist"),
            "Add that node, or recreate the PersistentVolume for another one",
        ),
        Some(node) if node.spec.unschedulable && is_being_upgraded(pod, &name) => Finding::waiting(
            Reason::Upgrading,
            format!("its volume is on node {name}, which is being upgraded"),
        ),
        Some(node) if node.is_unreachable() => Finding::new(
            Reason::NoNodeMatches,
            format!("its volume is on node {name}, which is unreachable"),
            remedy!(
                "Bring that node back online. Otherwise, {restore}",
                restore = crate::backup::advise_restore(pod.view.cache, &[&name])
            ),
        ),
        Some(node) if node.spec.unschedulable => Finding::new(
            Reason::Cordoned,
            format!("its volume is on node {name}, which is cordoned"),
            remedy!("Run `kubectl uncordon {name}`", name),
        ),
        Some(_) => Finding::new(
            Reason::NoNodeMatches,
            format!("its volume is on node {name}, which cannot accept the pod"),
            next,
        ),
    }
}

/// Diagnoses a pod that has no eligible node. The scheduler checks taints before selectors, so its message also lists
/// taints of nodes that the pod does not select.
fn explain_no_eligible_node(pod: PodView<'_, '_>, rejections: &[NodeRejection<'_>]) -> Finding {
    let context = pod.view.cache.context;
    // Unknown if this run has reached its scan limit.
    let selected_nodes: Option<Vec<_>> =
        pod.view.cache.try_charge_search().then(|| list_selected_nodes(pod).collect());
    let taints = rejections.iter().filter_map(|rejection| match *rejection {
        NodeRejection::Cordoned => Some((CORDONED, "")),
        NodeRejection::NotReady => Some((NOT_READY, "")),
        NodeRejection::Taint { key, value } => Some((key, value)),
        _ => None,
    });
    let taint_findings = taints.filter_map(|(key, value)| {
        let Some(nodes) = &selected_nodes else { return Some(explain_taint(key, value, None)) };
        let node = nodes.iter().find(|node| node.taints.iter().any(|taint| taint == key))?;
        if key == CORDONED && is_being_upgraded(pod, &node.name) {
            return Some(Finding::waiting(Reason::Upgrading, "a matching node is being upgraded"));
        }
        Some(explain_taint(key, value, context.has_cluster_access.then_some(node.name.as_str())))
    });
    if let Some(finding) = taint_findings.min_by_key(Finding::rank) {
        return finding;
    }
    if selected_nodes.as_ref().is_some_and(Vec::is_empty)
        || rejections.contains(&NodeRejection::NodeSelector)
    {
        return explain_selection(&pod.object.spec);
    }
    Finding::new(
        Reason::NotScheduled,
        "no node is eligible",
        "Check the nodes and the scheduler's extenders",
    )
}

/// Whether the cluster has cordoned the node, and will uncordon it.
fn is_being_upgraded(pod: PodView<'_, '_>, node: &str) -> bool {
    pod.view.node(node).is_some_and(|node| node.metadata.annotation(CORDONED_BY).is_some())
}

/// Describes a nodeSelector or nodeAffinity that matches no node.
fn explain_selection(spec: &PodSpec) -> Finding {
    let because = match (&spec.node_selector, &spec.affinity.node_affinity) {
        (Some(labels), None) => {
            format!(
                "no node has the labels {}",
                quote(&LabelSelector::from_map(labels).to_string())
            )
        }
        _ => "no node matches the nodeSelector and nodeAffinity".to_owned(),
    };
    Finding::new(
        Reason::NoNodeMatches,
        because,
        "Correct the pod's node selection, or label a node: `kubectl label node NODE KEY=VALUE`",
    )
}

/// Diagnoses an untolerated taint. `node` is a node with the taint, if one is known and the user may see it.
fn explain_taint(key: &str, value: &str, node: Option<&str>) -> Finding {
    let name = podium_remedy::Value::or_placeholder(node, "NODE");
    let subject = "the matching nodes";
    let explain_node_state = |reason, description: &str| {
        let next = node.map_or_else(
            || "Contact a cluster administrator".into(),
            |node| remedy!("Run `podium why node/{node}` for details", node),
        );
        Finding::new(reason, format!("{subject} {description}"), next)
    };
    match key {
        "node.kubernetes.io/unreachable" => explain_node_state(Reason::NodeDown, "are unreachable"),
        NOT_READY => explain_node_state(Reason::NodeNotReady, "cannot run pods"),
        "node.kubernetes.io/disk-pressure" => {
            explain_node_state(Reason::DiskFull, "have full disks")
        }
        "node.kubernetes.io/memory-pressure" => {
            explain_node_state(Reason::NodePressure, "are under memory pressure")
        }
        "node.kubernetes.io/pid-pressure" => {
            explain_node_state(Reason::NodePressure, "are under PID pressure")
        }
        WITNESS => Finding::new(
            Reason::Tainted,
            format!("{subject} are witnesses, which run no pods"),
            "Let the pod select another node",
        ),
        CORDONED => Finding::new(
            Reason::Cordoned,
            format!("{subject} are cordoned"),
            remedy!("Uncordon a node: `kubectl uncordon {name}`", name),
        ),
        STARTING => Finding::waiting(
            Reason::Starting,
            format!("{subject} are waiting for their DaemonSet pods to become ready"),
        ),
        _ => {
            let key = shell_safe(key);
            let equals = if value.is_empty() { "" } else { "=" };
            Finding::new(
                Reason::Tainted,
                format!(
                    "{subject} have the taint {key}{equals}{}, which is not tolerated",
                    shell_safe(value)
                ),
                remedy!(
                    "Give the pod a toleration for {key}, or remove the taint: `kubectl taint node {name} {key}-`",
                    key,
                    name
                ),
            )
        }
    }
}

/// Lists the nodes that match a pod's nodeSelector and its required nodeAffinity.
fn list_selected_nodes<'p, 'a>(
    pod: PodView<'p, 'a>,
) -> impl Iterator<Item = &'a NodeLabelsAndTaints> + use<'p, 'a> {
    let cache = pod.view.cache;
    let nodes = cache.nodes.get_or_init(|| {
        cache.summaries(&resources::NODES, None).map(|node| read_labels_and_taints(&node)).collect()
    });
    let spec = &pod.object.spec;
    let selector =
        spec.node_selector.as_ref().map_or_else(LabelSelector::everything, LabelSelector::from_map);
    let terms = spec
        .affinity
        .node_affinity
        .iter()
        .flat_map(|affinity| &affinity.required.node_selector_terms);
    let terms: Vec<_> = terms.map(AffinityTerm::new).collect();
    nodes.iter().filter(move |node| {
        node.matches(&selector) && (terms.is_empty() || terms.iter().any(|term| term.matches(node)))
    })
}

/// One alternative of a required nodeAffinity.
struct AffinityTerm {
    labels: LabelSelector,
    /// The only field that a term may match is the node's name.
    name_requirements: Vec<NodeRequirement>,
}

impl AffinityTerm {
    fn new(term: &NodeSelectorTerm) -> Self {
        // Label selectors have no numeric comparisons, so such a term is treated as matching every node.
        let labels =
            LabelSelector::from_object(&term.json).unwrap_or_else(|_| LabelSelector::everything());
        Self { labels, name_requirements: term.match_fields.clone() }
    }

    fn matches(&self, node: &NodeLabelsAndTaints) -> bool {
        node.matches(&self.labels)
            && self.name_requirements.iter().all(|requirement| {
                let is_listed = requirement.values.contains(&node.name);
                if requirement.operator == "In" { is_listed } else { !is_listed }
            })
    }
}

impl NodeLabelsAndTaints {
    fn matches(&self, selector: &LabelSelector) -> bool {
        selector.matches_labels(|key| self.labels.get(key).map(String::as_str))
    }
}

/// Extracts what decides whether a node accepts a pod. Its lasting taints are those that block scheduling and that
/// neither Kubernetes nor Podium manages.
fn read_labels_and_taints(node: &ObjectSummary<'_>) -> NodeLabelsAndTaints {
    let labels =
        node.metadata.labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let mut taints: Vec<String> =
        node.spec.taints.iter().map(|taint| taint.key.to_owned()).collect();
    // The scheduler acts on these states before their taints are written.
    if node.spec.unschedulable {
        taints.push(CORDONED.to_owned());
    }
    if !node.has_true_condition(podium_views::READY) {
        taints.push(NOT_READY.to_owned());
    }
    let lasting = node.spec.taints.iter().filter(|taint| {
        taint.effect != "PreferNoSchedule"
            && !taint.key.starts_with("node.kubernetes.io/")
            && !taint.key.contains("podium.dev/")
    });
    let lasting = lasting.map(|taint| LastingTaint {
        key: taint.key.to_owned(),
        value: taint.value.to_owned(),
        effect: taint.effect.to_owned(),
    });
    NodeLabelsAndTaints {
        name: node.name().to_owned(),
        labels: labels.collect(),
        taints,
        lasting_taints: lasting.collect(),
    }
}

/// Describes a hostPort conflict on the node described by `somewhere`, and names the conflicting pod if the user may
/// see it.
pub(super) fn describe_port_conflict(pod: PodView<'_, '_>, somewhere: &str) -> String {
    let message = &pod.object.status.message;
    if let Some(failure @ PodFailure::ReservedPort { .. }) = PodFailure::find(message) {
        return quote(&failure.to_string());
    }
    let ports = host_ports(pod.object);
    match find_port_holder(pod, &ports) {
        Some((port, holder)) => format!("hostPort {port} is taken {somewhere}, by pod {holder}"),
        None => {
            let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
            format!("hostPort {} is taken {somewhere}", quote(&ports.join(" or ")))
        }
    }
}

fn host_ports(pod: &Pod) -> Vec<u16> {
    pod.spec.declared_ports().filter_map(|port| port.host_port).filter(|port| *port > 0).collect()
}

/// Finds an active pod that the user may see and that uses one of these host ports, on the same node if `pod` has one.
/// Returns the port and that pod's `namespace/name`.
fn find_port_holder(pod: PodView<'_, '_>, ports: &[u16]) -> Option<(u16, String)> {
    let cache = pod.view.cache;
    if !cache.try_charge_search() {
        return None;
    }
    let namespace = (!cache.context.has_cluster_access).then_some(pod.view.name);
    let stored = cache.stored(&resources::PODS, namespace).into_iter();
    let candidates =
        stored.filter(|bytes| mentions(bytes, "\"hostPort\"")).filter_map(ObjectSummary::parse);
    let is_relevant_node =
        |node: &str| !node.is_empty() && (pod.node_name().is_empty() || node == pod.node_name());
    candidates.filter(|other| other.is_active() && is_relevant_node(other.spec.node_name)).find_map(
        |other| {
            let port = host_ports(&other.parse_full().into())
                .into_iter()
                .find(|port| ports.contains(port))?;
            Some((port, format!("{}/{}", other.metadata.namespace, other.name())))
        },
    )
}
