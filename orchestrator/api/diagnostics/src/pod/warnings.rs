//! Presents what a node has found out about a running pod: volumes that fill up, and ports on which nothing listens.

use podium_types::problem::{LISTENING, PORT_CLOSED, PodWarning, VOLUME_FULL, VOLUME_SPACE_LOW};

use super::{PodActivity, PodProblem};
use crate::namespace::NamespaceView;
use crate::objects::pod::Pod;
use crate::trouble::{Finding, Severity, quote, shell_safe};
use crate::{Reason, service};

pub(super) fn examine(view: &NamespaceView<'_>, pod: &Pod) -> Option<PodProblem> {
    if let Some((_, finding)) = read(pod, VOLUME_SPACE_LOW) {
        return Some((
            PodActivity { singular: "is low on space", plural: "are low on space" },
            finding,
        ));
    }
    let (service, mut finding) = read(pod, PORT_CLOSED)?;
    // The ports of all the Service's pods tell more. Nodes of earlier releases do not report them.
    if pod.status.conditions.is_true(LISTENING) {
        finding =
            service::ports::check(view, &service)?.refusing_pod?.with_severity(Severity::Warning);
    }
    Some((PodActivity { singular: "refuses connections", plural: "refuse connections" }, finding))
}

pub(crate) fn check_claim(view: &NamespaceView<'_>, name: &str) -> Option<Finding> {
    find(view, VOLUME_SPACE_LOW, name)
}

/// Reads the condition that nodes set on a Service's pods. It is all that nodes of earlier releases report.
pub(crate) fn check_service(view: &NamespaceView<'_>, name: &str) -> Option<Finding> {
    find(view, PORT_CLOSED, name)
}

/// Returns the finding in a pod condition of type `kind` that is about the PVC or Service named `subject`.
fn find(view: &NamespaceView<'_>, kind: &'static str, subject: &str) -> Option<Finding> {
    let mut warnings = view.warnings.borrow_mut();
    let findings = warnings.entry(kind).or_insert_with(|| {
        let pods = view
            .pods()
            .values()
            .flatten()
            .filter(|pod| pod.is_active() && pod.has_true_condition(kind));
        pods.filter_map(|pod| read(&view.parse_within_budget(pod)?, kind)).collect()
    });
    findings.get(subject).cloned()
}

/// Converts the pod's condition of type `kind`, if it is true, into a finding. Returns it with the name of the PVC or
/// Service that the condition is about.
fn read(pod: &Pod, kind: &str) -> Option<(String, Finding)> {
    let condition = pod.status.conditions.find_true(kind)?;
    let message = &condition.message;
    let (subject, finding) = match PodWarning::find(message)? {
        PodWarning::VolumeSpace { claim, .. } => {
            let next = format!(
                "Delete files, or raise the request: `kubectl edit pvc {} -n {}`",
                shell_safe(claim),
                pod.namespace()
            );
            let (reason, severity) = if condition.reason == VOLUME_FULL {
                (Reason::VolumeFull, Severity::Critical)
            } else {
                (Reason::VolumeFilling, Severity::Warning)
            };
            (claim, Finding::new(reason, quote(message), next).with_severity(severity))
        }
        PodWarning::NotListening { service, .. } => (
            service,
            Finding::new(
                Reason::PortClosed,
                quote(message),
                "Set the Service's targetPort and protocol to those that the program uses",
            ),
        ),
        PodWarning::LoopbackOnly { service, .. } => (
            service,
            Finding::new(
                Reason::PortClosed,
                quote(message),
                "Make the program listen on 0.0.0.0 instead of 127.0.0.1",
            ),
        ),
    };
    Some((subject.to_owned(), finding.since(condition.transition_time())))
}
