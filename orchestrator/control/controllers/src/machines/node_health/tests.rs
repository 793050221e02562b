//! Failure detector tests over a simulated network. Time is virtual, in milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::k8s::api::core::v1::{Node, NodeCondition, NodeSpec, NodeStatus, Taint};
use proptest::prelude::*;

use super::{EvictionClass, Liveness, NodeHealth, PeerTracker, Timings};
use crate::machines::node_lifecycle::taint::UNREACHABLE;

/// [`Timings::heartbeat_interval`] in milliseconds.
const BEAT: u64 = 300;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn name(index: usize) -> String {
    format!("n{index}")
}

fn node(name: &str, ready: &str, expelled: bool) -> Node {
    let taint = Taint { key: UNREACHABLE.into(), effect: "NoExecute".into(), ..Taint::default() };
    let condition =
        NodeCondition { type_: "Ready".into(), status: ready.into(), ..NodeCondition::default() };
    let mut node = Node {
        spec: Some(NodeSpec { taints: expelled.then(|| vec![taint]), ..NodeSpec::default() }),
        status: Some(NodeStatus { conditions: Some(vec![condition]), ..NodeStatus::default() }),
        ..Node::default()
    };
    node.metadata.name = Some(name.into());
    node
}

/// A message between two nodes.
struct Message {
    at: u64,
    from: usize,
    to: usize,
    /// Whether this is a heartbeat response, which counts as contact but not as a heartbeat.
    is_answer: bool,
}

/// Decides whether a message is delivered.
type DeliveryFilter = Box<dyn FnMut(Message) -> bool>;

/// A simulated cluster. The first `voters` nodes are voters, and the first node is the leader.
struct Fixture {
    voters: usize,
    hearings: Vec<PeerTracker>,
    health: NodeHealth,
    /// Powered-off nodes, which neither send nor receive.
    off: BTreeSet<usize>,
    /// Whether the leader is paused.
    stopped: bool,
    arrives: DeliveryFilter,
    now: u64,
    /// Every liveness transition.
    log: Vec<(u64, String, Liveness)>,
    lives: BTreeMap<String, Liveness>,
    /// The number of times that a node was declared dead and lost its pods.
    falls: usize,
}

impl Fixture {
    fn new(nodes: usize, voters: usize) -> Self {
        let now = 10_000;
        let mut health = NodeHealth::new(Timings::default(), &name(0), ms(now));
        for index in 0..nodes {
            health.observe(&name(index), Some(&node(&name(index), "True", false)), ms(now));
        }
        Self {
            voters,
            hearings: (0..nodes).map(|_| PeerTracker::new(Timings::default())).collect(),
            health,
            off: BTreeSet::new(),
            stopped: false,
            arrives: Box::new(|_| true),
            now,
            log: Vec::new(),
            lives: BTreeMap::new(),
            falls: 0,
        }
    }

    fn run(&mut self, millis: u64) {
        let end = self.now + millis;
        while self.now < end {
            self.now += 10;
            for from in 0..self.hearings.len() {
                let phase = (from as u64 * 70) / 10 * 10;
                let beats = (self.now + phase).is_multiple_of(BEAT);
                if beats && self.runs(from) {
                    self.beat(from);
                }
            }
            let due = self.health.next_check().is_some_and(|at| at <= ms(self.now));
            if due && !self.stopped {
                self.look();
            }
        }
    }

    fn runs(&self, index: usize) -> bool {
        !self.off.contains(&index) && (index != 0 || !self.stopped)
    }

    fn beat(&mut self, from: usize) {
        let now = ms(self.now);
        let beat = self.hearings[from].build_heartbeat(&name(from), true, now);
        for to in (0..self.voters).filter(|to| *to != from) {
            let beats = Message { at: self.now, from, to, is_answer: false };
            if self.runs(to) && (self.arrives)(beats) {
                self.hearings[to].record_contact(&name(from), now);
                if to == 0 {
                    self.health.record_heartbeat(beat.clone(), now);
                }
                let answers = Message { at: self.now, from: to, to: from, is_answer: true };
                if (self.arrives)(answers) {
                    self.hearings[from].record_contact(&name(to), now);
                }
            }
        }
    }

