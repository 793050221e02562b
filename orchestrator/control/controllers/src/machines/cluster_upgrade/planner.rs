//! Rolling upgrade state machine. Decisions depend only on the current ClusterUpgrade and machines, so a new leader
//! resumes where the previous one stopped.
//!
//! ```text
//!            order            cordon, evict           order: boot                 uncordon
//!   Idle ───────────► Fetching ──► Staged ─────────────────────────► Booting ──► UpToDate
//!                        │                                              │
//!                        └──► Refused: nothing goes on                  └──► FellBack: all return to what they ran before
//! ```
//!
//! # Rules
//!
//! - The rollback version is persisted before any machine upgrades, and the decision to roll back before any machine
//!   rolls back.
//! - Nothing starts until there is an image for every machine's architecture.
//! - One canary for each image goes first: a machine that has the image, else a worker, else a voter. The others wait
//!   until the canaries are healthy and the channel's soak period has passed. The leader goes last.
//! - At most `maxUnavailable` machines are cordoned for the upgrade or down, and a voter only if all other voters are
//!   healthy.
//! - A machine whose [drain](super::drain) a PodDisruptionBudget blocks is [uncordoned](super::blocked_drains) after a
//!   while.
//! - After the upgrade has completed, a late machine that rolls back does not trigger a cluster-wide rollback.
//! - A machine instructed to boot is left alone until it reports the result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::kinds::podium::cluster_upgrade::{ClusterUpgradeStatus, OsFailure};
use podium_types::{ClusterUpgrade, Now, ObjectKey, OsOrder, OsRelease};

use super::blocked_drains::BlockedDrains;
use super::drain::DrainState;
use super::fleet::{Cordon, MachinePhase, Member};
use super::quorum::check_quorum_without;
use super::targets::{Targets, add_rollback_targets, most_common_release};
use super::{maintenance_window, progress};
use crate::planted_bugs::{self, Bug};
use crate::pod::elapsed;

/// Recheck interval for a blocked drain. Budget changes trigger a reconcile immediately, but a pod that disappears for
/// another reason does not.
const DRAIN_RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Lazily computes the drain state of one machine.
pub(super) type DrainLookup<'a> = dyn Fn(&str) -> DrainState + 'a;

/// The actions of one reconcile pass.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Decision {
    /// Desired OS versions, by machine name.
    pub(super) orders: Vec<(String, OsOrder)>,
    pub(super) cordon: Vec<String>,
    pub(super) uncordon: Vec<String>,
    /// Pods, with their uids.
    pub(super) evict: Vec<(ObjectKey, String)>,
    pub(super) status: ClusterUpgradeStatus,
    /// The requeue delay.
    pub(super) wake: Option<Duration>,
}

