//! Reboots, shutdowns, removals and config patches. They take one machine at a time, and none while an upgrade has one.
//!
//! ```text
//!   MachineOperation ──► Draining ──► Granted ──► Recovering ──► done      the machine reboots or shuts down itself
//!   for a removal    ──► Draining ──► Granted ──► deleted                  its vote and its replicas move in the drain
//!   MachineConfigPatch ──► Requested ──► Granted                           the leader tries the config
//! ```
//!
//! The [budget](super::budget) is checked before a machine is cordoned, and again before its action is granted.

use std::time::Duration;

use jiff::Timestamp;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::machine::CORDONED_IN_BOOT;
use podium_types::kinds::podium::machine_config_patch::{PROGRESS, PatchProgress};
use podium_types::kinds::podium::machine_operation::{
    DISRUPTION, Disruption, DisruptionStep, MachineAction, MachineOperation, MachineOperationSpec,
    MachineOperationStatus, OperationPhase, RemovalRisk,
};
use podium_types::{Machine, Now, ObjectKey, Propagation, Step};
use serde_json::{Value, json};

use super::fleet::{Cordon, Member};
use super::removal::{Refusal, Removal};
use super::{budget, drain, pacing};
use crate::cache::Cache;
use crate::object::Typed;
use crate::pod::elapsed;

pub(super) const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_TIMEOUT_SECONDS: u32 = 900;
/// A grant for a patch ends if no trial has begun by then, for example because the patch was deleted.
const PATCH_START_TIMEOUT: Duration = Duration::from_secs(30);
/// By then the machine has reverted the config.
const PATCH_TRIAL_TIMEOUT: Duration = Duration::from_mins(12);
/// For this long, a voter that is being removed may seem to have no successor, because that is becoming a voter.
const SUCCESSION_TIME: Duration = Duration::from_secs(15);

pub(super) struct Planner<'a> {
    cache: &'a Cache,
    members: &'a [Member<'a>],
    now: Now,
    /// The unfinished operations, oldest first.
    running: Vec<&'a MachineOperation>,
    /// The machine that uses the budget.
    holder: Option<&'a str>,
    steps: Vec<Step>,
}

enum Progress {
    /// The step's time limit applies.
    Waiting(String),
    Advanced,
    Refused(Refusal),
    Done,
}

impl<'a> Planner<'a> {
    /// Collects the running MachineOperations, oldest first, and finds the machine that is already being disrupted.
    pub(super) fn new(cache: &'a Cache, members: &'a [Member<'a>], now: Now) -> Self {
        let all = cache.all::<MachineOperation>().map(|(_, operation)| &**operation);
        let mut running: Vec<_> = all
            .filter(|operation| {
                operation.status.phase == OperationPhase::Running
                    && operation.metadata.deletion_timestamp.is_none()
            })
            .collect();
        running.sort_by_key(|operation| {
            operation.metadata.creation_timestamp.as_ref().map(|time| time.0)
        });
        let mut planner = Self { cache, members, now, running, holder: None, steps: Vec::new() };
        planner.holder =
            members.iter().find(|member| planner.uses_budget(member)).map(|member| member.name);
        planner
    }

    pub(super) fn holder(&self) -> Option<&'a str> {
        self.holder
    }

    pub(super) fn has_work(&self) -> bool {
        self.holder.is_some()
            || !self.running.is_empty()
            || self.members.iter().any(|member| member.is_healthy && member.disruption.is_some())
    }

    /// Advances the config patches and the running operations, and returns their API calls. `upgrading` is a machine
    /// that the upgrade is disrupting, for which all other work waits.
    pub(super) fn plan(mut self, upgrading: Option<&'a str>) -> Vec<Step> {
        self.holder = self.holder.or(upgrading);
        for member in self.members {
            match &member.disruption {
                Some(disruption) if disruption.action == MachineAction::Patch => {
                    self.advance_patch(member, disruption);
                }
                Some(disruption) if !self.has_running_operation(member, disruption) => {
                    self.release(member, disruption);
                }
                Some(_) | None => {}
            }
        }
        for operation in self.running.clone() {
            let status = self.advance_operation(operation);
            if status != operation.status {
                self.patch::<MachineOperation>(
                    operation.metadata.name.as_deref().unwrap_or_default(),
                    Some("status"),
                    json!({"status": status}),
                );
            }
        }
        self.steps
    }

