//! Rolling upgrade state machine. Decisions depend only on the current ClusterUpgrade and machines, so a new leader resumes where the
//! previous one stopped.
//!
//! ```text
//!            order            cordon, evict           order: boot                 uncordon
//!   Idle ───────────► Fetching ──► Staged ─────────────────────────► Booting ──► There
//!                        │                                              │
//!                        └──► Refused: nothing goes on                  └──► FellBack: all return to what they ran before
//! ```
//!
//! # Rules
//!
//! - The rollback version is persisted before any machine upgrades, and the decision to roll back before any machine rolls back.
//! - Nothing starts until there is an image for every machine's architecture.
//! - One canary for each image goes first: a machine that has the image, else a worker, else a voter. The others wait until the canaries are
//!   healthy and the channel's soak period has passed. The leader goes last.
//! - At most `maxUnavailable` machines are cordoned for the upgrade or down, and a voter only if all other voters are healthy.
//! - A machine is not cordoned while a PodDisruptionBudget blocks eviction of its pods.
//! - After the upgrade has completed, a late machine that rolls back does not trigger a cluster-wide rollback.
//! - A machine instructed to boot is left alone until it reports the result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::kinds::podium::cluster_upgrade::{ClusterUpgradeStatus, OsFailure};
use podium_types::{ClusterUpgrade, Now, ObjectKey, OsOrder, OsRelease};

use super::drain::DrainState;
use super::fleet::{Cordon, MachinePhase, Member};
use super::quorum::can_spare;
use super::targets::{Targets, add_rollback_targets, most_common_release};
use super::{maintenance_window, progress};
use crate::planted_bugs::{self, Bug};
use crate::pod::elapsed;

/// Recheck interval for a blocked drain. Budget changes trigger a reconcile immediately, but a pod that disappears for another reason does
/// not.
const DRAIN_RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Lazily computes the drain state of one machine.
pub(super) type Lookup<'a> = dyn Fn(&str) -> DrainState + 'a;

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
    leaving: &Lookup<'_>,
) -> Decision {
    let generation = upgrade.metadata.generation.unwrap_or_default();
    let known = upgrade.status.clone().unwrap_or_default();
    let Some(wanted) = Targets::wanted(&upgrade.spec, members) else {
        let conditions = known.conditions;
        let status = ClusterUpgradeStatus {
            observed_generation: generation,
            conditions,
            ..ClusterUpgradeStatus::default()
        };
        return Decision { uncordon: left_behind(members), status, ..Decision::default() };
    };
    if known.observed_generation != generation {
        let status = ClusterUpgradeStatus {
            observed_generation: generation,
            conditions: known.conditions,
            ..ClusterUpgradeStatus::default()
        };
        let status = add_rollback_targets(status, members, &wanted);
        return Decision { status: progress::begun(status, now), ..Decision::default() };
    }
    // A machine that had not reported its version when the upgrade was requested does so before it stages an image.
    if !progress::is_true(&known, progress::DONE) {
        let status = add_rollback_targets(known.clone(), members, &wanted);
        if status != known {
            return Decision { status, ..Decision::default() };
        }
    }
    let fell = |member: &&Member<'_>| member.place(&wanted, generation) == MachinePhase::FellBack;
    // A failure after the upgrade has completed affects only that machine: the version is known to work.
    if known.failed.is_none()
        && !progress::is_true(&known, progress::DONE)
        && let Some(member) = members.iter().find(fell)
    {
        let reason = member.status.map(|status| status.message.clone()).unwrap_or_default();
        let failed = Some(OsFailure { machine: member.name.to_owned(), reason });
        let status = ClusterUpgradeStatus { failed, ..known };
        return Decision { status: progress::failed(status, now), ..Decision::default() };
    }
    let is_rollback = known.failed.is_some() && !planted_bugs::active(Bug::GoOnAfterFallback);
    let goal = match is_rollback {
        false => Some(wanted.clone()),
        true if planted_bugs::active(Bug::ForgetWhatWasBefore) => {
            most_common_release(members, |_| true).map(Targets::All)
        }
        true => Targets::before(&known, members),
    };
    let Some(goal) = goal else {
        let mut status = known;
        status.waits_for = vec!["cannot roll back: the previous version is unknown".to_owned()];
        return Decision { uncordon: left_behind(members), status, ..Decision::default() };
    };
    let line = line(members, &goal, &wanted, (generation, is_rollback));
    let missing = if is_rollback { Vec::new() } else { wanted.missing(members) };
    // A machine of another architecture that joins after the upgrade has completed keeps its image and holds up no other.
    let lacks_image = !missing.is_empty() && !progress::is_true(&known, progress::DONE);
    let course = Rollout {
        upgrade,
        generation,
        wanted: &wanted,
        missing,
        lacks_image,
        is_rollback,
        line,
        now,
        leaving,
    };
    course.decide(known)
}

