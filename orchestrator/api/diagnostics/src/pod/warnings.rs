//! Presents what a node has found out about a running pod: volumes that fill up, data outside them, and ports on which
//! nothing listens.

use podium_remedy::remedy;
use podium_types::problem::{
    DATA_OUTSIDE_VOLUME, DataOutside, LISTENING, PORT_CLOSED, PodWarning, VOLUME_FULL,
    VOLUME_SPACE_LOW,
};

use super::{PodActivity, PodProblem};
use crate::namespace::NamespaceView;
use crate::objects::Pod;
use crate::trouble::{Finding, Severity, quote, shell_safe};
use crate::{Reason, service};

pub(super) fn examine(view: &NamespaceView<'_>, pod: &Pod) -> Option<PodProblem> {
    if let Some((_, finding)) = read(pod, VOLUME_SPACE_LOW) {
        return Some((
            PodActivity { singular: "is low on space", plural: "are low on space" },
            finding,
        ));
    }
    check_ports(view, pod).or_else(|| {
        let finding = find_data_outside(pod).filter(|it| it.severity == Severity::Warning)?;
        Some((PodActivity { singular: "may lose data", plural: "may lose data" }, finding))
    })
}

/// Reports files in a container's writable layer beside an empty PVC. Files that no longer change may be a cache.
pub(crate) fn find_data_outside(pod: &Pod) -> Option<Finding> {
    let condition = pod.status.conditions.find_true(DATA_OUTSIDE_VOLUME)?;
    let (severity, container, directory) = match DataOutside::find(&condition.message)? {
        DataOutside::Written { container, directory, .. } => {
            (Severity::Waiting, container, directory)
        }
        DataOutside::Growing { container, directory, .. } => {
            (Severity::Warning, container, directory)
        }
    };
    let because = format!("{}, which are lost when it restarts", quote(&condition.message));
    let next = remedy!(
        "If those files are its data, save them first with `kubectl cp {pod}:{directory} ./saved -c {container} -n {namespace}`, and then set \
         the volume's mountPath to that directory",
        pod = pod.name(),
        directory,
        container,
        namespace = pod.namespace()
    );
    let finding = Finding::new(Reason::DataOutsideVolume, because, next);
    Some(finding.with_severity(severity).since(condition.transition_time()))
}

fn check_ports(view: &NamespaceView<'_>, pod: &Pod) -> Option<PodProblem> {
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
            let next = remedy!(
                "Delete files, or raise the request: `kubectl edit pvc {claim} -n {namespace}`",
                claim = shell_safe(claim),
                namespace = pod.namespace()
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