    /// A machine that stays off no longer holds up others. It counts as unavailable.
    fn uses_budget(&self, member: &Member<'_>) -> bool {
        let started = member
            .disruption
            .as_ref()
            .filter(|disruption| disruption.step != DisruptionStep::Requested);
        started.is_some_and(|disruption| {
            member.is_healthy
                || disruption.action == MachineAction::Patch
                || self.has_running_operation(member, disruption)
        })
    }

    fn has_running_operation(&self, member: &Member<'_>, disruption: &Disruption) -> bool {
        self.running.iter().any(|operation| {
            operation.metadata.uid.as_ref() == Some(&disruption.operation)
                && list_remaining(operation).first() == Some(&member.name)
        })
    }

    /// Ends work that is finished or cancelled. A granted action cannot be taken back.
    fn release(&mut self, member: &Member<'_>, disruption: &Disruption) {
        if !disruption.ends_boot(self.read_boot_id(member)) && self.uncordon(member) {
            self.set_disruption(member, None);
        }
    }

    /// Grants a machine's requested config patch once the cluster can spare the machine. Clears a grant that has timed
    /// out, and the request of an unhealthy machine.
    fn advance_patch(&mut self, member: &Member<'a>, disruption: &Disruption) {
        if disruption.step == DisruptionStep::Granted {
            let annotation = self
                .find_machine(member)
                .and_then(|machine| machine.metadata.annotations.as_ref()?.get(PROGRESS));
            let progress = annotation
                .and_then(|text| serde_json::from_str::<PatchProgress>(text).ok())
                .unwrap_or_default();
            let limit =
                if progress.trial.is_some() { PATCH_TRIAL_TIMEOUT } else { PATCH_START_TIMEOUT };
            if elapsed(disruption.since, self.now) > limit {
                self.set_disruption(member, None);
            }
        } else if !member.is_healthy {
            self.set_disruption(member, None);
        } else if let Some(message) =
            self.describe_holder().or_else(|| self.find_obstacle(member, disruption.action))
        {
            self.set_disruption(member, Some(&Disruption { message, ..disruption.clone() }));
        } else {
            self.begin_step(member, disruption, DisruptionStep::Granted);
        }
    }

