//! What-if analysis for `podium plan`: runs the real scheduler, controllers and admission chain on a copy of the
//! cluster state.
//!
//! ```text
//!   Snapshot ──► Simulation: forked store + API pipeline + controller driver + simulated nodes ──► PlanReport
//!                    ▲
//!                  action: drain, lose, upgrade or apply
//! ```
//!
//! The fork shares unchanged objects with the real store and has no webhook client, so a plan has no side effects. Time
//! is simulated. The functions block until they finish; the caller chooses the thread and the deadline.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod actions;
mod apply;
mod delete;
mod diagnosis;
mod findings;
mod fork;
mod import;
mod losses;
mod nodes;
mod operators;
mod predecessors;
mod report;
mod simulation;
mod startup;

use std::collections::BTreeSet;

use podium_api::{Pipeline, Status, User};
use podium_controllers::Cache;
use podium_controllers::machines::node_lifecycle::condition;
use podium_diagnostics::plan::{FaultTolerance, PlanReport, PlanRequest, PlanScope};
use podium_store::View;
use podium_types::Machine;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kind::resources::NODES;

use simulation::Simulation;

/// The cluster state at one revision, from which any number of plans can start.
pub struct Snapshot<'a> {
    pipeline: &'a Pipeline,
    view: View,
    cache: Cache,
    /// The nodes that send heartbeats.
    reachable: BTreeSet<String>,
    voters: Vec<String>,
    is_overdue: &'a dyn Fn() -> bool,
}

impl<'a> Snapshot<'a> {
    /// Indexes `view`. `pipeline` supplies the API server's configuration. Plans fail once `is_overdue` returns true.
    #[must_use]
    pub fn new(pipeline: &'a Pipeline, view: View, is_overdue: &'a dyn Fn() -> bool) -> Self {
        let cache = podium_leader::build_cache(&view);
        let nodes =
            cache.all::<Node>().filter(|(_, node)| !condition::is(node, "Ready", "Unknown"));
        let reachable = nodes.map(|(key, _)| key.name.clone()).collect();
        let voter_machines = cache.all::<Machine>().filter(|(_, machine)| machine.is_voter());
        let voters = pipeline
            .read_voters(&view)
            .unwrap_or_else(|| voter_machines.map(|(key, _)| key.name.clone()).collect());
        Self { pipeline, view, cache, reachable, voters, is_overdue }
    }

    /// Simulates an action until the cluster converges. Objects are applied with the permissions of `user`.
    ///
    /// # Errors
    /// The request is invalid, or the simulation exceeds its time or memory limit.
    pub fn plan(&self, user: &User, request: &PlanRequest) -> Result<PlanReport, Status> {
        self.plan_within(user, &PlanScope::Cluster, request)
    }

    /// Like [`Self::plan`], but reports nothing about the namespaces outside `scope`.
    ///
    /// # Errors
    /// Also if the action or one of its objects is outside `scope`.
    pub fn plan_within(
        &self,
        user: &User,
        scope: &PlanScope,
        request: &PlanRequest,
    ) -> Result<PlanReport, Status> {
        if !changes_objects(request) && *scope != PlanScope::Cluster {
            let message = "this kind of plan requires read access to the whole cluster";
            return Err(Status::forbidden(&NODES, "", message));
        }
        let mut simulation = self.simulate(user, scope, request)?;
        let image_pulls = startup::list_image_pulls(&simulation);
        let changed_objects = std::mem::take(&mut simulation.changed_objects);
        let mut report = report::build(simulation, request);
        if matches!(request, PlanRequest::Apply { .. }) {
            report.image_pulls = image_pulls;
        }
        let has_side_effects =
            report.blockers.iter().any(|blocker| !changed_objects.contains(&blocker.object));
        if changes_objects(request) && has_side_effects {
            // The simulation also completes what is in progress in the real cluster. That must not count against the
            // change.
            let no_change = PlanRequest::Apply { namespace: String::new(), objects: Vec::new() };
            let baseline = report::build(self.simulate(user, scope, &no_change)?, &no_change);
            report::demote_unrelated_blockers(&mut report, &baseline, &changed_objects);
        }
        Ok(report)
    }

    /// Runs the requested action on a fork of the snapshot, and returns the simulation in its final state.
    fn simulate<'s>(
        &'s self,
        user: &User,
        scope: &'s PlanScope,
        request: &PlanRequest,
    ) -> Result<Simulation<'s>, Status> {
        let lost = match request {
            PlanRequest::Lose { machines, zone } => {
                actions::select(&self.cache, machines, zone.as_deref())?
            }
            PlanRequest::Reboot { machine } => {
                actions::select(&self.cache, std::slice::from_ref(machine), None)?
            }
            _ => Vec::new(),
        };
        let mut simulation = Simulation::new(self, scope, &lost)?;
        match request {
            PlanRequest::Drain { machine } => actions::drain(&mut simulation, machine)?,
            PlanRequest::Reboot { .. } => actions::reboot(&mut simulation, &lost)?,
            PlanRequest::Delete { namespace, objects, manifests } => {
                delete::run(&mut simulation, user, namespace, objects, manifests)?;
            }
            PlanRequest::Lose { .. } => actions::lose(&mut simulation, &lost)?,
            PlanRequest::Upgrade { max_unavailable, stop_in_place } => {
                actions::upgrade(&mut simulation, *max_unavailable, *stop_in_place)?;
            }
            PlanRequest::Import { objects } => import::run(&mut simulation, user, objects)?,
            PlanRequest::Apply { namespace, objects } => {
                apply::run(&mut simulation, user, namespace, objects)?;
            }
        }
        if changes_objects(request) {
            startup::check_running_pods(&mut simulation);
            diagnosis::add_new_problems(&mut simulation)?;
        }
        if !matches!(request, PlanRequest::Import { .. }) {
            losses::report(&mut simulation, user, request)?;
        }
        Ok(simulation)
    }

    /// Simulates the failure of each reachable machine, control-plane machines first, until the deadline.
    #[must_use]
    pub fn fault_tolerance(&self) -> FaultTolerance {
        let mut machines: Vec<_> = self.reachable.iter().collect();
        machines.sort_by_key(|name| !self.voters().any(|voter| voter == *name));
        let mut result = FaultTolerance {
            revision: self.cache.revision(),
            machines: machines.len(),
            ..FaultTolerance::default()
        };
        for name in machines.into_iter().take_while(|_| !(self.is_overdue)()) {
            let request = PlanRequest::Lose { machines: vec![name.clone()], zone: None };
            let Ok(report) = self.plan(&User::anonymous(), &request) else { continue };
            result.checked += 1;
            if !report.blockers.is_empty() {
                result.single_points_of_failure.insert(name.clone(), report.blockers);
            }
        }
        result
    }

    fn voters(&self) -> impl Iterator<Item = &String> {
        self.voters.iter()
    }
}

fn changes_objects(request: &PlanRequest) -> bool {
    matches!(request, PlanRequest::Apply { .. } | PlanRequest::Delete { .. })
}
