//! The decisions of `podium cluster import`: which objects of another Kubernetes cluster are copied, how they are adapted
//! to this one, and what would stop working or lose its protection.
//!
//! ```text
//!   Contents::select_named ──► Import::prepare ──► dry run of podium_restore ──► Import::assess ──► podium_restore
//! ```
//!
//! The crate is pure. The CLI reads both clusters, prints the [`Findings`] and copies the files of volumes.

mod access_policies;
mod adapt;
mod checks;
mod cilium;
mod classes;
mod controller;
mod earlier;
mod findings;
mod gateways;
mod protection;
mod route_inputs;
mod shared_hosts;
mod simulate;
mod source;
mod system_workload;
#[cfg(test)]
mod tests;

use std::fmt::Display;

use podium_diagnostics::plan::{PlanReport, PlanRequest};
use podium_restore::{Item, Objects, Selection};

use classes::Takeover;
pub use classes::{ImportChoices, to_settings_key};
pub use findings::{Findings, Verdict};
pub use simulate::Placement;
pub use source::{Contents, MissingWorkload, SYSTEM_NAMESPACES};

/// The objects of an import, adapted to the destination.
pub struct Import<'a> {
    /// The input of the restore.
    pub selection: Selection,
    /// The objects of the source that are not imported.
    pub others: Objects,
    pub findings: Findings,
    choices: ImportChoices<'a>,
    takeovers: Vec<Takeover>,
}

/// The result of simulating an import.
pub struct Assessment {
    pub placement: Placement,
    /// What the user must decide before anything is copied.
    pub open_decisions: Vec<String>,
}

impl<'a> Import<'a> {
    /// Translates and adapts the selected objects. `existing` has the objects of the destination.
    #[must_use]
    pub fn prepare(mut contents: Contents, existing: &Objects, choices: ImportChoices<'a>) -> Self {
        let mut findings = Findings::default();
        cilium::translate_all(&mut contents, existing, choices, &mut findings);
        let obsolete = earlier::compare(&mut contents, existing, &mut findings);
        let takeovers = adapt_and_check(&mut contents, existing, choices, &mut findings);
        let selection = Selection { objects: contents.objects, obsolete, ..Selection::default() };
        Self { selection, others: contents.others, findings, choices, takeovers }
    }

    /// Simulates the planned `items` with the destination's `fetch_plan`, and completes the findings.
    pub fn assess<E: Display>(
        &mut self,
        items: &[Item],
        fetch_plan: impl Fn(&PlanRequest) -> Result<PlanReport, E>,
    ) -> Assessment {
        let Self { findings, choices, takeovers, .. } = self;
        let placement = simulate::run(items, findings, fetch_plan);
        let mut open_decisions: Vec<String> =
            takeovers.iter().filter_map(|takeover| takeover.conclude(findings)).collect();
        if findings.node_port_conflicts.iter().any(|key| !choices.skips(key)) {
            open_decisions
                .push("Ingresses here would lose ports 80 and 443 of the nodes".to_owned());
        }
        findings.add_undecodable(items.iter().map(|item| (&item.key, &item.state)));
        findings.count_unchanged(items);
        Assessment { placement, open_decisions }
    }
}

/// Adapts the source's objects to the destination's `existing` ones, and runs the checks that need no simulation.
/// Returns the Ingress and Gateway classes that Podium's gateway takes over from another controller.
fn adapt_and_check(
    source_contents: &mut Contents,
    existing: &Objects,
    user_choices: ImportChoices<'_>,
    findings: &mut Findings,
) -> Vec<Takeover> {
    let takeovers = classes::choose_controllers(source_contents, existing, user_choices, findings);
    gateways::adapt_all(source_contents, &takeovers, findings);
    access_policies::add_all(source_contents, user_choices, &takeovers, findings);
    protection::check(source_contents, existing, user_choices, &takeovers, findings);
    shared_hosts::check(source_contents, existing, user_choices, &takeovers, findings);
    shared_hosts::share(source_contents, existing, &takeovers, findings);
    route_inputs::add_all(source_contents, existing, &takeovers, findings);
    adapt::apply(source_contents, existing, findings);
    checks::check(source_contents, existing, findings);
    takeovers
}