/// Machines still cordoned for an upgrade that has stopped.
pub(super) fn left_behind(members: &[Member<'_>]) -> Vec<String> {
    let left = |member: &&Member<'_>| member.cordon == Cordon::Ours && member.is_steady();
    members.iter().filter(left).map(|member| member.name.to_owned()).collect()
}

/// A machine and its progress towards the target release.
pub(super) struct UpgradingMachine<'a> {
    pub(super) member: &'a Member<'a>,
    /// The target release, unless there is none for the machine's architecture.
    pub(super) goal: Option<&'a OsRelease>,
    pub(super) place: MachinePhase,
    /// Whether the machine still has to move to the target release.
    pub(super) is_due: bool,
}

impl UpgradingMachine<'_> {
    fn digest(&self) -> Option<&str> {
        self.goal.map(|goal| goal.image.digest.as_str())
    }

    fn has_goal(&self) -> bool {
        self.goal.is_some_and(|goal| self.member.has(goal))
    }
}

/// Returns all machines in upgrade order.
fn line<'a>(
    members: &'a [Member<'a>],
    goals: &'a Targets,
    wanted: &Targets,
    (generation, is_rollback): (i64, bool),
) -> Vec<UpgradingMachine<'a>> {
    let traveller = |member: &'a Member<'a>| {
        let (goal, place) = (goals.of(member), member.place(goals, generation));
        // Only machines that have upgraded roll back.
        let is_due =
            if is_rollback { wanted.is_run_by(member) } else { place != MachinePhase::UpToDate };
        let is_due = goal.is_some() && (is_due || place == MachinePhase::Booting);
        UpgradingMachine { member, goal, place, is_due }
    };
    let mut line: Vec<_> = members.iter().map(traveller).collect();
    line.sort_by_key(|it| (it.member.leads, !it.has_goal(), it.member.votes, it.member.name));
    line
}

/// An upgrade or rollback in progress.
pub(super) struct Rollout<'a> {
    pub(super) upgrade: &'a ClusterUpgrade,
    pub(super) generation: i64,
    pub(super) wanted: &'a Targets,
    /// Messages about architectures without an image.
    missing: Vec<String>,
    /// Whether a missing image blocks the upgrade.
    pub(super) lacks_image: bool,
    pub(super) is_rollback: bool,
    pub(super) line: Vec<UpgradingMachine<'a>>,
    pub(super) now: Now,
    leaving: &'a Lookup<'a>,
}

/// The machines that may start upgrading.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NextMachines<'a> {
    Everybody,
    /// Only the canary.
    Of(&'a str),
    Nobody,
}

impl NextMachines<'_> {
    fn is_of(self, member: &Member<'_>) -> bool {
        self == NextMachines::Everybody || self == NextMachines::Of(member.name)
    }
}

/// Messages for the conditions that block progress, and the requeue delay.
#[derive(Default)]
struct WaitReasons {
    reasons: Vec<String>,
    wake: Option<Duration>,
}

impl WaitReasons {
    fn add(&mut self, reason: String, wake: Option<Duration>) {
        self.reasons.push(reason);
        self.wake = self.wake.into_iter().chain(wake).min();
    }
}