/// Decides the next actions of an upgrade.
pub(super) fn next(
    members: &[Member<'_>],
    upgrade: &ClusterUpgrade,
    now: Now,
    read_drain_state: &DrainLookup<'_>,
) -> Decision {
    let generation = upgrade.metadata.generation.unwrap_or_default();
    let observed = upgrade.status.clone().unwrap_or_default();
    let Some(requested) = Targets::from_spec(&upgrade.spec, members) else {
        let status = reset_status(observed, generation);
        return Decision { uncordon: list_left_cordoned(members), status, ..Decision::default() };
    };
    if observed.observed_generation != generation {
        let status = add_rollback_targets(reset_status(observed, generation), members, &requested);
        return Decision { status: progress::mark_requested(status, now), ..Decision::default() };
    }
    let has_completed = progress::is_true(&observed, progress::DONE);
    // A machine that had not reported its version when the upgrade was requested does so before it stages an image.
    if !has_completed {
        let status = add_rollback_targets(observed.clone(), members, &requested);
        if status != observed {
            return Decision { status, ..Decision::default() };
        }
    }
    let fell_back = |member: &&Member<'_>| {
        member.compute_phase(&requested, generation) == MachinePhase::FellBack
    };
    // A failure after the upgrade has completed affects only that machine: the version is known to work.
    if observed.failed.is_none()
        && !has_completed
        && let Some(member) = members.iter().find(fell_back)
    {
        let reason = member.status.map(|status| status.message.clone()).unwrap_or_default();
        let failed = Some(OsFailure { machine: member.name.to_owned(), reason });
        let status = ClusterUpgradeStatus { failed, ..observed };
        return Decision { status: progress::mark_failed(status, now), ..Decision::default() };
    }
    let is_rollback = observed.failed.is_some() && !planted_bugs::active(Bug::GoOnAfterFallback);
    let targets = match is_rollback {
        false => Some(requested.clone()),
        true if planted_bugs::active(Bug::ForgetWhatWasBefore) => {
            most_common_release(members, |_| true).map(Targets::All)
        }
        true => Targets::recorded_for_rollback(&observed, members),
    };
    let Some(targets) = targets else {
        let mut status = observed;
        status.waits_for = vec!["cannot roll back: the previous version is unknown".to_owned()];
        return Decision { uncordon: list_left_cordoned(members), status, ..Decision::default() };
    };
    let machines = sort_for_upgrade(members, &targets, &requested, generation, is_rollback);
    let missing_images = if is_rollback { Vec::new() } else { requested.missing(members) };
    // A machine of another architecture that joins after the upgrade has completed keeps its image and holds up no
    // other.
    let lacks_image = !missing_images.is_empty() && !has_completed;
    let rollout = Rollout {
        upgrade,
        generation,
        requested: &requested,
        missing_images,
        lacks_image,
        is_rollback,
        machines,
        now,
        read_drain_state,
    };
    rollout.decide(observed)
}

/// Returns an empty status for a generation, keeping only the conditions.
fn reset_status(previous: ClusterUpgradeStatus, generation: i64) -> ClusterUpgradeStatus {
    ClusterUpgradeStatus {
        observed_generation: generation,
        conditions: previous.conditions,
        ..ClusterUpgradeStatus::default()
    }
}

/// Machines still cordoned for an upgrade that has stopped.
pub(super) fn list_left_cordoned(members: &[Member<'_>]) -> Vec<String> {
    let is_left_cordoned =
        |member: &&Member<'_>| member.cordon == Cordon::ByUpgrade && member.is_steady();
    members.iter().filter(is_left_cordoned).map(|member| member.name.to_owned()).collect()
}

/// A machine and its progress towards the target release.
pub(super) struct UpgradingMachine<'a> {
    pub(super) member: &'a Member<'a>,
    /// The target release, unless there is none for the machine's architecture.
    pub(super) target: Option<&'a OsRelease>,
    pub(super) phase: MachinePhase,
    /// Whether the machine still has to move to the target release.
    pub(super) is_pending: bool,
}

impl UpgradingMachine<'_> {
    fn digest(&self) -> Option<&str> {
        self.target.map(|target| target.image.digest.as_str())
    }

    /// Whether the machine has the target release in either slot.
    fn has_image(&self) -> bool {
        self.target.is_some_and(|target| self.member.has_release(target))
    }

    /// Whether the machine is healthy and cordoned for the upgrade.
    fn is_serving_cordoned(&self) -> bool {
        self.member.cordon == Cordon::ByUpgrade && self.member.is_healthy
    }

    /// Whether the machine has staged the target release and still has to boot it.
    fn awaits_reboot(&self) -> bool {
        self.is_pending && self.phase == MachinePhase::Staged
    }

    fn has_started(&self) -> bool {
        match self.phase {
            MachinePhase::Fetching | MachinePhase::Refused | MachinePhase::Staged => {
                self.member.is_healthy
            }
            MachinePhase::Booting => true,
            MachinePhase::Idle | MachinePhase::FellBack | MachinePhase::UpToDate => false,
        }
    }

    fn may_start(&self) -> bool {
        self.member.is_healthy && self.phase == MachinePhase::Idle
    }
}

