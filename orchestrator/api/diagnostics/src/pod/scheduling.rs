//! Diagnosis of unschedulable pods. The scheduler's message lists, for each node, the first filter that rejected it. The diagnosis picks
//! the nodes that came closest to fitting, and reports their filter as the cause.

use std::collections::BTreeMap;

use podium_types::kind::resources;
use podium_types::kinds::apps::daemon_set::STARTING;
use podium_types::object::{self, list_at};
use podium_types::{LabelSelector, ObjectKey};
use serde_json::Value;

use super::Pod;
use crate::Reason;
use crate::summary::{ObjectSummary, condition, mentions, text, transition_time};
use crate::trouble::{Finding, between, quote, shell_safe};

/// Time within which a running scheduler reports a result.
const SCHEDULING_GRACE_SECONDS: i64 = 10;
const CORDONED: &str = "node.kubernetes.io/unschedulable";
const NOT_READY: &str = "node.kubernetes.io/not-ready";
pub(super) const OTHER_PORT: &str =
    "Choose another hostPort, use a Service instead, or stop the pod that uses the port";

/// A node's name, labels and taints.
pub(crate) struct NodeLabelsAndTaints {
    name: String,
    labels: BTreeMap<String, String>,
    /// Taint keys.
    taints: Vec<String>,
}

pub(super) fn examine(pod: Pod<'_, '_>) -> Finding {
    let (scheduled, spec) = (condition(pod.object, "PodScheduled"), &pod.object["spec"]);
    let message = text(scheduled, &["message"]);
    let gates: Vec<&str> =
        list_at(spec, &["schedulingGates"]).iter().map(|it| text(it, &["name"])).collect();
    if !gates.is_empty() {
        let because = format!("blocked by scheduling gate {}", quote(&gates.join(" and ")));
        let next = "Wait for the gate's owner to remove it, or remove it from spec.schedulingGates";
        return Finding {
            next: next.to_owned(),
            ..Finding::waiting(Reason::NotScheduled, because)
        };
    }
    if message.is_empty() {
        if pod
            .place
            .inquiry
            .is_within(SCHEDULING_GRACE_SECONDS, object::creation_timestamp(pod.object))
        {
            return Finding::waiting(Reason::Starting, "the scheduler is about to select a node");
        }
        let because =
            format!("no scheduler named {} has responded", quote(text(spec, &["schedulerName"])));
        return Finding::new(
            Reason::NotScheduled,
            because,
            "Start that scheduler, or remove schedulerName",
        );
    }
    let requested: Vec<_> =
        pod.containers().map(|it| (it["resources"].to_string(), it["ports"].to_string())).collect();
    let key = format!("{message} {} {} {requested:?}", spec["nodeSelector"], spec["affinity"]);
    let mut known = pod.place.placements.borrow_mut();
    known
        .entry(key)
        .or_insert_with(|| unschedulable(pod, message))
        .clone()
        .since(transition_time(scheduled))
}

fn unschedulable(pod: Pod<'_, '_>, message: &str) -> Finding {
    let Some((_, list)) = message.split_once(" nodes are available: ") else {
        return match message {
            _ if message.starts_with("Waiting for other pods") => {
                Finding::waiting(Reason::NoRoom, quote(message))
            }
            _ if message.starts_with("Waiting for its volumes") => {
                Finding::waiting(Reason::Starting, quote(message))
            }
            _ if message.starts_with("no nodes") => {
                Finding::new(Reason::NoRoom, "there are no nodes", "Add a machine")
            }
            _ => Finding::new(
                Reason::NotScheduled,
                quote(message),
                "Check the scheduler and its extenders",
            ),
        };
    };
    let parts = list.trim_end_matches('.').split(", ");
    let parts: Vec<&str> = parts.map(|it| it.split_once(' ').map_or(it, |it| it.1)).collect();
    let mut finding = closest(pod, &parts)
        .or_else(|| by_volumes(&parts))
        .unwrap_or_else(|| no_eligible_node(pod, &parts));
    if parts.len() > 1 || finding.reason == Reason::NotScheduled {
        finding.because += &format!(" ({})", quote(list));
    }
    finding
}

/// Diagnoses port, resource and inter-pod constraints on otherwise eligible nodes.
fn closest(pod: Pod<'_, '_>, parts: &[&str]) -> Option<Finding> {
    let has = |words: &str| parts.iter().any(|it| it.contains(words));
    let more = "add a machine";
    if has("free ports") {
        return Some(Finding::new(
            Reason::PortTaken,
            port_taken(pod, "on every eligible node"),
            OTHER_PORT,
        ));
    }
    if let Some(resource) = parts.iter().find_map(|it| it.strip_prefix("Insufficient ")) {
        let requested =
            pod.containers().filter_map(|it| it["resources"]["requests"][resource].as_str());
        let requested = requested.collect::<Vec<_>>().join(" + ");
        let amount =
            if requested.is_empty() { "enough".to_owned() } else { format!("{requested} of") };
        let next = format!("Lower resources.requests.{resource}, stop other pods, or {more}");
        return Some(Finding::new(
            Reason::NoRoom,
            format!("no node has {amount} {resource} left"),
            next,
        ));
    }
    if has("Too many pods") {
        let next = format!("Stop other pods, or {more}");
        return Some(Finding::new(Reason::NoRoom, "the nodes have reached their pod limit", next));
    }
    let rules = [
        ("spread constraints", "topologySpreadConstraints"),
        ("anti-affinity", "podAntiAffinity"),
        ("pod affinity", "podAffinity"),
    ];
    let (_, rule) = rules.into_iter().find(|(words, _)| has(words))?;
    let next = format!("Relax the {rule}, run fewer replicas, or {more}");
    Some(Finding::new(Reason::NoNodeMatches, format!("no node satisfies the {rule}"), next))
}

