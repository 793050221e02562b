//! Voter selection tests with fake machines that fail and recover. Time is virtual, in seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::VoterEligibility;
use proptest::prelude::*;

mod small_clusters;

use super::{Change, Member, Members, VoterCandidate, VoterSelector, VoterTimeouts};

/// The time that a learner takes to catch up, in seconds.
const CATCHES_UP: u64 = 7;
const MINUTE: u64 = 60;
/// The reconcile interval, in seconds.
const RECONCILE_INTERVAL: u64 = 2;

struct TestMachine {
    contender: VoterCandidate,
    on: bool,
    /// The member ID, whether the member votes, and when it joined.
    member: Option<(u64, bool, u64)>,
}

impl TestMachine {
    fn follows(&self, now: u64) -> bool {
        self.on && self.member.is_some_and(|(_, votes, since)| votes || now >= since + CATCHES_UP)
    }

    fn votes(&self) -> bool {
        self.member.is_some_and(|(_, votes, _)| votes)
    }
}

struct TestCluster {
    hosts: BTreeMap<String, TestMachine>,
    leader: Option<String>,
    council: VoterSelector,
    most: Option<usize>,
    now: u64,
    last_id: u64,
    /// Every change, with its time.
    log: Vec<(u64, Change)>,
}

impl TestCluster {
    /// Creates eligible machines `n1`, `n2`…, of which the first `voters` are voters.
    fn new(machines: usize, voters: usize) -> Self {
        let mut cluster = Self {
            hosts: BTreeMap::new(),
            leader: None,
            council: VoterSelector::new(VoterTimeouts::default(), None),
            most: None,
            now: 1_000,
            last_id: 0,
            log: Vec::new(),
        };
        for number in 1..=machines {
            cluster.build(&format!("n{number}"), "");
            if number <= voters {
                cluster.last_id += 1;
                let member = Some((cluster.last_id, true, 0));
                cluster.host(&format!("n{number}")).member = member;
            }
        }
        cluster
    }

    fn build(&mut self, name: &str, zone: &str) {
        let contender = VoterCandidate {
            name: name.to_owned(),
            key: format!("key of {name}"),
            voting: Some(VoterEligibility::Allowed),
            is_leaving: false,
            zone: zone.to_owned(),
            is_healthy: true,
            cordoned: false,
            failing: false,
            memory_bytes: 1 << 30,
            store_capacity_bytes: 64 << 20,
            is_witness: false,
        };
        self.hosts.insert(name.to_owned(), TestMachine { contender, on: true, member: None });
    }

    fn host(&mut self, name: &str) -> &mut TestMachine {
        self.hosts.get_mut(name).expect("a machine")
    }

    fn set(&mut self, name: &str, voting: Option<VoterEligibility>) {
        self.host(name).contender.voting = voting;
    }

    fn voters(&self) -> Vec<&str> {
        let voters = self.hosts.iter().filter(|(_, host)| host.votes());
        voters.map(|(name, _)| name.as_str()).collect()
    }

    fn learners(&self) -> usize {
        self.hosts.values().filter(|host| host.member.is_some() && !host.votes()).count()
    }

    /// The number of voter failures currently tolerated.
    fn margin(&self) -> i64 {
        let voters: Vec<&TestMachine> = self.hosts.values().filter(|host| host.votes()).collect();
        let on = voters.iter().filter(|host| host.on).count();
        i64::try_from(on).expect("few") - i64::try_from(voters.len() / 2 + 1).expect("few")
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now + seconds;
        while self.now < end {
            self.now += RECONCILE_INTERVAL;
            self.tick();
        }
    }

