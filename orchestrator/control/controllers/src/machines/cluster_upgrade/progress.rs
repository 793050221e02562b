//! ClusterUpgrade status and conditions.

use podium_types::Now;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use podium_types::kinds::podium::cluster_upgrade::ClusterUpgradeStatus;
use podium_types::problem::UpgradeWait;

use super::fleet::{Cordon, MachinePhase, Member};
use super::planner::{Rollout, UpgradingMachine};

/// Condition type: the upgrade has work left.
pub(super) const PROGRESSING: &str = "Progressing";
/// Condition type: all healthy machines reached the version. It stays true when more machines appear.
pub(super) const DONE: &str = "Done";
/// Condition type: the upgrade failed on a machine, and the cluster is rolling back or has rolled back.
const FAILED: &str = "Failed";
/// The maximum number of wait reasons in the status, for readability.
const MAX_REASONS: usize = 10;

/// The `reason` and `message` of a condition.
#[derive(Clone, Copy)]
struct Reason<'a> {
    code: &'static str,
    message: &'a str,
}

impl Reason<'_> {
    fn without_message(code: &'static str) -> Self {
        Self { code, message: "" }
    }
}

/// Describes why a machine rejected an image.
pub(super) fn describe_refusal(member: &Member<'_>) -> String {
    let refusals = member.status.map(|status| &status.refusals).into_iter().flatten();
    let refusals: Vec<String> = refusals
        .map(|refusal| format!("{}: {}; {}", refusal.check, refusal.found, refusal.advice))
        .collect();
    UpgradeWait::Refused { machine: member.name, reasons: &refusals.join("; ") }.to_string()
}

/// Resets the conditions for a newly requested upgrade.
pub(super) fn mark_requested(mut status: ClusterUpgradeStatus, now: Now) -> ClusterUpgradeStatus {
    let reason = Reason::without_message("Asked");
    set_condition(&mut status, PROGRESSING, true, reason, now);
    set_condition(&mut status, DONE, false, reason, now);
    set_condition(&mut status, FAILED, false, reason, now);
    status
}

/// The status of an upgrade that has just failed on a machine.
pub(super) fn mark_failed(mut status: ClusterUpgradeStatus, now: Now) -> ClusterUpgradeStatus {
    let failure = describe_failure(&status);
    let reason = Reason::without_message("FellBack");
    set_condition(&mut status, DONE, false, reason, now);
    set_condition(&mut status, FAILED, true, Reason { message: &failure, ..reason }, now);
    status
}

fn describe_failure(status: &ClusterUpgradeStatus) -> String {
    let failed = status.failed.as_ref();
    failed.map(|failure| format!("{}: {}", failure.machine, failure.reason)).unwrap_or_default()
}

/// Computes the current status. `reasons` describes what blocks progress.
pub(super) fn report(
    rollout: &Rollout<'_>,
    mut status: ClusterUpgradeStatus,
    mut reasons: Vec<String>,
) -> ClusterUpgradeStatus {
    // During a rollback, `updated` still counts the machines that run the requested version.
    let phases = rollout
        .machines
        .iter()
        .map(|machine| machine.member.compute_phase(rollout.requested, rollout.generation));
    let updated = phases.filter(|phase| *phase == MachinePhase::UpToDate).count();
    status.machines = i32::try_from(rollout.machines.len()).unwrap_or(i32::MAX);
    status.updated = i32::try_from(updated).unwrap_or(i32::MAX);

    let mut unfinished: Vec<&UpgradingMachine<'_>> =
        rollout.machines.iter().filter(|machine| is_unfinished(rollout, machine)).collect();
    unfinished.sort_by_key(|machine| machine.member.name);
    reasons.extend(unfinished.iter().filter_map(|machine| describe_step(machine)));
    reasons.truncate(MAX_REASONS);
    status.waits_for = reasons;

    let is_over = unfinished.is_empty() && !rollout.lacks_image;
    let has_failed = status.failed.is_some();
    let failure = describe_failure(&status);
    let reason = Reason::without_message(match (has_failed, is_over) {
        (false, false) if rollout.lacks_image => "ImageMissing",
        (false, false) => "Upgrading",
        (false, true) => "Complete",
        (true, false) => "Returning",
        (true, true) => "Returned",
    });
    set_condition(&mut status, PROGRESSING, !is_over, reason, rollout.now);
    let is_done = is_true(&status, DONE) || (is_over && !has_failed);
    set_condition(&mut status, DONE, is_done, reason, rollout.now);
    set_condition(
        &mut status,
        FAILED,
        has_failed,
        Reason { message: &failure, ..reason },
        rollout.now,
    );
    status
}

/// Whether the rollout has to wait for a machine.
fn is_unfinished(rollout: &Rollout<'_>, machine: &UpgradingMachine<'_>) -> bool {
    let only_stages = !rollout.is_rollback && !rollout.upgrade.spec.applies();
    let stays_staged = only_stages && machine.phase == MachinePhase::Staged;
    let is_disrupted =
        machine.phase == MachinePhase::Booting || machine.member.cordon == Cordon::ByUpgrade;
    is_disrupted || (machine.is_pending && machine.member.is_healthy && !stays_staged)
}

/// Describes a machine's current upgrade step.
fn describe_step(machine: &UpgradingMachine<'_>) -> Option<String> {
    let version = &machine.target?.version;
    let name = machine.member.name;
    Some(match machine.phase {
        MachinePhase::Fetching => format!("{name} gets {version}"),
        MachinePhase::Booting => format!("{name} boots {version}"),
        MachinePhase::Staged if machine.member.cordon == Cordon::ByUpgrade => {
            format!("pods leave {name}")
        }
        MachinePhase::FellBack => {
            let message = machine.member.status.map_or("", |status| &status.message);
            let detail = &format!("{version} ({message}): update the ClusterUpgrade to retry");
            UpgradeWait::FellBack { machine: name, detail }.to_string()
        }
        MachinePhase::Idle
        | MachinePhase::Refused
        | MachinePhase::Staged
        | MachinePhase::UpToDate => {
            return None;
        }
    })
}

/// Whether the condition of type `kind` is true.
pub(super) fn is_true(status: &ClusterUpgradeStatus, kind: &str) -> bool {
    status.conditions.iter().any(|condition| condition.type_ == kind && condition.status == "True")
}

/// Replaces the condition of type `kind`. Its transition time changes only with its status.
fn set_condition(
    status: &mut ClusterUpgradeStatus,
    kind: &str,
    holds: bool,
    reason: Reason<'_>,
    now: Now,
) {
    let value = if holds { "True" } else { "False" };
    let index = status.conditions.iter().position(|condition| condition.type_ == kind);
    let previous = index.map(|index| status.conditions.remove(index));
    let since = match previous {
        Some(previous) if previous.status == value => previous.last_transition_time,
        Some(_) | None => Time(now.wall),
    };
    status.conditions.push(Condition {
        type_: kind.to_owned(),
        status: value.to_owned(),
        reason: reason.code.to_owned(),
        message: reason.message.to_owned(),
        last_transition_time: since,
        observed_generation: Some(status.observed_generation),
    });
}