/// Returns all machines in upgrade order. `targets` differs from `requested` only during a rollback.
fn sort_for_upgrade<'a>(
    members: &'a [Member<'a>],
    targets: &'a Targets,
    requested: &Targets,
    generation: i64,
    is_rollback: bool,
) -> Vec<UpgradingMachine<'a>> {
    let machines = members.iter().map(|member| {
        let target = targets.release_for(member);
        let phase = member.compute_phase(targets, generation);
        // Only machines that have upgraded roll back.
        let needs_change =
            if is_rollback { requested.is_run_by(member) } else { phase != MachinePhase::UpToDate };
        let is_pending = target.is_some() && (needs_change || phase == MachinePhase::Booting);
        UpgradingMachine { member, target, phase, is_pending }
    });
    let mut machines: Vec<_> = machines.collect();
    machines.sort_by_key(|machine| {
        let member = machine.member;
        (member.is_leader, !machine.has_image(), member.is_voter, member.name)
    });
    machines
}

/// An upgrade or rollback in progress.
pub(super) struct Rollout<'a> {
    pub(super) upgrade: &'a ClusterUpgrade,
    pub(super) generation: i64,
    /// The releases that the spec requests, even during a rollback.
    pub(super) requested: &'a Targets,
    /// Messages about architectures without an image.
    missing_images: Vec<String>,
    /// Whether a missing image blocks the upgrade.
    pub(super) lacks_image: bool,
    pub(super) is_rollback: bool,
    /// All machines, in upgrade order.
    pub(super) machines: Vec<UpgradingMachine<'a>>,
    pub(super) now: Now,
    read_drain_state: &'a DrainLookup<'a>,
}

/// How far a machine is told to go with its target release.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OrderKind {
    /// Write the release to the inactive slot, without rebooting.
    Stage,
    /// Stage the release and reboot into it.
    Boot,
}

/// The machines that may start upgrading.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextMachines<'a> {
    All,
    Canary(&'a str),
    None,
}

impl NextMachines<'_> {
    fn includes(self, member: &Member<'_>) -> bool {
        self == NextMachines::All || self == NextMachines::Canary(member.name)
    }
}

/// Messages for the conditions that block progress, the requeue delay, and the drains that budgets block.
struct WaitReasons {
    reasons: Vec<String>,
    wake: Option<Duration>,
    blocked_drains: BlockedDrains,
}

impl WaitReasons {
    fn add_drain(&mut self, name: &str, state: &DrainState) {
        for reason in state.list_waits() {
            self.add(format!("{name}: {reason}"), Some(DRAIN_RECHECK_INTERVAL));
        }
    }

    fn add(&mut self, reason: String, wake: Option<Duration>) {
        self.reasons.push(reason);
        self.wake = self.wake.into_iter().chain(wake).min();
    }
}

/// The numbers of healthy machines that have an image, and that are fetching it.
#[derive(Default)]
struct Transfers {
    sources: usize,
    fetching: usize,
}

