//! Tests of complete upgrades against fake machines.

use std::collections::BTreeMap;
use std::time::Duration;

use podium_types::kind::resources;
use podium_types::kinds::podium::cluster_upgrade::{ClusterUpgradeSpec, OsChannel};
use podium_types::{
    ClusterUpgrade, Now, ObjectKey, OsImage, OsOrder, OsPhase, OsRefusal, OsRelease, OsSlot,
    OsStatus,
};

use super::drain::DrainState;
use super::fleet::{Cordon, Member};
use super::planner::{Decision, next};
use super::progress::{DONE, is_true};

mod architectures;
mod builds;

/// A fake machine's reaction to a new version.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UpgradeOutcome {
    Serves,
    Refuses,
    FallsBack,
}

struct Machine {
    architecture: &'static str,
    is_voter: bool,
    is_healthy: bool,
    cordon: Cordon,
    order: Option<OsOrder>,
    status: OsStatus,
    leaving: DrainState,
    fate: UpgradeOutcome,
}

struct Cluster {
    machines: BTreeMap<&'static str, Machine>,
    upgrade: ClusterUpgrade,
    leader: &'static str,
    now: Now,
    /// The machines that rebooted, in order.
    booted: Vec<&'static str>,
}

fn release(version: &str) -> OsRelease {
    let image = OsImage { digest: format!("sha256:{version}"), ..OsImage::default() };
    OsRelease { version: version.to_owned(), image }
}

fn slot(version: &str) -> OsSlot {
    let OsRelease { version, image } = release(version);
    OsSlot { version, digest: image.digest, blessed: true }
}

impl Machine {
    fn new(is_voter: bool) -> Self {
        let running = slot("0.1.0");
        Self {
            architecture: "amd64",
            is_voter,
            is_healthy: true,
            cordon: Cordon::No,
            order: None,
            status: OsStatus { running, ..OsStatus::default() },
            leaving: DrainState::default(),
            fate: UpgradeOutcome::Serves,
        }
    }

    /// Performs one upgrade step. Returns whether there was one.
    fn work(&mut self) -> bool {
        let Some(order) = self.order.clone() else { return false };
        let wanted = OsSlot { digest: order.image.digest.clone(), ..slot(&order.version) };
        let (fate, status) = (self.fate, &mut self.status);
        let known = (status.generation, status.phase);
        status.generation = order.generation;
        status.phase = match status.phase {
            _ if status.running == wanted => OsPhase::Running,
            OsPhase::Booting if fate == UpgradeOutcome::FallsBack => {
                status.message = "the API does not answer".to_owned();
                OsPhase::FellBack
            }
            OsPhase::Booting => {
                status.other = Some(std::mem::replace(&mut status.running, wanted));
                OsPhase::Running
            }
            OsPhase::FellBack if known.0 == order.generation => OsPhase::FellBack,
            OsPhase::Staged if order.boot => OsPhase::Booting,
            _ if fate == UpgradeOutcome::Refuses => OsPhase::Refused,
            _ => {
                status.other = Some(wanted);
                OsPhase::Staged
            }
        };
        if status.phase == OsPhase::Refused {
            let refusal = ["room", "9 MiB are free", "make room"].map(str::to_owned);
            let [check, found, advice] = refusal;
            status.refusals = vec![OsRefusal { check, found, advice }];
        }
        self.is_healthy = status.phase != OsPhase::Booting;
        known != (status.generation, status.phase)
    }
}

impl Cluster {
    /// Creates three voters, led by n1, and worker n4. All run 0.1.0, and the target is 0.2.0.
    fn new() -> Self {
        let names = [("n1", true), ("n2", true), ("n3", true), ("n4", false)];
        let machines = names.into_iter().map(|(name, is_voter)| (name, Machine::new(is_voter)));
        let wall = "2026-11-21T12:00:00Z".parse().expect("a time");
        let mut cluster = Self {
            machines: machines.collect(),
            upgrade: ClusterUpgrade::default(),
            leader: "n1",
            now: Now { monotonic: Duration::ZERO, wall },
            booted: Vec::new(),
        };
        cluster.ask(|spec| want(spec, "0.2.0"));
        cluster
    }

    /// Edits the ClusterUpgrade spec.
    fn ask(&mut self, change: impl FnOnce(&mut ClusterUpgradeSpec)) {
        change(&mut self.upgrade.spec);
        let generation = self.upgrade.metadata.generation.unwrap_or_default();
        self.upgrade.metadata.generation = Some(generation + 1);
    }

