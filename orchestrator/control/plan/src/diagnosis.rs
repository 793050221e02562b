//! Runs `podium why` on the simulated result, and compares that with what it finds in the real cluster.

use podium_api::Status;
use podium_diagnostics::plan::{Finding, PlanScope};
use podium_diagnostics::{Reason, Severity, Trouble, TroubleReport};
use podium_store::View;

use crate::predecessors;
use crate::simulation::Simulation;

/// The causes that follow from the objects, and from the ports of the pods that keep running. Others depend on what
/// real nodes would report, or have their own blocker in the report.
const PREDICTABLE: [Reason; 19] = [
    Reason::BackendMissing,
    Reason::BindingBroken,
    Reason::CertificateInvalid,
    Reason::ClaimMissing,
    Reason::ClassMissing,
    Reason::ConfigMissing,
    Reason::CreateRefused,
    Reason::HostConflict,
    Reason::Misconfigured,
    Reason::NoAddress,
    Reason::NoNodeMatches,
    Reason::NoPodMatches,
    Reason::NotAccepted,
    Reason::PolicyForbids,
    Reason::PortClosed,
    Reason::QuotaExceeded,
    Reason::Tainted,
    Reason::TrafficDenied,
    Reason::WrongTargetPort,
];

/// Compares the diagnoses before and after the change. A new problem is a blocker. One that the changed namespaces have
/// already, and keep, is a warning.
pub(crate) fn add_new_problems(simulation: &mut Simulation<'_>) -> Result<(), Status> {
    simulation.build_routes()?;
    let before = diagnose(simulation, &simulation.snapshot.view).troubles;
    let after = list_problems(simulation);
    for trouble in &after {
        let existed_before = before.iter().any(|earlier| is_same_as(trouble, earlier));
        let is_action_required = trouble.severity < Severity::Waiting;
        let mut finding = convert(trouble);
        if !existed_before && (is_action_required || is_route_without_endpoints(trouble)) {
            simulation.findings.diagnosed.push(finding);
        } else if !existed_before {
            simulation.findings.warnings.insert(finding);
        } else if is_action_required
            && simulation.changed_namespaces.contains(&trouble.subject.namespace)
        {
            finding.message.push_str(" It has this problem already.");
            simulation.findings.warnings.insert(finding);
        }
    }
    if predecessors::inherit_ports(simulation)? {
        warn_of_inherited_ports(simulation, &after);
    }
    Ok(())
}

/// Warns of the port problems that arise if the new pods listen as their predecessors did, unless the object is already
/// among the `reported`.
fn warn_of_inherited_ports(simulation: &mut Simulation<'_>, reported: &[Trouble]) {
    for trouble in list_problems(simulation) {
        let is_about_ports = matches!(trouble.reason, Reason::PortClosed | Reason::WrongTargetPort);
        let is_reported = reported
            .iter()
            .any(|other| other.severity < Severity::Waiting && other.subject == trouble.subject);
        if is_about_ports && trouble.severity < Severity::Waiting && !is_reported {
            let mut finding = convert(&trouble);
            finding.message.push_str(
                " This assumes that the new pods listen on the same ports as the old ones.",
            );
            simulation.findings.warnings.insert(finding);
        }
    }
}

/// Adds a blocker for each relevant problem of the result that needs action, whether it is new or not.
pub(crate) fn add_problems(
    simulation: &mut Simulation<'_>,
    is_relevant: &dyn Fn(&Trouble) -> bool,
) {
    for trouble in list_problems(simulation) {
        if trouble.severity < Severity::Waiting && is_relevant(&trouble) {
            simulation.findings.diagnosed.push(convert(&trouble));
        }
    }
}

/// Whether `trouble` is the `earlier` problem, and has not become one that needs action. Most reasons are compared
/// without their wording, which has details that any change may alter, such as the labels of the existing pods.
fn is_same_as(trouble: &Trouble, earlier: &Trouble) -> bool {
    if earlier.severity == Severity::Waiting && trouble.severity < Severity::Waiting {
        return false;
    }
    match trouble.reason {
        Reason::ConfigMissing
        | Reason::PolicyForbids
        | Reason::CreateRefused
        | Reason::PortClosed => earlier.is_same_problem(trouble),
        _ => earlier.subject == trouble.subject && earlier.reason == trouble.reason,
    }
}

fn list_problems(simulation: &mut Simulation<'_>) -> Vec<Trouble> {
    let TroubleReport { mut troubles, more } = diagnose(simulation, &simulation.fork.view());
    if more > 0 || troubles.iter().any(|trouble| trouble.reason == Reason::Incomplete) {
        let message = "has too many objects or problems for a complete diagnosis".to_owned();
        simulation.findings.block(Reason::Incomplete.as_str(), "Cluster".to_owned(), message);
    }
    troubles.retain(|trouble| {
        PREDICTABLE.contains(&trouble.reason) || is_route_without_endpoints(trouble)
    });
    troubles.retain(|trouble| !trouble.is_acknowledged);
    troubles
}

/// A backend that is scaled to zero may be intended, but a change that sends requests there makes them fail.
fn is_route_without_endpoints(trouble: &Trouble) -> bool {
    let is_route = trouble.subject.kind == "Ingress" || trouble.subject.kind.ends_with("Route");
    is_route && trouble.reason == Reason::NoEndpoints
}

fn diagnose(simulation: &Simulation<'_>, view: &View) -> TroubleReport {
    let pipeline = &simulation.fork.pipeline;
    let PlanScope::Namespaces(namespaces) = simulation.scope else {
        return pipeline.diagnose(view.clone());
    };
    let mut merged = TroubleReport::default();
    for namespace in namespaces {
        let report = pipeline.diagnose_namespace(view.clone(), namespace);
        merged.troubles.extend(report.troubles);
        merged.more = merged.more.saturating_add(report.more);
    }
    merged
}

fn convert(Trouble { subject: about, reason, cause, .. }: &Trouble) -> Finding {
    let separator = if about.namespace.is_empty() { "" } else { "/" };
    let object = format!("{} {}{separator}{}", about.kind, about.namespace, about.name);
    let predicate = cause.strip_prefix(&format!("{about} "));
    let message = predicate.map_or_else(|| format!("has a problem: {cause}"), str::to_owned);
    Finding { reason: reason.as_str().to_owned(), object, message }
}