    fn look(&mut self) {
        for name in self.health.reassess(ms(self.now)) {
            let liveness = self.liveness(&name);
            let before = self.lives.insert(name.clone(), liveness).unwrap_or(Liveness::Alive);
            self.falls += usize::from(liveness == Liveness::Dead && before < Liveness::Dead);
            if before != liveness {
                self.log.push((self.now, name, liveness));
            }
        }
    }

    fn liveness(&self, name: &str) -> Liveness {
        self.health.assessment(name).expect("known").liveness
    }

    fn died(&self) -> Vec<&str> {
        let failure_count = self.log.iter().filter(|(_, _, liveness)| *liveness == Liveness::Dead);
        failure_count.map(|(_, name, _)| name.as_str()).collect()
    }
}

/// A seeded pseudo-random number generator.
fn random(seed: u64) -> impl FnMut() -> u64 {
    let mut state = seed.wrapping_mul(2).wrapping_add(0x9e37_79b9_7f4a_7c15);
    move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33
    }
}

#[test]
fn dead_node_is_detected_within_4250_ms() {
    for (nodes, voters) in [(2, 1), (3, 3), (5, 3), (7, 5)] {
        for phase in (0..300).step_by(10) {
            let mut cluster = Fixture::new(nodes, voters);
            cluster.run(10_000 + phase);
            cluster.off.insert(1);
            let died_at = cluster.now;
            cluster.run(4_250);
            assert_eq!(cluster.died(), ["n1"], "{nodes} nodes, {voters} voters, phase {phase}");
            assert!(cluster.log[0].0 - died_at >= 3_000);
        }
    }
}

#[test]
fn new_leader_waits_full_timeout_before_declaring_nodes_dead() {
    let mut cluster = Fixture::new(5, 3);
    cluster.off.insert(4);
    cluster.run(3_400);
    assert_eq!(cluster.died(), <[&str; 0]>::default());
    cluster.run(900);
    assert_eq!(cluster.died(), ["n4"]);
}

#[test]
fn paused_leader_discards_missed_heartbeats() {
    let mut cluster = Fixture::new(5, 3);
    cluster.run(10_000);
    cluster.stopped = true;
    cluster.run(30_000);
    cluster.stopped = false;
    cluster.run(20_000);
    assert_eq!(cluster.log, []);
}

/// Creates 200 nodes, of which `nodes` deliver a heartbeat only every 2.1 s, and the last has just gone silent.
fn cluster_with_late_nodes(nodes: usize) -> Fixture {
    let mut cluster = Fixture::new(200, 1);
    cluster.run(5_000);
    cluster.arrives = Box::new(move |it| it.from > nodes || (it.at / BEAT).is_multiple_of(7));
    cluster.run(5_000);
    cluster.off.insert(199);
    cluster
}

#[test]
fn congestion_extends_timeout_up_to_a_limit() {
    let mut cluster = cluster_with_late_nodes(32);
    cluster.run(34_000);
    assert_eq!(cluster.log, []);
    cluster.run(2_000);
    assert_eq!(cluster.died(), ["n199"]);
}

#[test]
fn congestion_ends_after_late_heartbeats_stop() {
    let mut cluster = cluster_with_late_nodes(32);
    cluster.arrives = Box::new(|_| true);
    cluster.run(11_500);
    assert_eq!(cluster.died(), ["n199"]);
}

#[test]
fn few_late_nodes_or_rack_outage_are_not_congestion() {
    let mut cluster = cluster_with_late_nodes(31);
    cluster.run(4_250);
    assert_eq!(cluster.died(), ["n199"]);
    cluster.off.extend(100..150);
    cluster.run(4_250);
    assert_eq!(cluster.died().len(), 51);
    cluster.off = [198].into();
    cluster.run(4_250);
    assert_eq!(cluster.liveness("n198"), Liveness::Dead);
}

#[test]
fn node_unreachable_only_from_leader_stays_alive() {
    let mut cluster = Fixture::new(3, 3);
    cluster.run(5_000);
    cluster.arrives = Box::new(|it| (it.from, it.to) != (1, 0));
    cluster.run(60_000);
    assert_eq!(cluster.log, []);
}

