//! Per-machine upgrade state: running version, health, cordon and progress towards a release.

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::machine_operation::{DISRUPTION, Disruption, DisruptionStep};
use podium_types::version_gate::Version;
use podium_types::{Machine, ObjectKey, OsOrder, OsPhase, OsRelease, OsStatus, VoterEligibility};

use super::targets::Targets;
use crate::cache::Cache;
use crate::machines::node_health::Liveness;
use crate::machines::node_lifecycle::{condition, taint};

/// The annotation that records what cordoned a Node, and its value for an upgrade.
pub(super) const CORDONED_BY: (&str, &str) = ("podium.dev/cordoned-by", "upgrade");

/// The upgrade controller's view of one machine.
#[derive(Debug, Clone)]
pub(super) struct Member<'a> {
    pub(super) name: &'a str,
    /// `None` until the machine has reported its status.
    pub(super) architecture: Option<&'a str>,
    pub(super) is_voter: bool,
    pub(super) is_leader: bool,
    /// Whether the machine is alive and Ready.
    pub(super) is_healthy: bool,
    pub(super) is_shutting_down: bool,
    pub(super) cordon: Cordon,
    /// Its planned reboot, shutdown or config patch.
    pub(super) disruption: Option<Disruption>,
    pub(super) order: Option<&'a OsOrder>,
    pub(super) status: Option<&'a OsStatus>,
}

/// A machine's cordon state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cordon {
    No,
    /// Cordoned by the upgrade controller.
    ByUpgrade,
    /// Cordoned by a user or another controller.
    External,
}

/// A machine's progress towards a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MachinePhase {
    /// The release has not been requested.
    Idle,
    /// The machine has been instructed to fetch the release.
    Fetching,
    /// The machine rejected the release.
    Refused,
    /// The release is in the inactive slot.
    Staged,
    /// The machine was instructed to boot this or a previously requested release and has not reported the result.
    Booting,
    /// The machine tried the release and rolled back.
    FellBack,
    /// The machine runs the release and is healthy.
    UpToDate,
}

/// Returns all machines of the cluster, sorted by name. `leader` is the leader's name.
pub(super) fn observe<'a>(cache: &'a Cache, leader: &str) -> Vec<Member<'a>> {
    let machines = cache.all::<Machine>();
    let machines =
        machines.filter(|(_, machine)| machine.spec.voting != Some(VoterEligibility::Expelled));
    let machines = machines.filter(|(_, machine)| !machine.spec.is_pending());
    machines.map(|(key, machine)| observe_machine(cache, leader, key, machine)).collect()
}

fn observe_machine<'a>(
    cache: &'a Cache,
    leader: &str,
    key: &'a ObjectKey,
    machine: &'a Machine,
) -> Member<'a> {
    let name = key.name.as_str();
    let node = cache.node(&key.name);
    let is_alive =
        cache.assessment(name).is_none_or(|assessment| assessment.liveness == Liveness::Alive);
    let status = machine.status.as_ref();
    Member {
        name,
        architecture: status.and_then(|status| status.architecture.as_deref()),
        is_voter: status.is_some_and(|status| status.voter == Some(true)),
        is_leader: name == leader,
        is_healthy: is_alive && node.is_some_and(|node| is_healthy(node)),
        is_shutting_down: is_shutting_down(machine),
        cordon: node.map_or(Cordon::No, |node| cordon(node)),
        disruption: read_disruption(machine),
        order: machine.spec.os.as_ref(),
        status: status.and_then(|status| status.os.as_ref()),
    }
}

pub(crate) fn is_shutting_down(machine: &Machine) -> bool {
    machine.status.as_ref().is_some_and(|status| {
        status.shutting_down == Some(true)
            && status.version.as_deref().is_none_or(Version::has_shutdown_and_key_status)
    })
}

pub(super) fn read_disruption(machine: &Machine) -> Option<Disruption> {
    serde_json::from_str(machine.metadata.annotations.as_ref()?.get(DISRUPTION)?).ok()
}