    fn tick(&mut self) {
        let on = |host: &TestMachine| host.on && host.votes();
        let leads = self.leader.as_ref().is_some_and(|name| self.hosts.get(name).is_some_and(on));
        if !leads {
            let next = self.hosts.iter().find(|(_, host)| on(host));
            self.lead(next.map(|(name, _)| name.clone()));
        }
        if self.margin() < 0 {
            return;
        }
        let Some(leader) = self.leader.clone() else { return };
        let (now, moment) = (self.now, Duration::from_secs(self.now));
        let leader = self.host(&leader).member.expect("a voter").0;
        let members = self.hosts.values().filter_map(|host| {
            let (id, votes, _) = host.member?;
            let (key, follows) = (host.contender.key.clone(), host.follows(now));
            Some((id, Member { key, votes, follows }))
        });
        let members = Members { leader, all: members.collect(), is_joint: false };
        let contenders: Vec<VoterCandidate> = self
            .hosts
            .values()
            .map(|host| VoterCandidate {
                is_healthy: host.on && !host.contender.cordoned,
                ..host.contender.clone()
            })
            .collect();
        if let Some(change) = self.council.reconcile(&members, &contenders, moment) {
            self.log.push((self.now, change.clone()));
            self.make(change);
        }
    }

    fn lead(&mut self, leader: Option<String>) {
        self.leader = leader;
        self.council = VoterSelector::new(VoterTimeouts::default(), self.most);
    }

    fn make(&mut self, change: Change) {
        let now = self.now;
        match change {
            Change::FinishJoint => unreachable!("every change here is whole"),
            Change::AddLearner { name, .. } => {
                self.last_id += 1;
                let member = Some((self.last_id, false, now));
                let host = self.host(&name);
                assert!(host.member.is_none() && host.on);
                host.member = member;
            }
            Change::TransferLeadership { to } => {
                let is = |host: &TestMachine| host.member.is_some_and(|(id, ..)| id == to);
                let next = self.hosts.iter().find(|(_, host)| is(host));
                let (name, host) = next.expect("a member");
                assert!(host.on && host.votes());
                self.lead(Some(name.clone()));
            }
            Change::RemoveLearner { member } => {
                let is = |host: &&mut TestMachine| host.member.is_some_and(|(id, ..)| id == member);
                let host = self.hosts.values_mut().find(is).expect("a member");
                assert!(!host.votes());
                host.member = None;
            }
            Change::SetVoters { voters, .. } => self.elect(&voters),
        }
    }

    /// Applies a voter change and asserts its invariants.
    fn elect(&mut self, voters: &BTreeSet<u64>) {
        let before = self.margin();
        let count_before = self.voters().len();
        let is_demoted = |host: &TestMachine| {
            use VoterEligibility::{Denied, Reserve};
            let is_asked = matches!(host.contender.voting, Some(Denied | Reserve));
            host.votes() && (is_asked || host.contender.is_witness)
        };
        let hands_over = count_before < 3 && self.hosts.values().any(is_demoted);
        let mut is_requested = hands_over || self.most.is_some_and(|most| count_before > most);
        for host in self.hosts.values_mut() {
            let Some((id, votes, since)) = host.member else { continue };
            let voting = host.contender.voting;
            if voters.contains(&id) {
                let may = matches!(
                    voting,
                    Some(
                        VoterEligibility::Allowed
                            | VoterEligibility::Preferred
                            | VoterEligibility::Reserve
                    )
                );
                assert!(votes || may, "{} may not vote", host.contender.name);
                assert!(votes || host.follows(self.now), "it has not caught up");
                host.member = Some((id, true, since));
            } else if votes {
                is_requested |=
                    voting == Some(VoterEligibility::Expelled) || host.contender.is_leaving;
                host.member = None;
            }
        }
        let (count, after) = (self.voters().len(), self.margin());
        assert_eq!(count, voters.len(), "only members can vote");
        let most = self.most.unwrap_or(5) + usize::from(hands_over);
        assert!(count <= most && (count % 2 == 1 || is_requested), "{count} vote");
        assert!(
            after >= before.min(1) || (is_requested && after >= 0),
            "{before} could die, now {after}"
        );
    }

    fn elections(&self) -> Vec<u64> {
        let elections = self.log.iter().filter(|(_, it)| matches!(it, Change::SetVoters { .. }));
        elections.map(|(at, _)| *at).collect()
    }
}

