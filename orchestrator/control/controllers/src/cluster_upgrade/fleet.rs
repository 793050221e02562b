//! The machines, as far as it matters which version they run, and where each is on its way to another.

use podium_types::k8s::api::core::v1::Node;
use podium_types::{Machine, ObjectKey, OsOrder, OsPhase, OsRelease, OsStatus, VoterEligibility};

use crate::cache::Cache;
use crate::node_health::Liveness;
use crate::node_lifecycle::{condition, taint};

/// The annotation that says who has cordoned a Node, and what it holds if it was an upgrade.
pub(super) const CORDONED_BY: (&str, &str) = ("podium.dev/cordoned-by", "upgrade");

/// One machine.
#[derive(Debug, Clone)]
pub(super) struct Member<'a> {
    pub(super) name: &'a str,
    pub(super) votes: bool,
    pub(super) leads: bool,
    /// Whether it lives and is Ready.
    pub(super) serves: bool,
    pub(super) cordon: Cordon,
    pub(super) order: Option<&'a OsOrder>,
    pub(super) status: Option<&'a OsStatus>,
}

/// Whether new pods are kept from a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cordon {
    No,
    /// For its upgrade.
    Ours,
    /// Somebody has his reasons.
    Theirs,
}

/// Where a machine is on its way to a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MachinePhase {
    /// It was told nothing of it.
    Idle,
    /// It was told to get it.
    Fetching,
    /// It does not take it.
    Refused,
    /// It has it in its other slot.
    Staged,
    /// It was told to boot it, or whatever came before, and has not said how that went.
    Booting,
    /// It has tried it, and runs what it ran before.
    FellBack,
    /// It runs it, and serves.
    There,
}

/// All machines of the cluster, by name. `leader` is the name of the one that leads.
pub(super) fn observe<'a>(world: &'a Cache, leader: &str) -> Vec<Member<'a>> {
    let all = world.all::<Machine>();
    let all = all.filter(|(_, machine)| machine.spec.voting != Some(VoterEligibility::Expelled));
    let all = all.filter(|(_, machine)| !machine.spec.waits());
    all.map(|(key, machine)| look(world, leader, key, machine)).collect()
}

fn look<'a>(
    world: &'a Cache,
    leader: &str,
    key: &'a ObjectKey,
    machine: &'a Machine,
) -> Member<'a> {
    let (name, node) = (key.name.as_str(), world.node(&key.name));
    let lives = world.judgement(name).is_none_or(|judgement| judgement.life == Liveness::Alive);
    let status = machine.status.as_ref();
    Member {
        name,
        votes: status.is_some_and(|status| status.voter == Some(true)),
        leads: name == leader,
        serves: lives && node.is_some_and(|node| serves(node)),
        cordon: node.map_or(Cordon::No, |node| cordon(node)),
        order: machine.spec.os.as_ref(),
        status: status.and_then(|status| status.os.as_ref()),
    }
}

/// Whether a node says that it is ready, and nobody says that it is away. As long as it is said to be, its pods leave it.
pub(super) fn serves(node: &Node) -> bool {
    let is_away = taint::no_execute(node).any(|taint| taint.key == taint::UNREACHABLE);
    condition::is(node, "Ready", "True") && !is_away
}

/// Who has cordoned a node.
pub(super) fn cordon(node: &Node) -> Cordon {
    let (annotation, ours) = CORDONED_BY;
    let by = node.metadata.annotations.as_ref().and_then(|all| all.get(annotation));
    match node.spec.as_ref().and_then(|spec| spec.unschedulable) {
        // Who uncordons it by hand leaves the annotation, which means nothing then.
        None | Some(false) => Cordon::No,
        Some(true) if by.is_some_and(|by| by == ours) => Cordon::Ours,
        Some(true) => Cordon::Theirs,
    }
}

impl Member<'_> {
    /// Whether it runs a release, blessed or not.
    pub(super) fn runs(&self, release: &OsRelease) -> bool {
        self.status.is_some_and(|status| status.running.holds(release))
    }

    /// Whether it could hand a release on to others.
    pub(super) fn has(&self, release: &OsRelease) -> bool {
        let other = self.status.and_then(|status| status.other.as_ref());
        self.runs(release) || other.is_some_and(|slot| slot.holds(release))
    }

    /// Whether it was told to boot something, and has not said how that went.
    pub(super) fn boots(&self) -> bool {
        let Some(order) = self.order.filter(|order| order.boot) else { return false };
        let ends = [OsPhase::Running, OsPhase::FellBack, OsPhase::Refused];
        let ended = |status: &OsStatus| {
            status.generation == order.generation && ends.contains(&status.phase)
        };
        !self.status.is_some_and(ended)
    }

    /// Whether the store can count on it: it serves, and neither goes down nor has just come up.
    pub(super) fn is_steady(&self) -> bool {
        let moves = [OsPhase::Booting, OsPhase::Trying];
        self.serves
            && !self.boots()
            && !self.status.is_some_and(|status| moves.contains(&status.phase))
    }

    /// How far it is with a release that it is to have by this generation of the ClusterUpgrade.
    pub(super) fn place(&self, release: &OsRelease, generation: i64) -> MachinePhase {
        let order = self.order.filter(|order| order.generation == generation);
        if order.is_some() && self.boots() {
            return MachinePhase::Booting;
        }
        let is_blessed = self.status.is_some_and(|status| status.running.blessed);
        if is_blessed && self.runs(release) {
            return MachinePhase::There;
        }
        if !order.is_some_and(|order| order.is_for(release)) {
            return MachinePhase::Idle;
        }
        let status = self.status.filter(|status| status.generation == generation);
        match status.map(|status| status.phase) {
            Some(OsPhase::FellBack) => MachinePhase::FellBack,
            Some(OsPhase::Refused) => MachinePhase::Refused,
            // What it says may be of what it was told before.
            Some(OsPhase::Staged) if self.has(release) => MachinePhase::Staged,
            _ => MachinePhase::Fetching,
        }
    }
}