/// Diagnoses volume constraints on otherwise eligible nodes.
fn by_volumes(parts: &[&str]) -> Option<Finding> {
    let elsewhere = "Bring that node back online, or make it schedulable for the pod; to start over without the data, delete the PVC \
     and the pod";
    let causes = [
        (
            "enough free storage",
            Reason::NoRoom,
            "no node has enough free space for its volume",
            "Request a smaller PVC, delete other PVCs, or add a disk",
        ),
        (
            "max volume count",
            Reason::NoRoom,
            "the nodes have reached their driver's volume limit",
            "Stop other pods, or add a machine",
        ),
        (
            "available persistent volumes",
            Reason::NoVolumeMatches,
            "no node can access a matching available PersistentVolume",
            "Create a PersistentVolume with the PVC's storage class",
        ),
        (
            "ReadWriteOncePod",
            Reason::VolumeBusy,
            "another pod uses its ReadWriteOncePod PVC",
            "Stop that pod, or run one replica",
        ),
        (
            "ReadWriteOnce volume",
            Reason::VolumeBusy,
            "its ReadWriteOnce volume is in use on another node",
            super::RELEASE,
        ),
        (
            "allowedTopologies",
            Reason::NoNodeMatches,
            "no node matches the allowedTopologies of its PVC's StorageClass",
            "Label a node to match, or use another StorageClass",
        ),
        (
            "CSI driver",
            Reason::NoNodeMatches,
            "no node has the CSI driver for its volume",
            "Check that the driver's DaemonSet is running",
        ),
        (
            "volume node affinity",
            Reason::NoNodeMatches,
            "its volume is on a node that cannot accept the pod",
            elsewhere,
        ),
        (
            "is being made for",
            Reason::NoNodeMatches,
            "its volume is being provisioned on a node that cannot accept the pod",
            elsewhere,
        ),
    ];
    let (_, reason, because, next) =
        causes.into_iter().find(|it| parts.iter().any(|part| part.contains(it.0)))?;
    Some(Finding::new(reason, because, next))
}