    /// Advances the reboot or shutdown of an operation's next machine, and returns the operation's new status. Waiting
    /// for other work on another machine does not count towards the timeout.
    fn advance_operation(&mut self, operation: &MachineOperation) -> MachineOperationStatus {
        let mut status = operation.status.clone();
        let final_status = |phase, message| MachineOperationStatus {
            phase,
            message,
            blocked_since: None,
            ..operation.status.clone()
        };
        let mut remaining = list_remaining(operation);
        if operation.spec.action == MachineAction::Remove {
            remaining.retain(|name| self.cache.named::<Machine>("", name).is_some());
        }
        let find_member = |name: &str| self.members.iter().find(|member| member.name == name);
        if let Some(name) = remaining.iter().find(|name| find_member(name).is_none()) {
            return final_status(OperationPhase::Failed, format!("there is no machine {name}"));
        }
        let Some(member) = remaining.first().and_then(|name| find_member(name)) else {
            return final_status(OperationPhase::Succeeded, String::new());
        };
        let blocked_since = status.blocked_since.take().unwrap_or(self.now.wall);
        let own_disruption = member
            .disruption
            .as_ref()
            .filter(|disruption| operation.metadata.uid.as_ref() == Some(&disruption.operation));
        let (progress, since): (Progress, Timestamp) = if let Some(disruption) = own_disruption {
            (self.advance_machine(member, disruption, &operation.spec), disruption.since)
        } else if let Some(message) = self.describe_holder() {
            return MachineOperationStatus { message, ..status };
        } else if let Some(message) = self.find_shutdown_obstacle(operation, &remaining) {
            return final_status(OperationPhase::Failed, message);
        } else {
            status.blocked_since = Some(blocked_since);
            (self.start(member, operation), blocked_since)
        };
        let limit = Duration::from_secs(
            operation.spec.timeout_seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS).into(),
        );
        match progress {
            Progress::Waiting(message) if elapsed(since, self.now) > limit => {
                return final_status(OperationPhase::TimedOut, message);
            }
            Progress::Waiting(message) => status.message = message,
            Progress::Advanced => {}
            Progress::Refused(Refusal { message, risks }) => {
                let failed = final_status(OperationPhase::Failed, message);
                return MachineOperationStatus { unaccepted_risks: risks, ..failed };
            }
            Progress::Done => status.done.push(member.name.to_owned()),
        }
        status
    }

    fn find_shutdown_obstacle(
        &self,
        operation: &MachineOperation,
        remaining: &[&str],
    ) -> Option<String> {
        let action = operation.spec.action;
        if action != MachineAction::Shutdown {
            return None;
        }
        budget::find_quorum_obstacle(self.members, remaining, action)
    }

    /// Starts to drain a machine for an operation, unless the cluster cannot spare it yet.
    fn start(&mut self, member: &Member<'a>, operation: &MachineOperation) -> Progress {
        let name = member.name;
        let action = operation.spec.action;
        if let Err(refusal) = self.check_removal(member, &operation.spec) {
            return Progress::Refused(refusal);
        }
        let is_ready = member.is_steady() || is_known_to_be_off(member, &operation.spec);
        let unready = (!is_ready).then(|| format!("{name} is not Ready"));
        if let Some(obstacle) =
            unready.or_else(|| self.find_operation_obstacle(member, &operation.spec))
        {
            return Progress::Waiting(format!("waiting until {name} can be spared: {obstacle}"));
        }
        let disruption = Disruption {
            action,
            operation: operation.metadata.uid.clone().unwrap_or_default(),
            serving: pacing::measure(self.cache, name),
            may_lower_voters: operation.spec.accepted_risks.contains(&RemovalRisk::FewerVoters),
            ..Disruption::default()
        };
        self.begin_step(member, &disruption, DisruptionStep::Draining)
    }

    /// Moves a machine's reboot or shutdown to its next step (drain, action, recovery of its workloads), or reports
    /// what the current step waits for.
    fn advance_machine(
        &mut self,
        member: &Member<'a>,
        disruption: &Disruption,
        spec: &MachineOperationSpec,
    ) -> Progress {
        let name = member.name;
        let is_same_boot = disruption.boot == self.read_boot_id(member);
        let obstacle = match (disruption.step, disruption.action) {
            (DisruptionStep::Requested | DisruptionStep::Draining, _) => {
                if let Some(refusal) = self.find_loss_of_successor(member, disruption, spec) {
                    return Progress::Refused(refusal);
                }
                match self.drain(member, disruption, spec) {
                    Some(obstacle) => Some(format!("draining {name}: {obstacle}")),
                    // A volume may have been created during the drain.
                    None => {
                        return match self.check_removal(member, spec) {
                            Ok(()) => self.begin_step(member, disruption, DisruptionStep::Granted),
                            Err(refusal) => Progress::Refused(refusal),
                        };
                    }
                }
            }
            (DisruptionStep::Granted, MachineAction::Remove) => {
                if !(member.is_healthy && is_same_boot) {
                    self.delete::<Node>(name);
                    self.delete::<Machine>(name);
                }
                Some(format!("{name} is shutting down"))
            }
            (DisruptionStep::Granted, MachineAction::Shutdown) => {
                (member.is_healthy && is_same_boot).then(|| format!("{name} is shutting down"))
            }
            (DisruptionStep::Granted, _)
                if is_same_boot || !member.is_healthy || !self.uncordon(member) =>
            {
                Some(format!("{name} is rebooting"))
            }
            (DisruptionStep::Granted, _) => {
                return self.begin_step(member, disruption, DisruptionStep::Recovering);
            }
            (DisruptionStep::Recovering, _) => self.build_pace(member, disruption).find_wait(),
        };
        obstacle.map_or(Progress::Done, Progress::Waiting)
    }

    /// Cordons a machine and evicts its pods. Returns what the drain still waits for, or `None` once it is complete.
    fn drain(
        &mut self,
        member: &Member<'_>,
        disruption: &Disruption,
        spec: &MachineOperationSpec,
    ) -> Option<String> {
        if is_known_to_be_off(member, spec) {
            return self.find_removal_wait(member, spec);
        } else if !member.is_healthy {
            return Some("it is not Ready".to_owned());
        } else if member.cordon == Cordon::No {
            let boot = self.read_boot_id(member);
            self.patch::<Node>(member.name, None, json!({"metadata": {"annotations": {CORDONED_IN_BOOT: boot}}, "spec": {"unschedulable": true}}));
            return Some("it is being cordoned".to_owned());
        }
        let mut state = drain::compute_state(self.cache, member.name);
        if spec.stop_in_place {
            state.stop_in_place(elapsed(disruption.since, self.now));
        }
        let pace = self.build_pace(member, disruption);
        let (evictions, _) = pace.select_evictions(state.list_evictions());
        self.steps.extend(evictions.into_iter().map(|(pod, uid)| Step::Evict { pod, uid }));
        let remaining =
            (state.remaining_count > 0).then(|| format!("{} pods remain", state.remaining_count));
        let first_wait = state.list_waits().next().cloned();
        first_wait
            .or_else(|| pace.find_wait())
            .or(remaining)
            .or_else(|| self.find_operation_obstacle(member, spec))
            .or_else(|| self.find_removal_wait(member, spec))
    }

    fn build_pace<'d>(&self, member: &Member<'_>, disruption: &'d Disruption) -> pacing::Pace<'d>
    where
        'a: 'd,
    {
        pacing::Pace {
            cache: self.cache,
            baseline: &disruption.serving,
            waited: elapsed(disruption.since, self.now),
            is_cordoned: member.cordon != Cordon::No,
            is_skipped: self.running.iter().any(|operation| {
                operation.metadata.uid.as_ref() == Some(&disruption.operation)
                    && pacing::skips_waits(&operation.metadata)
            }),
        }
    }

    fn as_removal<'s>(
        &'s self,
        member: &'s Member<'s>,
        spec: &'s MachineOperationSpec,
    ) -> Option<Removal<'s>> {
        let Self { cache, members, .. } = *self;
        let removal = Removal { cache, members, member, accepted: &spec.accepted_risks };
        (spec.action == MachineAction::Remove).then_some(removal)
    }

    fn check_removal(
        &self,
        member: &Member<'_>,
        spec: &MachineOperationSpec,
    ) -> Result<(), Refusal> {
        self.as_removal(member, spec).map_or(Ok(()), |removal| removal.check())
    }

    /// The machine that was to take a vote over may fail, or take another one. The vote would then never move.
    fn find_loss_of_successor(
        &self,
        member: &Member<'_>,
        disruption: &Disruption,
        spec: &MachineOperationSpec,
    ) -> Option<Refusal> {
        if elapsed(disruption.since, self.now) < SUCCESSION_TIME {
            return None;
        }
        let refusal = self.check_removal(member, spec).err()?;
        refusal.risks.contains(&RemovalRisk::FewerVoters).then_some(refusal)
    }

    fn find_removal_wait(
        &self,
        member: &Member<'_>,
        spec: &MachineOperationSpec,
    ) -> Option<String> {
        self.as_removal(member, spec)?.find_wait()
    }

    fn describe_holder(&self) -> Option<String> {
        self.holder.map(|name| format!("waiting for other work on {name}"))
    }

    fn find_obstacle(&self, member: &Member<'_>, action: MachineAction) -> Option<String> {
        budget::find_quorum_obstacle(self.members, &[member.name], action)
            .or_else(|| budget::find_volume_obstacle(self.cache, self.members, member.name))
    }

    /// Like [`Self::find_obstacle`]. A shutdown also waits for volumes that are stored only on the machine, unless their
    /// pods may stop in place.
    fn find_operation_obstacle(
        &self,
        member: &Member<'_>,
        spec: &MachineOperationSpec,
    ) -> Option<String> {
        if spec.action == MachineAction::Remove {
            // The removal itself waits for the replicas.
            return budget::find_quorum_obstacle(self.members, &[member.name], spec.action);
        }
        let keeps_only_copies = spec.action == MachineAction::Shutdown && !spec.stop_in_place;
        self.find_obstacle(member, spec.action).or_else(|| {
            keeps_only_copies.then(|| budget::find_only_copy(self.cache, member.name)).flatten()
        })
    }

    /// Records on the Machine that its disruption has reached `step`. Other machines wait from now on.
    fn begin_step(
        &mut self,
        member: &Member<'a>,
        disruption: &Disruption,
        step: DisruptionStep,
    ) -> Progress {
        self.holder = Some(member.name);
        let next = Disruption {
            step,
            since: self.now.wall,
            boot: self.read_boot_id(member).to_owned(),
            message: String::new(),
            ..disruption.clone()
        };
        self.set_disruption(member, Some(&next));
        Progress::Advanced
    }

    /// Returns whether the cordon for this work is gone.
    fn uncordon(&mut self, member: &Member<'_>) -> bool {
        let annotations =
            self.cache.node(member.name).and_then(|node| node.metadata.annotations.as_ref());
        let is_cordoned =
            annotations.is_some_and(|annotations| annotations.contains_key(CORDONED_IN_BOOT));
        if is_cordoned {
            self.patch::<Node>(member.name, None, json!({"metadata": {"annotations": {CORDONED_IN_BOOT: null}}, "spec": {"unschedulable": null}}));
        }
        !is_cordoned
    }

    fn set_disruption(&mut self, member: &Member<'_>, disruption: Option<&Disruption>) {
        if member.disruption.as_ref() != disruption {
            self.patch::<Machine>(member.name, None, json!({"metadata": {"annotations": {DISRUPTION: disruption.map(|disruption| json!(disruption).to_string())}}}));
        }
    }

    fn patch<T: Typed>(&mut self, name: &str, subresource: Option<&'static str>, patch: Value) {
        let object = self.cache.object(&ObjectKey::new(T::RESOURCE, "", name));
        self.steps.extend(object.map(|object| object.patch(subresource, patch)));
    }

    fn delete<T: Typed>(&mut self, name: &str) {
        let object = self.cache.object(&ObjectKey::new(T::RESOURCE, "", name));
        self.steps.extend(object.map(|object| object.delete(Propagation::Background)));
    }

    fn find_machine(&self, member: &Member<'_>) -> Option<&'a Machine> {
        self.cache.named::<Machine>("", member.name).map(|machine| &**machine)
    }

    fn read_boot_id(&self, member: &Member<'_>) -> &'a str {
        self.find_machine(member)
            .and_then(|machine| machine.status.as_ref()?.boot_id.as_deref())
            .unwrap_or_default()
    }
}

/// Whether a machine that is to be removed is not Ready, and the user has confirmed that it is off.
fn is_known_to_be_off(member: &Member<'_>, spec: &MachineOperationSpec) -> bool {
    spec.action == MachineAction::Remove
        && !member.is_healthy
        && spec.accepted_risks.contains(&RemovalRisk::Unreachable)
}

fn list_remaining(operation: &MachineOperation) -> Vec<&str> {
    operation
        .spec
        .machines
        .iter()
        .filter(|name| !operation.status.done.contains(name))
        .map(String::as_str)
        .collect()
}