impl Rollout<'_> {
    /// Decides which machines fetch the image, are drained, rebooted or uncordoned in this pass, and computes the new
    /// status. `status.first_at` records when the canaries finished, which starts the soak period.
    fn decide(&self, mut status: ClusterUpgradeStatus) -> Decision {
        let mut decision = Decision::default();
        status.blocked_since.retain(|name, _| {
            self.machines
                .iter()
                .any(|machine| machine.member.name == name && machine.awaits_reboot())
        });
        let blocked_drains = BlockedDrains::new(status.blocked_since.clone(), self.now);
        let mut waits = WaitReasons { reasons: Vec::new(), wake: None, blocked_drains };
        let any_upgraded =
            self.machines.iter().any(|machine| machine.phase == MachinePhase::UpToDate);
        if !self.is_rollback
            && any_upgraded
            && self.find_canary().is_none()
            && status.first_at.is_none()
        {
            status.first_at = Some(Time(self.now.wall));
        }
        for refused in self.machines.iter().filter(|machine| machine.phase == MachinePhase::Refused)
        {
            waits.add(progress::describe_refusal(refused.member), None);
        }
        let is_blocked = !waits.reasons.is_empty() || self.lacks_image;
        waits.reasons.extend_from_slice(&self.missing_images);
        let next = self.choose_next_machines(&status, &mut waits);
        self.order_fetches(next, is_blocked, &mut decision);
        let mut draining = Vec::new();
        if self.is_rollback || self.upgrade.spec.applies() {
            let budget = self.continue_drains(next, &mut decision, &mut waits, &mut draining);
            if !is_blocked {
                self.start_drains(next, budget, &mut decision, &mut waits);
            }
        }
        if !planted_bugs::active(Bug::LeaveCordoned) {
            let cordoned = self.list_cordoned_not_booting().map(|machine| machine.member.name);
            decision.uncordon =
                cordoned.filter(|name| !draining.contains(name)).map(str::to_owned).collect();
        }
        decision.wake = waits.wake;
        status.blocked_since = waits.blocked_drains.into_times();
        decision.status = progress::report(self, status, waits.reasons);
        decision
    }

    /// Returns the healthy machines that are cordoned for the upgrade and not rebooting. Each is either drained or
    /// uncordoned.
    fn list_cordoned_not_booting(&self) -> impl Iterator<Item = &UpgradingMachine<'_>> {
        self.machines.iter().filter(|machine| {
            machine.is_serving_cordoned() && machine.phase != MachinePhase::Booting
        })
    }

    /// Determines which machines may start upgrading: only the canary while an image is untested, none during the soak
    /// period, and all after it.
    fn choose_next_machines(
        &self,
        status: &ClusterUpgradeStatus,
        waits: &mut WaitReasons,
    ) -> NextMachines<'_> {
        if !self.is_rollback {
            if let Some(canary) = self.find_canary() {
                return NextMachines::Canary(canary);
            }
            if !self.machines.iter().any(|machine| self.proves_image(machine)) {
                return NextMachines::None;
            }
        }
        let remaining = self.remaining_soak(status);
        if remaining.is_zero() {
            return NextMachines::All;
        }
        let reason = "waiting until the first machine has run the new version for long enough";
        waits.add(reason.to_owned(), Some(remaining));
        NextMachines::None
    }

    /// Whether a machine shows that its image works.
    fn proves_image(&self, machine: &UpgradingMachine<'_>) -> bool {
        match machine.phase {
            MachinePhase::UpToDate => true,
            MachinePhase::Staged => !self.upgrade.spec.applies(),
            MachinePhase::Idle
            | MachinePhase::Fetching
            | MachinePhase::Refused
            | MachinePhase::Booting
            | MachinePhase::FellBack => false,
        }
    }

    /// The machine that is next to try an image that has not worked anywhere yet.
    fn find_canary(&self) -> Option<&str> {
        let proofs = self.machines.iter().filter(|machine| self.proves_image(machine));
        let proven: BTreeSet<&str> = proofs.filter_map(UpgradingMachine::digest).collect();
        let unproven = || {
            self.machines
                .iter()
                .filter(|machine| machine.digest().is_some_and(|digest| !proven.contains(digest)))
        };
        // Several machines have begun if the canary was unreachable for a while. The one that is furthest along keeps
        // the turn.
        let started = unproven().filter(|machine| machine.has_started());
        let furthest = started.min_by_key(|machine| {
            (machine.phase != MachinePhase::Booting, machine.member.cordon != Cordon::ByUpgrade)
        });
        let canary = furthest.or_else(|| unproven().find(|machine| machine.may_start()))?;
        Some(canary.member.name)
    }

    /// The canary's remaining soak time. Applies only to newer versions from a release channel.
    fn remaining_soak(&self, status: &ClusterUpgradeStatus) -> Duration {
        let spec = &self.upgrade.spec;
        let Some(channel) = &spec.channel else { return Duration::ZERO };
        if !spec.applies() || self.is_rollback {
            return Duration::ZERO;
        }
        let target = OsRelease { version: spec.version.clone(), ..OsRelease::default() };
        if status.before.as_ref().is_some_and(|before| !target.is_later_than(before)) {
            return Duration::ZERO;
        }
        let soaked = status.first_at.as_ref().map(|at| elapsed(at.0, self.now));
        let soak_period = Duration::from_secs(3600 * u64::from(channel.hours()));
        soak_period.saturating_sub(soaked.unwrap_or_default())
    }

    /// Instructs machines to fetch the image. Each machine that has it serves one peer at a time.
    fn order_fetches(&self, next: NextMachines<'_>, is_blocked: bool, decision: &mut Decision) {
        let serving = || self.machines.iter().filter(|machine| machine.member.is_healthy);
        let mut transfers_by_digest = BTreeMap::<_, Transfers>::new();
        for machine in serving() {
            let transfers = transfers_by_digest.entry(machine.digest()).or_default();
            transfers.sources += usize::from(machine.has_image());
            transfers.fetching += usize::from(machine.phase == MachinePhase::Fetching);
        }
        for machine in serving().filter(|machine| machine.is_pending) {
            let transfers = transfers_by_digest.entry(machine.digest()).or_default();
            let starts =
                machine.phase == MachinePhase::Idle && next.includes(machine.member) && !is_blocked;
            let has_free_source = transfers.fetching < transfers.sources.max(1);
            // A machine that declined to reboot keeps the release staged until it can.
            let declined_reboot = machine.phase == MachinePhase::Refused
                && machine.member.order.is_some_and(|order| order.boot);
            if starts && (machine.has_image() || has_free_source) {
                transfers.fetching += usize::from(!machine.has_image());
                decision.orders.extend(self.build_order(machine, OrderKind::Stage));
            } else if declined_reboot {
                decision.orders.extend(self.build_order(machine, OrderKind::Stage));
            }
        }
    }

    /// Returns a machine's name and the order for its target release, or `None` if it has no target.
    fn build_order(
        &self,
        machine: &UpgradingMachine<'_>,
        kind: OrderKind,
    ) -> Option<(String, OsOrder)> {
        let OsRelease { version, image } = machine.target?.clone();
        let boot = kind == OrderKind::Boot;
        let accepted_losses = self.upgrade.spec.accepted_losses.clone();
        let order = OsOrder { version, image, boot, generation: self.generation, accepted_losses };
        Some((machine.member.name.to_owned(), order))
    }

    /// Continues draining cordoned machines within `maxUnavailable`, and adds their names to `draining`. Returns how
    /// many more may become unavailable.
    fn continue_drains<'a>(
        &'a self,
        next: NextMachines<'_>,
        decision: &mut Decision,
        waits: &mut WaitReasons,
        draining: &mut Vec<&'a str>,
    ) -> usize {
        let booting =
            self.machines.iter().filter(|machine| machine.phase == MachinePhase::Booting).count();
        // Zero, except in the simulator's test with this injected bug.
        let planted_excess = usize::from(planted_bugs::active(Bug::TakeTwoVoters));
        let mut budget =
            (self.upgrade.spec.unavailable_limit() + planted_excess).saturating_sub(booting);
        for machine in self.list_cordoned_not_booting().filter(|machine| machine.awaits_reboot()) {
            // While this machine was down, another may have used up the budget or become the canary.
            if budget == 0 || !next.includes(machine.member) {
                continue;
            }
            let name = machine.member.name;
            let state = self.track_drain(name, waits);
            if state.is_blocked() && waits.blocked_drains.has_expired(name) {
                waits.add_drain(name, &state);
                continue;
            }
            budget -= 1;
            draining.push(name);
            self.drain(machine, &state, decision, waits);
        }
        let awaiting_uncordon = self.list_cordoned_not_booting().count() - draining.len();
        budget.saturating_sub(awaiting_uncordon)
    }

    /// Cordons up to `budget` further machines that have staged the release, within the maintenance window. A machine
    /// is skipped if quorum or a volume forbids it, and the leader goes last.
    fn start_drains(
        &self,
        next: NextMachines<'_>,
        budget: usize,
        decision: &mut Decision,
        waits: &mut WaitReasons,
    ) {
        let mut candidates = self
            .machines
            .iter()
            .filter(|machine| machine.awaits_reboot() && machine.member.is_healthy)
            .filter(|machine| {
                machine.member.cordon != Cordon::ByUpgrade && next.includes(machine.member)
            })
            .peekable();
        if budget == 0 || candidates.peek().is_none() {
            return;
        }
        if let Some(channel) = &self.upgrade.spec.channel {
            let opens_in = maintenance_window::opens_in(&channel.windows, self.now.wall);
            if !opens_in.is_zero() {
                waits.add("waiting for the next reboot window".to_owned(), Some(opens_in));
                return;
            }
        }
        let mut started: Vec<&str> = Vec::new();
        for machine in candidates {
            if started.len() == budget {
                return;
            }
            let name = machine.member.name;
            // A canary that has since become the leader continues, because all others wait for it.
            if machine.member.is_leader && next == NextMachines::All && self.others_are_due() {
                continue;
            }
            if let Err(reason) = self.check_quorum_with(machine.member, &started) {
                waits.add(format!("{name}: {reason}"), None);
                continue;
            }
            if machine.member.cordon == Cordon::External {
                let state = self.track_drain(name, waits);
                self.drain(machine, &state, decision, waits);
            } else {
                let mut state = (self.read_drain_state)(name);
                if self.upgrade.spec.stop_in_place {
                    state.stop_in_place(Duration::MAX);
                }
                let must_wait = state.is_blocked() && waits.blocked_drains.is_backing_off();
                if must_wait || !state.obstacles.is_empty() {
                    waits.add_drain(name, &state);
                    continue;
                }
                waits.blocked_drains.forget(name);
                decision.cordon.push(name.to_owned());
            }
            started.push(name);
        }
    }

    /// Returns the state of a cordoned machine's drain, and records whether a budget blocks it.
    fn track_drain(&self, name: &str, waits: &mut WaitReasons) -> DrainState {
        let mut state = (self.read_drain_state)(name);
        if !state.is_blocked() {
            waits.blocked_drains.forget(name);
            return state;
        }
        let blocked_for = waits.blocked_drains.record(name);
        if self.upgrade.spec.stop_in_place {
            state.stop_in_place(blocked_for);
        }
        state
    }

    /// Evicts a machine's pods. Once none remain and the quorum tolerates its reboot, orders it to boot its target
    /// release.
    fn drain(
        &self,
        machine: &UpgradingMachine<'_>,
        state: &DrainState,
        decision: &mut Decision,
        waits: &mut WaitReasons,
    ) {
        let member = machine.member;
        let ignores_budget = planted_bugs::active(Bug::BootWhileBlocked) && state.is_blocked();
        if state.remaining_count > 0 && !ignores_budget {
            decision.evict.extend(state.list_evictions());
            waits.add_drain(member.name, state);
            return;
        }
        if let Err(reason) = self.check_quorum(member) {
            waits.add(format!("{}: {reason}", member.name), None);
            return;
        }
        if let Some(order) = self.build_order(machine, OrderKind::Boot) {
            decision.orders.push(order);
        }
    }

    /// Whether any healthy machine other than the leader still has to upgrade.
    fn others_are_due(&self) -> bool {
        let mut others = self
            .machines
            .iter()
            .filter(|machine| machine.member.is_healthy && !machine.member.is_leader);
        others.any(|machine| machine.is_pending && machine.phase != MachinePhase::FellBack)
    }

    /// Checks that quorum tolerates a machine's reboot. Voters that the upgrade has cordoned count as unavailable.
    fn check_quorum(&self, member: &Member<'_>) -> Result<(), String> {
        self.check_quorum_with(member, &[])
    }

    /// Like [`Self::check_quorum`], but the machines in `going_down` count as unavailable too.
    fn check_quorum_with(&self, member: &Member<'_>, going_down: &[&str]) -> Result<(), String> {
        if planted_bugs::active(Bug::TakeTwoVoters) {
            return Ok(());
        }
        let is_available = |voter: &Member<'_>| {
            voter.is_steady()
                && voter.cordon != Cordon::ByUpgrade
                && !going_down.contains(&voter.name)
        };
        let voters =
            self.machines.iter().map(|machine| machine.member).filter(|member| member.is_voter);
        let voters: Vec<_> =
            voters.map(|voter| (voter.name.to_owned(), is_available(voter))).collect();
        check_quorum_without(member.name, &voters)
    }
}