    fn machine(&mut self, name: &str) -> &mut Machine {
        self.machines.get_mut(name).expect("a machine")
    }

    fn decide(&self) -> Decision {
        let mut members = Vec::new();
        for (name, machine) in &self.machines {
            members.push(Member {
                is_shutting_down: false,
                disruption: None,
                name,
                architecture: Some(machine.architecture),
                is_voter: machine.is_voter,
                is_leader: *name == self.leader,
                is_healthy: machine.is_healthy,
                cordon: machine.cordon,
                order: machine.order.as_ref(),
                status: Some(&machine.status),
            });
        }
        let leaving = |name: &str| self.machines[name].leaving.clone();
        next(&members, &self.upgrade, self.now, &leaving)
    }
}

fn want(spec: &mut ClusterUpgradeSpec, version: &str) {
    let OsRelease { version, image } = release(version);
    (spec.version, spec.image) = (version, image);
}

impl Cluster {
    /// Applies a decision. Returns whether it changed anything.
    fn apply(&mut self, decision: Decision) -> bool {
        let Decision { orders, cordon, uncordon, evict, status, .. } = decision;
        let idle = [orders.len(), cordon.len(), uncordon.len(), evict.len()] == [0; 4];
        let is_known = self.upgrade.status.as_ref() == Some(&status);
        for (name, order) in orders {
            self.machine(&name).order = Some(order);
        }
        for (names, to) in [(cordon, Cordon::ByUpgrade), (uncordon, Cordon::No)] {
            names.iter().for_each(|name| self.machine(name).cordon = to);
        }
        // These tests store a pod's machine name in its namespace.
        for (pod, _) in evict {
            let leaving = &mut self.machine(&pod.namespace).leaving;
            leaving.evictable.retain(|(evictable, _)| *evictable != pod);
            leaving.remaining_count -= 1;
        }
        self.upgrade.status = Some(status);
        !(idle && is_known)
    }

    /// Machines that are down for the upgrade.
    fn down(&self) -> Vec<&'static str> {
        let down = self.machines.iter().filter(|(_, it)| it.status.phase == OsPhase::Booting);
        down.map(|(name, _)| *name).collect()
    }

    /// Runs until idle, checking invariants at each step.
    fn run(&mut self) {
        for _ in 0..200 {
            let decision = self.decide();
            let has_decided = self.apply(decision);
            let before = self.down();
            let mut works = false;
            for machine in
                self.machines.values_mut().filter(|it| it.is_healthy || it.order.is_some())
            {
                works |= machine.work();
            }
            let down = self.down();
            self.booted.extend(down.iter().filter(|name| !before.contains(name)));
            assert!(down.len() <= self.upgrade.spec.unavailable_limit(), "{down:?} are down");
            let voters = down.iter().filter(|name| self.machines[**name].is_voter);
            assert!(voters.count() <= 1, "{down:?} are down");
            assert!(down.iter().all(|name| self.machines[name].cordon != Cordon::No), "{down:?}");
            if !has_decided && !works {
                return;
            }
        }
        panic!("it does not end: {:?}", self.upgrade.status);
    }

    /// The running version of each machine.
    fn versions(&self) -> Vec<&str> {
        self.machines.values().map(|it| it.status.running.version.as_str()).collect()
    }

    fn waits(&self) -> &[String] {
        self.upgrade.status.as_ref().map_or(&[], |status| status.waits_for.as_slice())
    }

    fn is_done(&self) -> bool {
        self.upgrade.status.as_ref().is_some_and(|status| is_true(status, DONE))
    }

    fn nobody_is_cordoned(&self) -> bool {
        self.machines.values().all(|it| it.cordon == Cordon::No)
    }
}

#[test]
fn worker_upgrades_first_and_leader_last() {
    let mut cluster = Cluster::new();
    cluster.run();
    assert_eq!(cluster.booted, ["n4", "n2", "n3", "n1"]);
    assert_eq!(cluster.versions(), ["0.2.0"; 4]);
    assert!(cluster.is_done() && cluster.nobody_is_cordoned() && cluster.waits().is_empty());
    let status = cluster.upgrade.status.clone().expect("a status");
    assert_eq!((status.machines, status.updated), (4, 4));
    assert_eq!(status.before, Some(release("0.1.0")), "where --back leads");
}

