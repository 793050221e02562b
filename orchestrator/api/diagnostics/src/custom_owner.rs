//! Diagnosis of the custom objects with which operators run [workloads](podium_types::ownership), by their standard
//! conditions.

use std::collections::BTreeSet;

use podium_types::kind::resources;
use podium_types::{GroupResource, gateway};
use podium_views::{Condition, ConditionsStatus, decode_lossy};
use serde_json::Value;

use crate::Reason;
use crate::namespace::NamespaceView;
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote};
use crate::workload;

/// How long an operator may take for a start or a failover.
const GRACE_SECONDS: i64 = 300;
/// The types of conditions, each with the status that means a problem.
const PROBLEMS: [(&str, &str); 5] = [
    ("Ready", "False"),
    ("Available", "False"),
    ("Failed", "True"),
    ("Stalled", "True"),
    ("Degraded", "True"),
];
/// The built-in workloads through which operators run pods.
const WORKLOADS: [(&str, GroupResource); 2] =
    [("Deployment", resources::DEPLOYMENTS), ("StatefulSet", resources::STATEFUL_SETS)];

/// Reports the custom objects that control pods, workloads or claims, and are not ready.
pub(crate) fn diagnose_all(view: &NamespaceView<'_>) -> Vec<Trouble> {
    if view.cache.custom_kinds().iter().all(|(_, resource)| resource.group == gateway::GROUP) {
        return Vec::new();
    }
    let mut owners: BTreeSet<(String, String)> = view.pods().keys().cloned().collect();
    for resource in
        [resources::DEPLOYMENTS, resources::STATEFUL_SETS, resources::PERSISTENT_VOLUME_CLAIMS]
    {
        for summary in view.cache.summaries(&resource, Some(view.name)) {
            owners.extend(summary.owner().map(|(kind, name)| (kind.to_owned(), name.to_owned())));
        }
    }
    let objects = owners.iter().filter_map(|(kind, name)| read(view, kind, name));
    objects.filter_map(|(subject, object)| check_conditions(view, &subject, &object)).collect()
}

/// Adds to the diagnoses of a custom object's own pods those of its workloads and of its conditions.
pub(crate) fn complete(
    view: &NamespaceView<'_>,
    kind: &str,
    name: &str,
    mut troubles: Vec<Trouble>,
) -> Vec<Trouble> {
    let Some((subject, object)) = read(view, kind, name) else { return troubles };
    for (owned_kind, owned_name) in list_workloads(view, &subject.kind, name) {
        let diagnoses = workload::diagnose_one(view, owned_kind, owned_name).into_iter();
        let worst = diagnoses
            .filter(|trouble| trouble.is_problem() && !trouble.is_hint)
            .min_by_key(Trouble::rank);
        let summary =
            format!("{} of {subject} has a problem", view.object_ref(owned_kind, owned_name));
        troubles.extend(worst.map(|worst| worst.into_finding().into_trouble(&subject, &summary)));
    }
    troubles.retain(Trouble::is_problem);
    let mut troubles = crate::trouble::rank_and_name(troubles);
    troubles.extend(check_conditions(view, &subject, &object));
    troubles.sort_by_key(Trouble::rank);
    if troubles.is_empty() {
        troubles.push(subject.report_healthy(&format!(
            "has no problems with its pods or conditions{}",
            describe_phase(&object)
        )));
    }
    troubles
}

pub(crate) fn exists(view: &NamespaceView<'_>, kind: &str, name: &str) -> bool {
    read(view, kind, name).is_some()
}

/// Whether a custom object, or one of its workloads, has a ready pod.
pub(crate) fn has_ready_pod(view: &NamespaceView<'_>, kind: &str, name: &str) -> bool {
    let mut owners = list_workloads(view, kind, name);
    owners.push((kind, name));
    let mut ready = view.pods().values().flatten().filter(|pod| pod.is_ready());
    ready.any(|pod| pod.workload().is_some_and(|workload| owners.contains(&workload)))
}

/// Reads a custom object. `kind` may be in lower case.
fn read(view: &NamespaceView<'_>, kind: &str, name: &str) -> Option<(ObjectRef, Value)> {
    let mut kinds =
        view.cache.custom_kinds().iter().filter(|(defined, _)| defined.eq_ignore_ascii_case(kind));
    kinds.find_map(|(kind, resource)| {
        Some((view.object_ref(kind, name), view.get(resource.clone(), name)?))
    })
}

/// Lists the kinds and names of the workloads that a custom object controls.
fn list_workloads<'a>(view: &NamespaceView<'a>, kind: &str, name: &str) -> Vec<(&'a str, &'a str)> {
    let mut workloads = Vec::new();
    for (owned_kind, resource) in WORKLOADS {
        let summaries = view.cache.summaries(&resource, Some(view.name));
        let owned = summaries.filter(|summary| summary.owner() == Some((kind, name)));
        workloads.extend(owned.map(|summary| (owned_kind, summary.name())));
    }
    workloads
}

fn check_conditions(
    view: &NamespaceView<'_>,
    subject: &ObjectRef,
    object: &Value,
) -> Option<Trouble> {
    let ConditionsStatus { conditions } = decode_lossy(&object["status"]);
    let Condition { r#type: kind, status, reason, message, last_transition_time } = PROBLEMS
        .iter()
        .find_map(|(kind, status)| conditions.find(kind).filter(|found| found.status == *status))?;
    let detail = if message.is_empty() { reason } else { message };
    let because =
        format!("its condition {kind} is {status} ({}){}", quote(detail), describe_phase(object));
    let since = last_transition_time.get();
    let severity = view.cache.severity_after_grace(GRACE_SECONDS, since);
    let next = if severity == Severity::Waiting {
        "Wait for its operator"
    } else {
        "Read the log of its operator"
    };
    let finding =
        Finding::new(Reason::OwnerNotReady, because, next).with_severity(severity).since(since);
    let trouble = finding.into_trouble(subject, &format!("{subject} is not ready"));
    // The problems of its pods have the plain name.
    Some(Trouble { name: format!("{}:ownernotready", trouble.name), ..trouble })
}

fn describe_phase(object: &Value) -> String {
    let phase = object["status"]["phase"].as_str().filter(|phase| !phase.is_empty());
    phase.map(|phase| format!("; its phase is \"{}\"", quote(phase))).unwrap_or_default()
}