#[test]
fn paused_node_does_not_report_stale_observations() {
    let mut cluster = Fixture::new(3, 3);
    cluster.run(5_000);
    // n2 is stopped for a minute, and then n1 is silent for 2 s: n2's old table must not confirm that.
    cluster.off.insert(2);
    cluster.run(60_000);
    cluster.off.remove(&2);
    cluster.log.clear();
    let from = cluster.now;
    cluster.arrives = Box::new(move |it| it.from != 1 || it.at > from + 2_000);
    cluster.run(20_000);
    assert_eq!(cluster.died(), <[&str; 0]>::default());
}

#[test]
fn no_node_is_declared_dead_while_most_nodes_are_silent() {
    let mut cluster = Fixture::new(10, 3);
    cluster.run(10_000);
    for index in 4..10 {
        cluster.off.insert(index);
        cluster.run(170);
    }
    cluster.run(60_000);
    assert_eq!(cluster.died(), <[&str; 0]>::default());
    assert_eq!(cluster.liveness("n5"), Liveness::Suspect);
    cluster.off.retain(|index| *index >= 7);
    cluster.run(3_000);
    assert_eq!(
        (cluster.liveness("n5"), cluster.liveness("n8")),
        (Liveness::Alive, Liveness::Suspect)
    );
    cluster.run(3_000);
    assert_eq!(cluster.died(), ["n7", "n8", "n9"], "a silence after the storm");
}

#[test]
fn silent_nodes_are_declared_dead_if_they_are_exactly_half() {
    let mut cluster = Fixture::new(4, 3);
    cluster.run(5_000);
    cluster.off.extend([1, 3]);
    cluster.run(5_000);
    assert_eq!(cluster.died(), ["n1", "n3"]);
}

#[test]
fn returning_node_probation_grows_with_each_failure() {
    let mut cluster = Fixture::new(3, 3);
    let mut probations = Vec::new();
    for _ in 0..4 {
        cluster.run(10_000);
        cluster.off.insert(1);
        cluster.run(10_000);
        cluster.off.remove(&1);
        cluster.log.clear();
        cluster.run(30_000);
        let at = |wanted| {
            let entry = cluster.log.iter().find(|(_, _, liveness)| *liveness == wanted);
            entry.map(|(at, _, _)| *at).expect("it came so far")
        };
        probations.push((at(Liveness::Alive) - at(Liveness::Returning)) / 1000);
    }
    assert_eq!(probations, [2, 4, 8, 16]);
}

#[test]
fn sporadic_heartbeats_do_not_end_probation() {
    let mut cluster = Fixture::new(3, 3);
    cluster.run(5_000);
    cluster.arrives = Box::new(|it| it.from != 1 || (it.at + 70).is_multiple_of(2_400));
    cluster.run(120_000);
    assert_eq!(cluster.liveness("n1"), Liveness::Alive, "one beat in 2.4 s is enough to live");
    cluster.arrives = Box::new(|it| it.from != 1 || (it.at + 70).is_multiple_of(6_000));
    cluster.run(60_000);
    assert!(
        !cluster.log.iter().any(|(_, _, liveness)| *liveness == Liveness::Alive),
        "{:?}",
        cluster.log
    );
}

#[test]
fn new_leader_keeps_recorded_node_health_until_a_heartbeat_arrives() {
    let now = ms(50_000);
    let mut health = NodeHealth::new(Timings::default(), "n0", now);
    health.observe("n0", Some(&node("n0", "True", false)), now);
    health.observe("n1", Some(&node("n1", "Unknown", true)), now);
    health.observe("n2", Some(&node("n2", "Unknown", false)), now);
    let liveness = |health: &NodeHealth, name| health.assessment(name).expect("known").liveness;
    assert_eq!(
        (liveness(&health, "n1"), liveness(&health, "n2")),
        (Liveness::Dead, Liveness::Suspect)
    );
    health.reassess(now + ms(250));
    assert_eq!(
        (liveness(&health, "n1"), liveness(&health, "n2")),
        (Liveness::Dead, Liveness::Suspect)
    );
    for name in ["n1", "n2"] {
        let beat = PeerTracker::new(Timings::default()).build_heartbeat(name, true, now);
        health.record_heartbeat(beat, now + ms(300));
    }
    health.reassess(now + ms(500));
    assert_eq!(
        (liveness(&health, "n1"), liveness(&health, "n2")),
        (Liveness::Returning, Liveness::Alive)
    );
}