#[test]
fn failing_disk_moves_leadership_then_replaces_voter() {
    let mut cluster = TestCluster::new(3, 3);
    cluster.host("n1").contender.failing = true;
    cluster.run(60 * MINUTE);
    assert!(
        matches!(cluster.log[..], [(1002, Change::TransferLeadership { .. })]),
        "{:?}",
        cluster.log
    );
    assert_eq!(cluster.voters(), ["n1", "n2", "n3"]);
    cluster.build("n4", "");
    cluster.run(MINUTE);
    assert_eq!(cluster.voters(), ["n2", "n3", "n4"]);
    // A voter that its failing disk has stopped is replaced without waiting.
    cluster.build("n5", "");
    cluster.host("n3").contender.failing = true;
    cluster.host("n3").on = false;
    cluster.run(MINUTE);
    assert_eq!(cluster.voters(), ["n2", "n4", "n5"]);
}

#[test]
fn membership_is_unchanged_when_all_disks_fail() {
    let mut cluster = TestCluster::new(4, 3);
    cluster.hosts.values_mut().for_each(|host| host.contender.failing = true);
    cluster.run(60 * MINUTE);
    assert_eq!(cluster.log, []);
}

#[test]
fn voter_count_is_three_or_five_by_cluster_size() {
    for (machines, founders, expected) in
        [(1, 1, 1), (2, 1, 1), (2, 2, 2), (3, 1, 3), (4, 3, 3), (4, 4, 3), (5, 3, 5), (9, 3, 5)]
    {
        let mut cluster = TestCluster::new(machines, founders);
        cluster.run(MINUTE);
        assert_eq!(cluster.voters().len(), expected, "{machines} machines, founded by {founders}");
        assert!(cluster.elections().len() <= 1, "one change is enough");
        cluster.log.clear();
        cluster.run(60 * MINUTE);
        assert_eq!(cluster.log, [], "{machines} machines come to rest");
    }
}

#[test]
fn voter_count_respects_configured_maximum() {
    let mut cluster = TestCluster::new(7, 5);
    cluster.most = Some(3);
    cluster.run(MINUTE);
    assert_eq!(cluster.voters().len(), 3);
}

#[test]
fn voter_is_replaced_after_long_outage_but_not_reboot() {
    let mut cluster = TestCluster::new(4, 3);
    cluster.run(MINUTE);
    cluster.host("n2").on = false;
    cluster.run(9 * MINUTE);
    cluster.host("n2").on = true;
    cluster.run(20 * MINUTE);
    assert_eq!(cluster.log, []);
    cluster.host("n2").on = false;
    cluster.run(10 * MINUTE + 30);
    assert_eq!(cluster.voters(), ["n1", "n3", "n4"]);
    // The returning machine does not displace its replacement.
    cluster.log.clear();
    cluster.host("n2").on = true;
    cluster.run(60 * MINUTE);
    assert_eq!(cluster.log, []);
}