/// Diagnoses a pod that has no eligible node. The scheduler checks taints before selectors, so its message also lists taints of nodes that
/// the pod does not select.
fn no_eligible_node(pod: Pod<'_, '_>, parts: &[&str]) -> Finding {
    let wanted = wanted(pod);
    let taints = parts.iter().filter_map(|part| match *part {
        "node(s) were unschedulable" => Some((CORDONED, "")),
        "node(s) were not ready" => Some((NOT_READY, "")),
        _ => between(part, "untolerated taint {", "}")?.split_once(": "),
    });
    let found = taints.filter_map(|(key, value)| {
        let node = match &wanted {
            Some(wanted) => Some(wanted.iter().find(|it| it.taints.iter().any(|it| it == key))?),
            None => None,
        };
        let node = node.filter(|_| pod.place.inquiry.look.sees_all).map(|it| &*it.name);
        Some(tainted(key, value, node))
    });
    let is_selective = wanted.as_ref().is_some_and(Vec::is_empty)
        || parts.iter().any(|it| it.contains("node affinity/selector"));
    let spec = &pod.object["spec"];
    found.min_by_key(Finding::rank).unwrap_or_else(|| {
        if !is_selective {
            return Finding::new(
                Reason::NotScheduled,
                "no node is eligible",
                "Check the nodes and the scheduler's extenders",
            );
        }
        let because = match (&spec["nodeSelector"], &spec["affinity"]["nodeAffinity"]) {
            (labels @ Value::Object(_), Value::Null) => {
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
    })
}

/// Diagnoses an untolerated taint. `node` is a node with the taint, if one is known and the user may see it.
fn tainted(key: &str, value: &str, node: Option<&str>) -> Finding {
    let name = node.unwrap_or("NODE");
    let those = "the matching nodes";
    let state = |reason, how: &str| {
        let next = node.map_or_else(
            || "Contact a cluster administrator".to_owned(),
            |it| format!("Run `podium why node/{it}` for details"),
        );
        Finding::new(reason, format!("{those} {how}"), next)
    };
    match key {
        "node.kubernetes.io/unreachable" => state(Reason::NodeDown, "are unreachable"),
        NOT_READY => state(Reason::NodeNotReady, "cannot run pods"),
        "node.kubernetes.io/disk-pressure" => state(Reason::DiskFull, "have full disks"),
        "node.kubernetes.io/memory-pressure" => {
            state(Reason::NodePressure, "are under memory pressure")
        }
        "node.kubernetes.io/pid-pressure" => state(Reason::NodePressure, "are under PID pressure"),
        CORDONED => Finding::new(
            Reason::Cordoned,
            format!("{those} are cordoned"),
            format!("Uncordon a node: `kubectl uncordon {name}`"),
        ),
        STARTING => Finding::waiting(
            Reason::Starting,
            format!("{those} are waiting for their DaemonSet pods to become ready"),
        ),
        _ => {
            let (key, equals) = (shell_safe(key), if value.is_empty() { "" } else { "=" });
            Finding::new(
                Reason::Tainted,
                format!(
                    "{those} have the taint {key}{equals}{}, which is not tolerated",
                    shell_safe(value)
                ),
                format!(
                    "Give the pod a toleration for {key}, or remove the taint: `kubectl taint node {name} {key}-`"
                ),
            )
        }
    }
}

/// Returns the nodes that match a pod's selector and affinity, or `None` if the search budget is exhausted.
fn wanted<'a>(pod: Pod<'_, 'a>) -> Option<Vec<&'a NodeLabelsAndTaints>> {
    let inquiry = Some(pod.place.inquiry).filter(|it| it.may_search())?;
    let nodes = inquiry
        .nodes
        .get_or_init(|| inquiry.glances(&resources::NODES, None).map(|it| marks(&it)).collect());
    let spec = &pod.object["spec"];
    let selector =
        spec.get("nodeSelector").map_or_else(LabelSelector::everything, LabelSelector::from_map);
    let required =
        &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    // Label selectors have no numeric comparisons, so such a term is treated as matching every node.
    let term = |term| {
        (
            LabelSelector::from_object(term).unwrap_or_else(|_| LabelSelector::everything()),
            list_at(term, &["matchFields"]),
        )
    };
    let terms: Vec<_> = list_at(required, &["nodeSelectorTerms"]).iter().map(term).collect();
    let is_wanted = |node: &&NodeLabelsAndTaints| {
        let fits = |selector: &LabelSelector| {
            selector.matches_labels(|key| node.labels.get(key).map(String::as_str))
        };
        let names = |field: &Value| {
            list_at(field, &["values"]).iter().any(|it| *it == *node.name)
                == (field["operator"] == "In")
        };
        fits(&selector)
            && (terms.is_empty()
                || terms.iter().any(|(labels, fields)| fits(labels) && fields.iter().all(names)))
    };
    Some(nodes.iter().filter(is_wanted).collect())
}

fn marks(node: &ObjectSummary<'_>) -> NodeLabelsAndTaints {
    let labels =
        node.metadata.labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let mut taints: Vec<String> = node.spec.taints.iter().map(|it| it.key.to_owned()).collect();
    // The scheduler acts on these states before their taints are written.
    taints.extend(node.spec.unschedulable.then(|| CORDONED.to_owned()));
    taints.extend((!node.is("Ready")).then(|| NOT_READY.to_owned()));
    NodeLabelsAndTaints { name: node.name().to_owned(), labels: labels.collect(), taints }
}

/// Describes a hostPort conflict at `somewhere`, and names the conflicting pod if the user may see it.
pub(super) fn port_taken(pod: Pod<'_, '_>, somewhere: &str) -> String {
    let message = text(pod.object, &["status", "message"]);
    if message.contains("the machine's own") {
        return quote(message.rsplit(": ").next().unwrap_or(message));
    }
    let ports = host_ports(pod.object);
    match holder(pod, &ports) {
        Some((port, holder)) => format!("hostPort {port} is taken {somewhere}, by pod {holder}"),
        None => {
            let ports: Vec<String> = ports.iter().map(i64::to_string).collect();
            format!("hostPort {} is taken {somewhere}", quote(&ports.join(" or ")))
        }
    }
}

fn host_ports(pod: &Value) -> Vec<i64> {
    let ports = super::containers(pod).flat_map(|it| list_at(it, &["ports"]));
    ports.filter_map(|it| it["hostPort"].as_i64()).filter(|port| *port > 0).collect()
}

fn holder(pod: Pod<'_, '_>, ports: &[i64]) -> Option<(i64, String)> {
    let inquiry = Some(pod.place.inquiry).filter(|it| it.may_search())?;
    let namespace = (!inquiry.look.sees_all).then_some(pod.place.name);
    let stored =
        inquiry.look.state.under(&ObjectKey::prefix(&resources::PODS, namespace), usize::MAX);
    let others =
        stored.into_iter().filter(|it| mentions(it, "\"hostPort\"")).filter_map(ObjectSummary::at);
    let is_there =
        |node: &str| !node.is_empty() && (pod.node_name().is_empty() || node == pod.node_name());
    others.filter(|it| it.is_active() && is_there(it.spec.node_name)).find_map(|other| {
        let port = host_ports(&other.parse_full()).into_iter().find(|port| ports.contains(port))?;
        Some((port, format!("{}/{}", other.metadata.namespace, other.name())))
    })
}