#[test]
fn canary_continues_after_becoming_leader() {
    let mut cluster = Cluster::new();
    cluster.machines.remove("n4");
    while cluster.machine("n2").status.phase != OsPhase::Staged {
        let decision = cluster.decide();
        cluster.apply(decision);
        cluster.machine("n2").work();
    }
    cluster.leader = "n2";
    cluster.run();
    assert_eq!(cluster.booted, ["n2", "n1", "n3"]);
    assert!(cluster.is_done() && cluster.nobody_is_cordoned());
}

#[test]
fn machine_with_image_upgrades_before_worker() {
    let mut cluster = Cluster::new();
    cluster.machine("n3").status.other = Some(slot("0.2.0"));
    cluster.run();
    assert_eq!(cluster.booted, ["n3", "n4", "n2", "n1"]);
}

#[test]
fn upgrade_requested_before_the_machines_report_their_version_can_roll_back() {
    let mut cluster = Cluster::new();
    cluster.machine("n3").fate = UpgradeOutcome::FallsBack;
    cluster.machines.values_mut().for_each(|it| it.status.running = OsSlot::default());
    let decision = cluster.decide();
    cluster.apply(decision);
    cluster.machines.values_mut().for_each(|it| it.status.running = slot("0.1.0"));
    cluster.run();
    assert!(cluster.booted.starts_with(&["n4", "n2", "n3"]), "{:?}", cluster.booted);
    assert_eq!(cluster.versions(), ["0.1.0"; 4]);
}

#[test]
fn bad_version_reaches_one_machine() {
    let mut cluster = Cluster::new();
    for name in ["n1", "n2", "n3", "n4"] {
        cluster.machine(name).fate = UpgradeOutcome::FallsBack;
    }
    cluster.run();
    assert_eq!((&*cluster.booted, cluster.versions()), (&["n4"][..], vec!["0.1.0"; 4]));
    let failed = cluster.upgrade.status.as_ref().and_then(|status| status.failed.clone());
    let failed = failed.expect("a failure");
    assert_eq!((&*failed.machine, &*failed.reason), ("n4", "the API does not answer"));
    assert!(!cluster.is_done() && cluster.nobody_is_cordoned());
}

#[test]
fn returning_canary_waits_while_its_replacement_boots() {
    for cordon in [Cordon::No, Cordon::ByUpgrade] {
        let mut cluster = Cluster::new();
        cluster.machines.insert("n5", Machine::new(false));
        cluster.ask(|spec| spec.max_unavailable = Some(2));
        let advance = |cluster: &mut Cluster, name| {
            for _ in 0..5 {
                cluster.apply(cluster.decide());
            }
            cluster.machine(name).work();
            cluster.machine(name).status.phase
        };
        assert_eq!(advance(&mut cluster, "n4"), OsPhase::Staged);
        cluster.machine("n4").cordon = cordon;
        cluster.machine("n4").is_healthy = false;
        assert_eq!(advance(&mut cluster, "n5"), OsPhase::Staged);
        assert_eq!(advance(&mut cluster, "n5"), OsPhase::Booting);

        cluster.machine("n4").is_healthy = true;
        assert_eq!(advance(&mut cluster, "n4"), OsPhase::Staged, "{cordon:?}");
        cluster.run();
        assert_eq!(cluster.versions(), ["0.2.0"; 5]);
    }
}

#[test]
fn cluster_rolls_back_when_third_machine_fails() {
    let mut cluster = Cluster::new();
    cluster.machine("n3").fate = UpgradeOutcome::FallsBack;
    cluster.run();
    assert_eq!(cluster.booted, ["n4", "n2", "n3", "n4", "n2"]);
    assert_eq!(cluster.versions(), ["0.1.0"; 4]);
    assert!(cluster.nobody_is_cordoned());
    cluster.machine("n3").fate = UpgradeOutcome::Serves;
    cluster.ask(|_| {});
    cluster.run();
    assert_eq!(cluster.versions(), ["0.2.0"; 4], "asked for again, it is tried again");
}

#[test]
fn rejected_image_halts_upgrade() {
    let mut cluster = Cluster::new();
    cluster.machine("n2").fate = UpgradeOutcome::Refuses;
    cluster.run();
    assert_eq!(cluster.booted, ["n4"]);
    let why = "n2 refuses it: room: 9 MiB are free; make room";
    assert_eq!(cluster.waits().first().map(String::as_str), Some(why));
    assert!(cluster.nobody_is_cordoned() && !cluster.is_done());
}