#[test]
fn prolonged_not_ready_is_flagged() {
    let mut cluster = Fixture::new(2, 1);
    cluster.health.observe("n1", Some(&node("n1", "False", false)), ms(cluster.now));
    cluster.run(299_000);
    assert!(!cluster.health.assessment("n1").expect("known").long_unready);
    cluster.run(2_000);
    assert!(cluster.health.assessment("n1").expect("known").long_unready);
}

#[test]
fn single_node_cluster_schedules_no_health_check() {
    let cluster = Fixture::new(1, 1);
    assert_eq!(cluster.health.next_check(), None);
}

#[test]
fn removed_node_is_forgotten() {
    let mut cluster = Fixture::new(2, 1);
    assert!(cluster.health.observe("n1", None, ms(cluster.now)));
    assert_eq!(cluster.health.assessment("n1"), None);
    assert_eq!(cluster.health.next_check(), None);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// With 20 % message loss and occasional 2 s pauses, no node is declared dead. Loss is bounded, or some seed would
    /// exceed the timeout: at most nine consecutive heartbeats are lost, and a pause, which skips seven, starts only
    /// after at most two losses.
    #[test]
    fn packet_loss_and_short_pauses_cause_no_false_deaths(seed: u64, nodes in 3..8_usize, voters in 2..4_usize) {
        const AT_ONCE: u64 = 9;
        const IN_A_SILENCE: u64 = 2_000_u64.div_ceil(BEAT);
        let mut room = Fixture::new(nodes, voters);
        let mut draw = random(seed);
        let mut silent_until = vec![0_u64; nodes];
        // Consecutive lost heartbeats, by sender and receiver.
        let mut lost = vec![vec![0_u64; nodes]; nodes];
        room.arrives = Box::new(move |Message { at, from, to, is_answer }| {
            let has_room = lost[from].iter().all(|lost| lost + IN_A_SILENCE <= AT_ONCE);
            if draw().is_multiple_of(100) && silent_until[from] + 4_000 < at && has_room {
                silent_until[from] = at + 2_000;
            }
            let is_silent = at <= silent_until[from];
            let unlucky = draw().is_multiple_of(5);
            if is_answer {
                return !is_silent && !unlucky;
            }
            let lost = &mut lost[from][to];
            let arrives = !is_silent && (!unlucky || *lost == AT_ONCE);
            *lost = if arrives { 0 } else { *lost + 1 };
            arrives
        });
        room.run(600_000);
        prop_assert!(room.died().is_empty(), "{:?}", room.log);
    }

    /// A dead node is detected despite 20 % message loss.
    #[test]
    fn dead_node_is_detected_despite_packet_loss(seed: u64, nodes in 2..8_usize) {
        let mut room = Fixture::new(nodes, 3.min(nodes));
        let mut draw = random(seed);
        room.arrives = Box::new(move |_| !draw().is_multiple_of(5));
        room.run(20_000);
        room.off.insert(nodes - 1);
        room.run(7_000);
        prop_assert_eq!(room.died(), [name(nodes - 1)]);
    }

    /// One check never declares more than half of the previously non-dead nodes dead, for any failure pattern.
    #[test]
    fn one_check_declares_at_most_half_of_nodes_dead(seed: u64, nodes in 3..12_usize) {
        let mut room = Fixture::new(nodes, 3);
        let mut draw = random(seed);
        for _ in 0..60 {
            let which = 1 + usize::try_from(draw()).expect("small") % (nodes - 1);
            if !room.off.remove(&which) {
                room.off.insert(which);
            }
            let end = room.now + 100 + draw() % 3_000;
            while room.now < end {
                let living = (0..nodes).filter(|index| room.liveness(&name(*index)) != Liveness::Dead).count();
                room.falls = 0;
                room.run(10);
                prop_assert!(room.falls * 2 <= living, "{:?}", room.log);
            }
        }
    }
}

#[test]
fn volume_failover_follows_the_eviction_delay() {
    for (delay, evicted, failed_over) in [(0, 3_500, 6_500), (60_000, 60_000, 63_000)] {
        let mut health = NodeHealth::new(Timings::default(), "n0", ms(0));
        health.set_eviction_delays(super::EvictionDelays::uniform(ms(delay)));
        for name in ["n0", "n1"] {
            health.observe(name, Some(&node(name, "True", false)), ms(0));
        }
        for now in (0..70_000).step_by(250) {
            health.reassess(ms(now));
            let it = health.assessment("n1").expect("a judgement");
            let is_dead = it.liveness == Liveness::Dead;
            assert_eq!(
                (is_dead, is_dead && it.evicts.is_some(), it.is_failover_due),
                (now >= 3_500, now >= evicted, now >= failed_over),
                "at {now} ms"
            );
        }
    }
}