impl Rollout<'_> {
    fn decide(&self, mut status: ClusterUpgradeStatus) -> Decision {
        let (mut decision, mut waits) = (Decision::default(), WaitReasons::default());
        let is_there = self.line.iter().any(|it| it.place == MachinePhase::UpToDate);
        if !self.is_rollback && is_there && self.canary().is_none() && status.first_at.is_none() {
            status.first_at = Some(Time(self.now.wall));
        }
        for refused in self.line.iter().filter(|it| it.place == MachinePhase::Refused) {
            waits.add(progress::refusal(refused.member), None);
        }
        let is_refused = !waits.reasons.is_empty() || self.lacks_image;
        waits.reasons.extend_from_slice(&self.missing);
        let turn = self.turn(&status, &mut waits);
        self.order(turn, is_refused, &mut decision);
        let mut keep = Vec::new();
        if self.is_rollback || self.upgrade.spec.applies() {
            let budget = self.continue_drains(turn, &mut decision, &mut waits, &mut keep);
            if !is_refused {
                self.take_down(turn, budget, &mut decision, &mut waits);
            }
        }
        if !planted_bugs::active(Bug::LeaveCordoned) {
            let back = self.line.iter().map(|it| (it.member, it.place));
            let back = back.filter(|(member, place)| {
                let is_ours = member.cordon == Cordon::Ours && member.serves;
                is_ours && *place != MachinePhase::Booting && !keep.contains(&member.name)
            });
            decision.uncordon = back.map(|(member, _)| member.name.to_owned()).collect();
        }
        decision.wake = waits.wake;
        decision.status = progress::report(self, status, waits.reasons);
        decision
    }

    /// Determines which machines may start upgrading.
    fn turn(&self, status: &ClusterUpgradeStatus, waits: &mut WaitReasons) -> NextMachines<'_> {
        if let Some(canary) = self.canary().filter(|_| !self.is_rollback) {
            return NextMachines::Of(canary);
        }
        if !self.is_rollback && !self.line.iter().any(|it| self.is_proof(it)) {
            return NextMachines::Nobody;
        }
        let left = self.remaining_soak(status);
        if left.is_zero() {
            return NextMachines::Everybody;
        }
        let since = "waiting until the first machine has run the new version for long enough";
        waits.add(since.to_owned(), Some(left));
        NextMachines::Nobody
    }

    /// Whether a machine shows that its image works.
    fn is_proof(&self, it: &UpgradingMachine<'_>) -> bool {
        match it.place {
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
    fn canary(&self) -> Option<&str> {
        let proofs = self.line.iter().filter(|it| self.is_proof(it));
        let proven: BTreeSet<&str> = proofs.filter_map(UpgradingMachine::digest).collect();
        let unproven = || {
            self.line.iter().filter(|it| it.digest().is_some_and(|digest| !proven.contains(digest)))
        };
        let has_begun = |it: &&UpgradingMachine<'_>| match it.place {
            MachinePhase::Fetching | MachinePhase::Refused | MachinePhase::Staged => {
                it.member.serves
            }
            MachinePhase::Booting => true,
            MachinePhase::Idle | MachinePhase::FellBack | MachinePhase::UpToDate => false,
        };
        let may_begin =
            |it: &&UpgradingMachine<'_>| it.member.serves && it.place == MachinePhase::Idle;
        // Several machines have begun if the canary was unreachable for a while. The one that is furthest along keeps the turn.
        let begun = unproven().filter(has_begun);
        let first = begun
            .min_by_key(|it| (it.place != MachinePhase::Booting, it.member.cordon != Cordon::Ours));
        first.or_else(|| unproven().find(may_begin)).map(|first| first.member.name)
    }

    /// The canary's remaining soak time. Applies only to newer versions from a release channel.
    fn remaining_soak(&self, status: &ClusterUpgradeStatus) -> Duration {
        let spec = &self.upgrade.spec;
        let Some(channel) = spec.channel.as_ref().filter(|_| spec.applies() && !self.is_rollback)
        else {
            return Duration::ZERO;
        };
        let goal = OsRelease { version: spec.version.clone(), ..OsRelease::default() };
        if status.before.as_ref().is_some_and(|before| !goal.is_later_than(before)) {
            return Duration::ZERO;
        }
        let since = status.first_at.as_ref().map(|at| elapsed(at.0, self.now));
        let span = Duration::from_secs(3600 * u64::from(channel.hours()));
        span.saturating_sub(since.unwrap_or_default())
    }

    /// Instructs machines to fetch the image. Each machine that has it serves one peer at a time.
    fn order(&self, turn: NextMachines<'_>, is_refused: bool, decision: &mut Decision) {
        let serving = || self.line.iter().filter(|it| it.member.serves);
        // The number of machines that have each image, and that fetch it.
        let mut transfers = BTreeMap::<_, (usize, usize)>::new();
        for it in serving() {
            let (have, fetch) = transfers.entry(it.digest()).or_default();
            *have += usize::from(it.has_goal());
            *fetch += usize::from(it.place == MachinePhase::Fetching);
        }
        for it in serving().filter(|it| it.is_due) {
            let (have, fetch) = transfers.entry(it.digest()).or_default();
            let begins = it.place == MachinePhase::Idle && turn.is_of(it.member) && !is_refused;
            // A machine that declined to reboot keeps the release staged until it can.
            let stays =
                it.place == MachinePhase::Refused && it.member.order.is_some_and(|it| it.boot);
            if begins && (it.has_goal() || *fetch < (*have).max(1)) {
                *fetch += usize::from(!it.has_goal());
                decision.orders.extend(self.order_of(it, false));
            } else if stays {
                decision.orders.extend(self.order_of(it, false));
            }
        }
    }

    fn order_of(&self, it: &UpgradingMachine<'_>, boot: bool) -> Option<(String, OsOrder)> {
        let OsRelease { version, image } = it.goal?.clone();
        let order = OsOrder { version, image, boot, generation: self.generation };
        Some((it.member.name.to_owned(), order))
    }

    /// Continues draining cordoned machines within `maxUnavailable`. Returns how many more may become unavailable.
    fn continue_drains<'a>(
        &'a self,
        turn: NextMachines<'_>,
        decision: &mut Decision,
        waits: &mut WaitReasons,
        keep: &mut Vec<&'a str>,
    ) -> usize {
        let boots = self.line.iter().filter(|it| it.place == MachinePhase::Booting).count();
        let more = usize::from(planted_bugs::active(Bug::TakeTwoVoters));
        let mut budget = (self.upgrade.spec.unavailable_limit() + more).saturating_sub(boots);
        let ours =
            |it: &&UpgradingMachine<'_>| it.member.cordon == Cordon::Ours && it.member.serves;
        let drains = |it: &&UpgradingMachine<'_>| it.is_due && it.place == MachinePhase::Staged;
        for it in self.line.iter().filter(ours).filter(drains) {
            // Another machine may have taken the slot of one that was down for a while.
            if budget > 0 && turn.is_of(it.member) {
                budget -= 1;
                keep.push(it.member.name);
                self.drain(it, decision, waits);
            }
        }
        let back =
            self.line.iter().filter(ours).filter(|it| it.place != MachinePhase::Booting).count();
        budget.saturating_sub(back - keep.len())
    }

    /// Cordons further machines.
    fn take_down(
        &self,
        turn: NextMachines<'_>,
        budget: usize,
        decision: &mut Decision,
        waits: &mut WaitReasons,
    ) {
        let is_next = |it: &&UpgradingMachine<'_>| {
            let waits = it.is_due && it.place == MachinePhase::Staged && it.member.serves;
            waits && it.member.cordon != Cordon::Ours && turn.is_of(it.member)
        };
        let mut next = self.line.iter().filter(is_next).peekable();
        if budget == 0 || next.peek().is_none() {
            return;
        }
        let windows = self.upgrade.spec.channel.as_ref().map(|channel| &channel.windows);
        let opens =
            windows.map(|all| maintenance_window::opens_in(all, self.now.wall)).unwrap_or_default();
        if !opens.is_zero() {
            return waits.add("waiting for the next reboot window".to_owned(), Some(opens));
        }
        let mut taken: Vec<&str> = Vec::new();
        for it in next {
            if taken.len() == budget {
                return;
            }
            let name = it.member.name;
            // A canary that has since become the leader continues, because all others wait for it.
            if it.member.leads && turn == NextMachines::Everybody && self.others_are_due() {
                continue;
            }
            if let Err(why) = self.check_quorum(it.member, &taken) {
                waits.add(format!("{name}: {why}"), None);
                continue;
            }
            if it.member.cordon == Cordon::Theirs {
                self.drain(it, decision, waits);
            } else {
                let DrainState { blocked, .. } = (self.leaving)(name);
                if !blocked.is_empty() && !planted_bugs::active(Bug::CordonWhileBlocked) {
                    blocked.iter().for_each(|why| {
                        waits.add(format!("{name}: {why}"), Some(DRAIN_RECHECK_INTERVAL));
                    });
                    continue;
                }
                decision.cordon.push(name.to_owned());
            }
            taken.push(name);
        }
    }

    /// Evicts a machine's pods, then instructs it to boot the release.
    fn drain(&self, it: &UpgradingMachine<'_>, decision: &mut Decision, waits: &mut WaitReasons) {
        let member = it.member;
        let DrainState { left, free, blocked } = (self.leaving)(member.name);
        if left > 0 {
            decision.evict.extend(free);
            for why in blocked {
                waits.add(format!("{}: {why}", member.name), Some(DRAIN_RECHECK_INTERVAL));
            }
            return;
        }
        match self.check_quorum(member, &[]) {
            Ok(()) => decision.orders.extend(self.order_of(it, true)),
            Err(why) => waits.add(format!("{}: {why}", member.name), None),
        }
    }

    /// Whether any healthy machine other than the leader still has to upgrade.
    fn others_are_due(&self) -> bool {
        let is_due = |it: &UpgradingMachine<'_>| it.is_due && it.place != MachinePhase::FellBack;
        self.line.iter().any(|it| is_due(it) && it.member.serves && !it.member.leads)
    }

    /// Checks that quorum tolerates a machine's reboot. Machines in `taken` or cordoned count as unavailable.
    fn check_quorum(&self, member: &Member<'_>, taken: &[&str]) -> Result<(), String> {
        if planted_bugs::active(Bug::TakeTwoVoters) {
            return Ok(());
        }
        let serves = |it: &Member<'_>| {
            it.is_steady() && it.cordon != Cordon::Ours && !taken.contains(&it.name)
        };
        let voters = self.line.iter().map(|it| it.member).filter(|it| it.votes);
        let voters: Vec<_> = voters.map(|it| (it.name.to_owned(), serves(it))).collect();
        can_spare(member.name, &voters)
    }
}
