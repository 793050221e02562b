//! Runs `podium why` on the simulated result, and reports what it finds there but not in the real cluster.

use podium_diagnostics::{Reason, Severity, Trouble};

use crate::simulation::Simulation;

/// The causes that follow from the objects alone. Others depend on what real nodes report, or have their own blocker in the report.
const PREDICTABLE: [Reason; 11] = [
    Reason::BackendMissing,
    Reason::BindingBroken,
    Reason::CertificateInvalid,
    Reason::ClassMissing,
    Reason::ConfigMissing,
    Reason::HostConflict,
    Reason::NoAddress,
    Reason::NoPodMatches,
    Reason::NotAccepted,
    Reason::TrafficDenied,
    Reason::WrongTargetPort,
];

pub(crate) fn add_new_problems(simulation: &mut Simulation<'_>) {
    let before = simulation.fork.pipeline.diagnose(simulation.snapshot.view.clone());
    add_problems(simulation, &|trouble| {
        let is_known = before
            .troubles
            .iter()
            .any(|known| known.about == trouble.about && known.reason == trouble.reason);
        // The simulation has not written the statuses of Gateway API objects.
        let needs_status = trouble.reason == Reason::NotAccepted && trouble.about.kind != "Ingress";
        !is_known && !needs_status
    });
}

pub(crate) fn add_problems(
    simulation: &mut Simulation<'_>,
    is_relevant: &dyn Fn(&Trouble) -> bool,
) {
    let after = simulation.fork.pipeline.diagnose(simulation.fork.view());
    let findings = &mut simulation.findings;
    if after.more > 0 || after.troubles.iter().any(|trouble| trouble.reason == Reason::Incomplete) {
        findings.block(
            Reason::Incomplete.as_str(),
            "Cluster".to_owned(),
            "has too many objects or problems for a complete diagnosis".to_owned(),
        );
    }
    for Trouble { about, reason, severity, cause, .. } in
        after.troubles.into_iter().filter(is_relevant)
    {
        if severity >= Severity::Waiting || !PREDICTABLE.contains(&reason) {
            continue;
        }
        let separator = if about.namespace.is_empty() { "" } else { "/" };
        let object = format!("{} {}{separator}{}", about.kind, about.namespace, about.name);
        let message = cause
            .strip_prefix(&format!("{about} "))
            .map_or_else(|| format!("has a problem: {cause}"), str::to_owned);
        findings.diagnosed.push(podium_diagnostics::plan::Finding {
            reason: reason.as_str().to_owned(),
            object,
            message,
        });
    }
}