#[test]
fn blocked_machine_is_cordoned_for_a_while_and_loses_no_pod() {
    let mut cluster = Cluster::new();
    let blocked = vec!["disruption budget web keeps web-1".to_owned()];
    let evictable = vec![(ObjectKey::new(resources::PODS, "n4", "other"), String::new())];
    let state = DrainState { remaining_count: 2, evictable, blocked, ..DrainState::default() };
    cluster.machine("n4").leaving = state.clone();
    for (minutes, cordon) in [
        (0, Cordon::ByUpgrade),
        (4, Cordon::ByUpgrade),
        (1, Cordon::No),
        (24, Cordon::No),
        (1, Cordon::ByUpgrade),
        (5, Cordon::No),
    ] {
        cluster.now.wall += jiff::SignedDuration::from_mins(minutes);
        cluster.run();
        assert_eq!(cluster.waits()[0], "n4: disruption budget web keeps web-1");
        let machine = cluster.machine("n4");
        assert_eq!((machine.cordon, &machine.leaving), (cordon, &state), "{minutes}");
        assert!(cluster.booted.is_empty() && cluster.decide().wake.is_some());
    }
    cluster.machine("n4").leaving = DrainState { remaining_count: 1, blocked: Vec::new(), ..state };
    cluster.run();
    assert!(cluster.is_done(), "{:?}", cluster.waits());
    assert_eq!(cluster.upgrade.status.unwrap().blocked_since, BTreeMap::new());
}

#[test]
fn machine_is_not_cordoned_while_a_volume_needs_it() {
    let mut cluster = Cluster::new();
    let obstacles = vec!["the other replicas are catching up".to_owned()];
    cluster.machine("n4").leaving =
        DrainState { remaining_count: 1, obstacles, ..DrainState::default() };
    cluster.run();
    assert_eq!(cluster.waits(), ["n4: the other replicas are catching up"]);
    assert!(cluster.booted.is_empty() && cluster.nobody_is_cordoned());
}

#[test]
fn voter_does_not_reboot_while_another_is_down() {
    let mut cluster = Cluster::new();
    cluster.machine("n3").is_healthy = false;
    cluster.run();
    assert_eq!(cluster.booted, ["n4"]);
    assert_eq!(cluster.waits(), ["n2: quorum is at risk, because the voter n3 is unavailable"]);
    cluster.machine("n3").is_healthy = true;
    cluster.run();
    assert_eq!(cluster.versions(), ["0.2.0"; 4]);
}

#[test]
fn manual_cordon_is_preserved() {
    let mut cluster = Cluster::new();
    cluster.machine("n2").cordon = Cordon::External;
    cluster.run();
    assert!(cluster.is_done());
    assert_eq!(cluster.machine("n2").cordon, Cordon::External);
}

#[test]
fn channel_version_soaks_on_canary() {
    let mut cluster = Cluster::new();
    cluster.ask(|spec| spec.channel = Some(OsChannel::default()));
    cluster.run();
    assert_eq!(cluster.booted, ["n4"]);
    assert_eq!(cluster.decide().wake, Some(Duration::from_secs(24 * 3600)));
    cluster.now.wall += jiff::SignedDuration::from_hours(24);
    cluster.run();
    assert!(cluster.is_done());
    cluster.ask(|spec| want(spec, "0.1.0"));
    cluster.run();
    assert_eq!(cluster.versions(), ["0.1.0"; 4], "nobody waits on the way back");
}

#[test]
fn stage_only_upgrade_reboots_no_machine() {
    let mut cluster = Cluster::new();
    cluster.ask(|spec| spec.apply = Some(false));
    cluster.run();
    assert!(cluster.is_done() && cluster.booted.is_empty());
    let has = |machine: &Machine| machine.status.other == Some(slot("0.2.0"));
    assert!(cluster.machines.values().all(has));
    cluster.ask(|spec| spec.apply = None);
    cluster.run();
    assert_eq!(cluster.versions(), ["0.2.0"; 4]);
}

#[test]
fn late_machine_failure_does_not_roll_back_cluster() {
    let mut cluster = Cluster::new();
    cluster.run();
    let late = Machine { fate: UpgradeOutcome::FallsBack, ..Machine::new(false) };
    cluster.machines.insert("n5", late);
    cluster.run();
    assert_eq!(cluster.versions(), ["0.2.0", "0.2.0", "0.2.0", "0.2.0", "0.1.0"]);
    let why =
        "n5 fell back from 0.2.0 (the API does not answer): update the ClusterUpgrade to retry";
    assert_eq!(cluster.waits(), [why]);
}