#[test]
fn late_node_keeps_its_pods_after_a_cold_start() {
    let late = ["booting", "broken", "failed"];
    let mut health = NodeHealth::new(Timings::default(), "n0", ms(0))
        .with_late_nodes(late.map(String::from).into());
    health.set_eviction_delays(super::EvictionDelays::read(|_| None));
    for name in ["n0", "n1"].into_iter().chain(late) {
        health.observe(name, Some(&node(name, "True", late.contains(&name))), ms(0));
    }
    for now in (0..310_000).step_by(250) {
        let beat = |from: &str, peer_contact_ages| super::Heartbeat {
            from: from.into(),
            ready: true,
            peer_contact_ages,
        };
        health.record_heartbeat(beat("n1", [("failed".into(), ms(now))].into()), ms(now));
        if now >= 40_000 {
            health.record_heartbeat(beat("booting", BTreeMap::new()), ms(now));
        }
        if now == 50_000 {
            health.observe("booting", Some(&node("booting", "True", false)), ms(now));
        }
        health.reassess(ms(now));
        let is_protected = late.map(|name| health.assessment(name).unwrap().evicts.is_none());
        assert_eq!(is_protected, [now < 50_000, now < 300_000, now < 3_500], "at {now} ms");
        assert_eq!(health.assessment("broken").unwrap().is_failover_due, now >= 300_000);
    }
}

/// Starts a term on n0 in which no other node has been heard from, and n1 and n2 are lost.
fn health_after_recovery(others: &[&str]) -> NodeHealth {
    let late = others.iter().map(|name| (*name).to_owned()).collect();
    let mut health = NodeHealth::new(Timings::default(), "n0", ms(0)).with_late_nodes(late);
    for name in ["n0"].iter().chain(others) {
        health.observe(name, Some(&node(name, "True", false)), ms(0));
    }
    health.mark_lost("n1");
    health.mark_lost("n2");
    health
}

#[test]
fn lost_nodes_are_dead_in_a_storm_and_keep_the_delays_of_their_volumes() {
    let mut health = health_after_recovery(&["n1", "n2", "w1", "w2"]);
    health.set_eviction_delays(super::EvictionDelays {
        stateless: ms(0),
        ..super::EvictionDelays::uniform(ms(30_000))
    });
    for now in (0..40_000).step_by(250) {
        health.reassess(ms(now));
        let lost = health.assessment("n1").unwrap();
        let evicts = |class| lost.liveness == Liveness::Dead && lost.evicts >= Some(class);
        assert_eq!(
            (
                evicts(EvictionClass::Stateless),
                evicts(EvictionClass::Stateful),
                lost.is_failover_due
            ),
            (now >= 3_500, now >= 30_000, now >= 33_000),
            "at {now} ms"
        );
        assert_ne!(health.assessment("w1").unwrap().liveness, Liveness::Dead, "at {now} ms");
    }
}

#[test]
fn lost_node_that_sends_heartbeats_is_an_ordinary_node() {
    let mut health = health_after_recovery(&["n1", "n2"]);
    for now in (0..20_000).step_by(250) {
        for (name, start) in [("n1", 3_000), ("n2", 10_000)] {
            if now >= start {
                let peer_contact_ages = BTreeMap::new();
                let beat = super::Heartbeat { from: name.into(), ready: true, peer_contact_ages };
                health.record_heartbeat(beat, ms(now));
            }
        }
        health.reassess(ms(now));
        let [running, returning] = ["n1", "n2"].map(|name| health.assessment(name).unwrap());
        assert_eq!((running.liveness, running.is_lost), (Liveness::Alive, now < 3_000));
        let is_dead = returning.liveness == Liveness::Dead;
        assert_eq!((is_dead, returning.is_lost), ((3_500..10_000).contains(&now), now < 10_000));
    }
    assert_eq!(health.assessment("n2").unwrap().liveness, Liveness::Alive);
}