#[test]
fn cordoned_voter_is_replaced_only_after_an_hour() {
    let mut cluster = TestCluster::new(4, 3);
    cluster.run(MINUTE);
    cluster.host("n2").contender.cordoned = true;
    cluster.host("n2").on = false;
    cluster.run(59 * MINUTE);
    assert_eq!(cluster.log, []);
    cluster.run(2 * MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n3", "n4"]);
}

#[test]
fn failed_leader_is_replaced_as_a_voter() {
    let mut cluster = TestCluster::new(4, 3);
    cluster.run(MINUTE);
    cluster.host("n1").on = false;
    cluster.run(11 * MINUTE);
    assert_eq!(cluster.voters(), ["n2", "n3", "n4"]);
}

#[test]
fn without_spare_machines_failures_shrink_five_voters_to_three_but_no_further() {
    let mut cluster = TestCluster::new(3, 3);
    cluster.host("n3").on = false;
    cluster.run(90 * MINUTE);
    assert_eq!((cluster.voters().len(), cluster.log.len()), (3, 0));
    let mut cluster = TestCluster::new(5, 5);
    cluster.host("n5").on = false;
    cluster.run(90 * MINUTE);
    assert_eq!((cluster.voters().len(), cluster.log.len()), (5, 0));
    cluster.host("n4").on = false;
    cluster.run(11 * MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n2", "n3"]);
}

#[test]
fn unavailable_machine_does_not_count_towards_five_voters() {
    let mut cluster = TestCluster::new(4, 3);
    cluster.run(MINUTE);
    cluster.host("n3").on = false;
    cluster.build("n5", "");
    cluster.run(5 * MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n2", "n3"]);
    cluster.host("n3").on = true;
    cluster.run(MINUTE);
    assert_eq!(cluster.voters().len(), 5);
}

#[test]
fn voters_are_spread_over_zones_at_promotion_and_later() {
    let mut cluster = TestCluster::new(1, 1);
    for (name, zone) in [("n2", "a"), ("n3", "a"), ("n4", "b"), ("n5", "c")] {
        cluster.build(name, zone);
    }
    cluster.host("n1").contender.zone = "a".to_owned();
    cluster.most = Some(3);
    cluster.lead(Some("n1".to_owned()));
    cluster.run(MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n4", "n5"]);
    // The zone labels are added only after the voters were chosen.
    let mut cluster = TestCluster::new(6, 3);
    cluster.most = Some(3);
    for (name, zone) in
        [("n1", "a"), ("n2", "a"), ("n3", "a"), ("n4", "b"), ("n5", "b"), ("n6", "c")]
    {
        cluster.host(name).contender.zone = zone.to_owned();
    }
    cluster.run(9 * MINUTE);
    assert_eq!(cluster.log, [], "nobody moves in a hurry");
    cluster.run(60 * MINUTE);
    let voters = cluster.voters();
    assert!(voters.contains(&"n1") && voters.contains(&"n6"), "{voters:?}");
    assert!(voters.contains(&"n4") != voters.contains(&"n5"), "{voters:?}");
    assert_eq!(cluster.elections().len(), 2);
}

#[test]
fn ineligible_machine_is_not_promoted_and_voter_with_unset_eligibility_is_kept() {
    let mut cluster = TestCluster::new(6, 3);
    cluster.set("n1", None);
    for (name, voting) in [
        ("n4", None),
        ("n5", Some(VoterEligibility::Denied)),
        ("n6", Some(VoterEligibility::Expelled)),
    ] {
        cluster.set(name, voting);
    }
    cluster.host("n3").on = false;
    cluster.run(60 * MINUTE);
    assert_eq!((cluster.voters(), cluster.log.len()), (vec!["n1", "n2", "n3"], 0));
}

#[test]
fn demoted_leader_transfers_leadership_before_removal() {
    let mut cluster = TestCluster::new(4, 3);
    cluster.run(MINUTE);
    cluster.set("n1", Some(VoterEligibility::Denied));
    cluster.run(MINUTE);
    let kinds: Vec<&str> = cluster
        .log
        .iter()
        .map(|(_, change)| match change {
            Change::AddLearner { name, .. } => name,
            Change::TransferLeadership { .. } => "hands over",
            Change::SetVoters { .. } => "election",
            Change::FinishJoint | Change::RemoveLearner { .. } => "something else",
        })
        .collect();
    assert_eq!(kinds, ["n4", "hands over", "election"]);
    assert_eq!(cluster.voters(), ["n2", "n3", "n4"]);
}

#[test]
fn demoted_voter_awaits_replacement_but_expelled_does_not() {
    let mut cluster = TestCluster::new(3, 3);
    cluster.set("n3", Some(VoterEligibility::Denied));
    cluster.run(30 * MINUTE);
    assert_eq!(cluster.log, []);
    cluster.build("n4", "");
    cluster.run(MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n2", "n4"]);
    cluster.set("n4", Some(VoterEligibility::Expelled));
    cluster.run(2);
    assert_eq!(cluster.voters(), ["n1", "n2"]);
    cluster.run(60 * MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n2"], "it stays out");
    cluster.build("n5", "");
    cluster.run(MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n2", "n5"]);
}

#[test]
fn only_voter_hands_over_once_it_is_demoted() {
    for (most, voting) in [
        (None, VoterEligibility::Denied),
        (None, VoterEligibility::Reserve),
        (Some(1), VoterEligibility::Denied),
    ] {
        let mut cluster = TestCluster::new(2, 1);
        cluster.most = most;
        cluster.set("n2", Some(VoterEligibility::Preferred));
        cluster.run(MINUTE);
        assert_eq!(cluster.voters(), ["n1"]);
        cluster.set("n1", Some(voting));
        cluster.run(MINUTE);
        assert_eq!((cluster.voters(), cluster.leader.as_deref()), (vec!["n2"], Some("n2")));
        cluster.log.clear();
        cluster.run(60 * MINUTE);
        assert_eq!(cluster.log, []);
    }
}

#[test]
fn only_voter_stays_while_its_successor_is_down_or_ineligible() {
    for (is_on, voting) in [(false, Some(VoterEligibility::Allowed)), (true, None)] {
        let mut cluster = TestCluster::new(2, 1);
        cluster.host("n2").on = is_on;
        cluster.set("n2", voting);
        cluster.set("n1", Some(VoterEligibility::Denied));
        cluster.run(30 * MINUTE);
        assert_eq!(cluster.log, []);
    }
}

#[test]
fn confirmed_removals_shrink_three_voters_to_one() {
    let mut cluster = TestCluster::new(3, 3);
    for (name, remaining) in [("n1", vec!["n2", "n3"]), ("n2", vec!["n3"])] {
        cluster.set(name, Some(VoterEligibility::Denied));
        cluster.host(name).contender.is_leaving = true;
        cluster.run(MINUTE);
        assert_eq!(cluster.voters(), remaining);
        cluster.hosts.remove(name);
    }
}

#[test]
fn maximum_of_one_shrinks_three_voters() {
    let mut cluster = TestCluster::new(3, 3);
    cluster.most = Some(1);
    cluster.run(MINUTE);
    assert_eq!(cluster.voters(), ["n1"]);
}

#[test]
fn expelled_voter_leaves_before_its_replacement_is_added() {
    let mut cluster = TestCluster::new(4, 3);
    cluster.set("n3", Some(VoterEligibility::Expelled));
    cluster.run(2);
    assert_eq!(cluster.voters(), ["n1", "n2"]);
    cluster.run(MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n2", "n4"]);
}

#[test]
fn preferred_machine_is_promoted_and_reserve_voter_replaced() {
    let mut cluster = TestCluster::new(4, 3);
    cluster.run(MINUTE);
    cluster.set("n4", Some(VoterEligibility::Preferred));
    cluster.run(MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n2", "n4"]);
    cluster.host("n2").on = false;
    cluster.set("n2", Some(VoterEligibility::Reserve));
    cluster.run(MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n3", "n4"], "nobody waits for a reserve");
    cluster.host("n2").on = true;
    cluster.host("n3").on = false;
    cluster.run(11 * MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n2", "n4"], "where nobody else can, it votes");
}

#[test]
fn rebooting_preferred_voter_is_not_displaced() {
    let mut cluster = TestCluster::new(4, 3);
    for name in ["n1", "n2", "n3", "n4"] {
        cluster.set(name, Some(VoterEligibility::Preferred));
    }
    cluster.run(MINUTE);
    cluster.host("n2").on = false;
    cluster.run(9 * MINUTE);
    assert_eq!(cluster.log, []);
    cluster.run(2 * MINUTE);
    assert_eq!(cluster.voters(), ["n1", "n3", "n4"]);
}

#[test]
fn learner_that_never_catches_up_is_removed() {
    let mut cluster = TestCluster::new(4, 3);
    cluster.run(MINUTE);
    cluster.host("n3").on = false;
    cluster.run(10 * MINUTE + 2);
    assert_eq!(cluster.learners(), 1);
    cluster.host("n4").on = false;
    cluster.run(3 * MINUTE);
    assert_eq!((cluster.learners(), cluster.elections().len()), (0, 0));
}

#[test]
fn joint_configuration_is_completed_first() {
    let mut council = VoterSelector::new(VoterTimeouts::default(), None);
    let member = Member { key: "a".to_owned(), votes: true, follows: true };
    let members = Members { leader: 1, all: [(1, member)].into(), is_joint: true };
    assert_eq!(council.reconcile(&members, &[], Duration::ZERO), Some(Change::FinishJoint));
}

/// A seeded pseudo-random number generator.
fn random(seed: u64) -> impl FnMut(u64) -> u64 {
    let mut state = seed.wrapping_mul(2).wrapping_add(0x9e37_79b9_7f4a_7c15);
    move |below| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) % below
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    /// Under random failures, recoveries, and zone and eligibility changes, the invariants of [`TestCluster::elect`]
    /// hold, and the membership converges to the right number of eligible voters.
    #[test]
    fn membership_invariants_hold_and_converge_under_random_events(seed: u64, machines in 3..9_usize) {
        let mut town = TestCluster::new(machines, 3);
        let mut draw = random(seed);
        let names: Vec<String> = town.hosts.keys().cloned().collect();
        for _ in 0..25 {
            let name = &names[usize::try_from(draw(names.len() as u64)).expect("small")];
            match draw(8) {
                0..=3 => {
                    let on = town.host(name).on;
                    town.host(name).on = !on;
                    // No cluster survives the loss of quorum.
                    if town.margin() < 0 {
                        town.host(name).on = true;
                    }
                }
                4 => town.host(name).contender.zone = ["a", "b", "c"][usize::try_from(draw(3)).expect("small")].to_owned(),
                5 => {
                    let cordoned = town.host(name).contender.cordoned;
                    town.host(name).contender.cordoned = !cordoned;
                }
                _ => {
                    let all = [VoterEligibility::Preferred, VoterEligibility::Allowed, VoterEligibility::Reserve, VoterEligibility::Denied];
                    town.set(name, Some(all[usize::try_from(draw(4)).expect("small")]));
                }
            }
            town.run(1 + draw(20 * MINUTE));
        }
        for house in town.hosts.values_mut() {
            house.on = true;
            house.contender.cordoned = false;
        }
        town.run(120 * MINUTE);
        town.log.clear();
        town.run(60 * MINUTE);
        prop_assert_eq!(&town.log, &[]);
        let is = |house: &TestMachine, voting| house.contender.voting == Some(voting);
        let welcome = |house: &&TestMachine| is(house, VoterEligibility::Allowed) || is(house, VoterEligibility::Preferred);
        let able = town.hosts.values().filter(welcome).count();
        let voters = town.voters().len();
        prop_assert_eq!(voters, match able { 0..=4 => 3, _ => 5 }, "{} may vote", able);
        let unwelcome = town.hosts.values().filter(|house| house.votes() && !welcome(house)).count();
        prop_assert_eq!(unwelcome, 3_usize.saturating_sub(able));
    }

    /// The cluster survives the one-by-one loss and replacement of its machines, as long as three remain.
    #[test]
    fn cluster_survives_loss_of_all_initial_members(seed: u64) {
        let mut town = TestCluster::new(4, 3);
        let mut draw = random(seed);
        for number in 5..25 {
            town.run(MINUTE);
            let voters = town.voters();
            let victim = voters[usize::try_from(draw(voters.len() as u64)).expect("small")].to_owned();
            town.host(&victim).on = false;
            town.run(draw(10 * MINUTE));
            town.build(&format!("n{number}"), "");
            town.run(11 * MINUTE);
            prop_assert!(!town.voters().contains(&victim.as_str()), "{victim} is gone");
            prop_assert!(town.margin() >= 1);
        }
    }
}