/// Whether a node is Ready and has no unreachable taint. While that taint is present, its pods are evicted.
pub(super) fn is_healthy(node: &Node) -> bool {
    let is_away = taint::no_execute(node).any(|taint| taint.key == taint::UNREACHABLE);
    condition::is(node, "Ready", "True") && !is_away
}

/// Returns a node's cordon state.
pub(super) fn cordon(node: &Node) -> Cordon {
    let (annotation, upgrade) = CORDONED_BY;
    let cordoned_by =
        node.metadata.annotations.as_ref().and_then(|annotations| annotations.get(annotation));
    match node.spec.as_ref().and_then(|spec| spec.unschedulable) {
        // A manual uncordon leaves a stale annotation behind.
        None | Some(false) => Cordon::No,
        Some(true) if cordoned_by.is_some_and(|cordoned_by| cordoned_by == upgrade) => {
            Cordon::ByUpgrade
        }
        Some(true) => Cordon::External,
    }
}

impl Member<'_> {
    /// Whether the machine runs the release, marked good or not.
    pub(super) fn runs_release(&self, release: &OsRelease) -> bool {
        self.status.is_some_and(|status| status.running.holds(release))
    }

    /// Whether the machine has the release in either slot and can serve it to peers.
    pub(super) fn has_release(&self, release: &OsRelease) -> bool {
        let other = self.status.and_then(|status| status.other.as_ref());
        self.runs_release(release) || other.is_some_and(|slot| slot.holds(release))
    }

    /// Whether the machine was instructed to boot a release and has not reported the result.
    pub(super) fn is_booting(&self) -> bool {
        let Some(order) = self.order.filter(|order| order.boot) else { return false };
        let ends = [OsPhase::Running, OsPhase::FellBack, OsPhase::Refused];
        let ended = |status: &OsStatus| {
            status.generation == order.generation && ends.contains(&status.phase)
        };
        !self.status.is_some_and(ended)
    }

    /// Whether the machine has returned to its previous release after it was instructed to boot another.
    pub(super) fn has_failed_order(&self) -> bool {
        self.order.zip(self.status).is_some_and(|(order, status)| {
            status.generation == order.generation && status.phase == OsPhase::FellBack
        })
    }

    /// Whether the machine can be counted on for quorum: it is Ready, and neither rebooting nor just booted.
    pub(super) fn is_steady(&self) -> bool {
        let moves = [OsPhase::Booting, OsPhase::Trying];
        self.is_healthy
            && !self.is_shutting_down
            && !self.is_booting()
            && self.disruption.as_ref().is_none_or(|work| work.step != DisruptionStep::Granted)
            && !self.status.is_some_and(|status| moves.contains(&status.phase))
    }

    /// The machine's progress towards its release, as requested by this ClusterUpgrade generation.
    pub(super) fn compute_phase(&self, targets: &Targets, generation: i64) -> MachinePhase {
        let order = self.order.filter(|order| order.generation == generation);
        if order.is_some() && self.is_booting() {
            return MachinePhase::Booting;
        }
        let Some(release) = targets.release_for(self) else { return MachinePhase::Idle };
        let is_blessed = self.status.is_some_and(|status| status.running.blessed);
        if is_blessed && self.runs_release(release) {
            return MachinePhase::UpToDate;
        }
        if !order.is_some_and(|order| order.is_for(release)) {
            return MachinePhase::Idle;
        }
        let status = self.status.filter(|status| status.generation == generation);
        match status.map(|status| status.phase) {
            Some(OsPhase::FellBack) => MachinePhase::FellBack,
            Some(OsPhase::Refused) => MachinePhase::Refused,
            // The reported phase may refer to an earlier request.
            Some(OsPhase::Staged) if self.has_release(release) => MachinePhase::Staged,
            _ => MachinePhase::Fetching,
        }
    }
}
