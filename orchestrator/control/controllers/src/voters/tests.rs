//! Voter selection tests with fake machines that fail and recover. Time is virtual, in seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use podium_types::VoterEligibility;
use proptest::prelude::*;

use super::{Change, Member, Members, VoterCandidate, VoterSelector, VoterTimeouts};

/// The time that a learner takes to catch up.
const CATCHES_UP: u64 = 7;
const MINUTE: u64 = 60;
/// The reconcile interval.
const LOOK: u64 = 2;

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
    houses: BTreeMap<String, TestMachine>,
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
        let mut town = Self {
            houses: BTreeMap::new(),
            leader: None,
            council: VoterSelector::new(VoterTimeouts::default(), None),
            most: None,
            now: 1_000,
            last_id: 0,
            log: Vec::new(),
        };
        for number in 1..=machines {
            town.build(&format!("n{number}"), "");
            if number <= voters {
                town.last_id += 1;
                let member = Some((town.last_id, true, 0));
                town.house(&format!("n{number}")).member = member;
            }
        }
        town
    }

    fn build(&mut self, name: &str, zone: &str) {
        let contender = VoterCandidate {
            name: name.to_owned(),
            key: format!("key of {name}"),
            voting: Some(VoterEligibility::Allowed),
            zone: zone.to_owned(),
            fit: true,
            cordoned: false,
            failing: false,
            memory_bytes: 1 << 30,
        };
        self.houses.insert(name.to_owned(), TestMachine { contender, on: true, member: None });
    }

    fn house(&mut self, name: &str) -> &mut TestMachine {
        self.houses.get_mut(name).expect("a machine")
    }

    fn set(&mut self, name: &str, voting: Option<VoterEligibility>) {
        self.house(name).contender.voting = voting;
    }

    fn voters(&self) -> Vec<&str> {
        let voters = self.houses.iter().filter(|(_, house)| house.votes());
        voters.map(|(name, _)| name.as_str()).collect()
    }

    fn learners(&self) -> usize {
        self.houses.values().filter(|house| house.member.is_some() && !house.votes()).count()
    }

    /// The number of voter failures currently tolerated.
    fn margin(&self) -> i64 {
        let voters: Vec<&TestMachine> =
            self.houses.values().filter(|house| house.votes()).collect();
        let on = voters.iter().filter(|house| house.on).count();
        i64::try_from(on).expect("few") - i64::try_from(voters.len() / 2 + 1).expect("few")
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now + seconds;
        while self.now < end {
            self.now += LOOK;
            self.tick();
        }
    }

    fn tick(&mut self) {
        let on = |house: &TestMachine| house.on && house.votes();
        let leads = self.leader.as_ref().is_some_and(|name| self.houses.get(name).is_some_and(on));
        if !leads {
            let next = self.houses.iter().find(|(_, house)| on(house));
            self.lead(next.map(|(name, _)| name.clone()));
        }
        if self.margin() < 0 {
            return;
        }
        let Some(leader) = self.leader.clone() else { return };
        let (now, moment) = (self.now, Duration::from_secs(self.now));
        let leader = self.house(&leader).member.expect("a voter").0;
        let members = self.houses.values().filter_map(|house| {
            let (id, votes, _) = house.member?;
            let (key, follows) = (house.contender.key.clone(), house.follows(now));
            Some((id, Member { key, votes, follows }))
        });
        let members = Members { leader, all: members.collect(), unsettled: false };
        let contenders: Vec<VoterCandidate> = self
            .houses
            .values()
            .map(|house| VoterCandidate {
                fit: house.on && !house.contender.cordoned,
                ..house.contender.clone()
            })
            .collect();
        if let Some(change) = self.council.look(&members, &contenders, moment) {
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
            Change::Settle => unreachable!("every change here is whole"),
            Change::Learn { name, .. } => {
                self.last_id += 1;
                let member = Some((self.last_id, false, now));
                let house = self.house(&name);
                assert!(house.member.is_none() && house.on);
                house.member = member;
            }
            Change::HandOver { to } => {
                let is = |house: &TestMachine| house.member.is_some_and(|(id, ..)| id == to);
                let next = self.houses.iter().find(|(_, house)| is(house));
                let (name, house) = next.expect("a member");
                assert!(house.on && house.votes());
                self.lead(Some(name.clone()));
            }
            Change::Dismiss { member } => {
                let is =
                    |house: &&mut TestMachine| house.member.is_some_and(|(id, ..)| id == member);
                let house = self.houses.values_mut().find(is).expect("a member");
                assert!(!house.votes());
                house.member = None;
            }
            Change::Elect { voters, .. } => self.elect(&voters),
        }
    }

    /// Applies a voter change and asserts its invariants.
    fn elect(&mut self, voters: &BTreeSet<u64>) {
        let before = self.margin();
        let mut expels = false;
        for house in self.houses.values_mut() {
            let Some((id, votes, since)) = house.member else { continue };
            let voting = house.contender.voting;
            if voters.contains(&id) {
                let may = matches!(
                    voting,
                    Some(
                        VoterEligibility::Allowed
                            | VoterEligibility::Preferred
                            | VoterEligibility::Reserve
                    )
                );
                assert!(votes || may, "{} may not vote", house.contender.name);
                assert!(votes || house.follows(self.now), "it has not caught up");
                house.member = Some((id, true, since));
            } else if votes {
                expels |= voting == Some(VoterEligibility::Expelled);
                house.member = None;
            }
        }
        let (count, after) = (self.voters().len(), self.margin());
        assert_eq!(count, voters.len(), "only members can vote");
        assert!(count <= self.most.unwrap_or(5) && (count % 2 == 1 || expels), "{count} vote");
        assert!(
            after >= before.min(1) || (expels && after >= 0),
            "{before} could die, now {after}"
        );
    }

    fn elections(&self) -> Vec<u64> {
        let elections = self.log.iter().filter(|(_, it)| matches!(it, Change::Elect { .. }));
        elections.map(|(at, _)| *at).collect()
    }
}

#[test]
fn failing_disk_moves_leadership_then_replaces_voter() {
    let mut town = TestCluster::new(3, 3);
    town.house("n1").contender.failing = true;
    town.run(60 * MINUTE);
    assert!(matches!(town.log[..], [(1002, Change::HandOver { .. })]), "{:?}", town.log);
    assert_eq!(town.voters(), ["n1", "n2", "n3"]);
    town.build("n4", "");
    town.run(MINUTE);
    assert_eq!(town.voters(), ["n2", "n3", "n4"]);
    // A voter that its failing disk has stopped is replaced without waiting.
    town.build("n5", "");
    town.house("n3").contender.failing = true;
    town.house("n3").on = false;
    town.run(MINUTE);
    assert_eq!(town.voters(), ["n2", "n4", "n5"]);
}

#[test]
fn membership_is_unchanged_when_all_disks_fail() {
    let mut town = TestCluster::new(4, 3);
    town.houses.values_mut().for_each(|house| house.contender.failing = true);
    town.run(60 * MINUTE);
    assert_eq!(town.log, []);
}

#[test]
fn voter_count_is_three_or_five_by_cluster_size() {
    for (machines, founders, expected) in
        [(1, 1, 1), (2, 1, 1), (2, 2, 2), (3, 1, 3), (4, 3, 3), (4, 4, 3), (5, 3, 5), (9, 3, 5)]
    {
        let mut town = TestCluster::new(machines, founders);
        town.run(MINUTE);
        assert_eq!(town.voters().len(), expected, "{machines} machines, founded by {founders}");
        assert!(town.elections().len() <= 1, "one change is enough");
        town.log.clear();
        town.run(60 * MINUTE);
        assert_eq!(town.log, [], "{machines} machines come to rest");
    }
}

#[test]
fn voter_count_respects_configured_maximum() {
    let mut town = TestCluster::new(7, 5);
    town.most = Some(3);
    town.run(MINUTE);
    assert_eq!(town.voters().len(), 3);
}

#[test]
fn voter_is_replaced_after_long_outage_but_not_reboot() {
    let mut town = TestCluster::new(4, 3);
    town.run(MINUTE);
    town.house("n2").on = false;
    town.run(9 * MINUTE);
    town.house("n2").on = true;
    town.run(20 * MINUTE);
    assert_eq!(town.log, []);
    town.house("n2").on = false;
    town.run(10 * MINUTE + 30);
    assert_eq!(town.voters(), ["n1", "n3", "n4"]);
    // The returning machine does not displace its replacement.
    town.log.clear();
    town.house("n2").on = true;
    town.run(60 * MINUTE);
    assert_eq!(town.log, []);
}

#[test]
fn cordoned_voter_is_replaced_only_after_an_hour() {
    let mut town = TestCluster::new(4, 3);
    town.run(MINUTE);
    town.house("n2").contender.cordoned = true;
    town.house("n2").on = false;
    town.run(59 * MINUTE);
    assert_eq!(town.log, []);
    town.run(2 * MINUTE);
    assert_eq!(town.voters(), ["n1", "n3", "n4"]);
}

#[test]
fn dead_leader_is_replaced_too() {
    let mut town = TestCluster::new(4, 3);
    town.run(MINUTE);
    town.house("n1").on = false;
    town.run(11 * MINUTE);
    assert_eq!(town.voters(), ["n2", "n3", "n4"]);
}

#[test]
fn without_spares_three_voters_stay_and_five_shrink_to_three() {
    let mut town = TestCluster::new(3, 3);
    town.house("n3").on = false;
    town.run(90 * MINUTE);
    assert_eq!((town.voters().len(), town.log.len()), (3, 0));
    let mut town = TestCluster::new(5, 5);
    town.house("n5").on = false;
    town.run(90 * MINUTE);
    assert_eq!((town.voters().len(), town.log.len()), (5, 0));
    town.house("n4").on = false;
    town.run(11 * MINUTE);
    assert_eq!(town.voters(), ["n1", "n2", "n3"]);
}

#[test]
fn unavailable_machine_does_not_count_towards_five_voters() {
    let mut town = TestCluster::new(4, 3);
    town.run(MINUTE);
    town.house("n3").on = false;
    town.build("n5", "");
    town.run(5 * MINUTE);
    assert_eq!(town.voters(), ["n1", "n2", "n3"]);
    town.house("n3").on = true;
    town.run(MINUTE);
    assert_eq!(town.voters().len(), 5);
}

#[test]
fn voters_are_spread_over_zones_at_promotion_and_later() {
    let mut town = TestCluster::new(1, 1);
    for (name, zone) in [("n2", "a"), ("n3", "a"), ("n4", "b"), ("n5", "c")] {
        town.build(name, zone);
    }
    town.house("n1").contender.zone = "a".to_owned();
    town.most = Some(3);
    town.lead(Some("n1".to_owned()));
    town.run(MINUTE);
    assert_eq!(town.voters(), ["n1", "n4", "n5"]);
    // The zone labels are added only after the voters were chosen.
    let mut town = TestCluster::new(6, 3);
    town.most = Some(3);
    for (name, zone) in
        [("n1", "a"), ("n2", "a"), ("n3", "a"), ("n4", "b"), ("n5", "b"), ("n6", "c")]
    {
        town.house(name).contender.zone = zone.to_owned();
    }
    town.run(9 * MINUTE);
    assert_eq!(town.log, [], "nobody moves in a hurry");
    town.run(60 * MINUTE);
    let voters = town.voters();
    assert!(voters.contains(&"n1") && voters.contains(&"n6"), "{voters:?}");
    assert!(voters.contains(&"n4") != voters.contains(&"n5"), "{voters:?}");
    assert_eq!(town.elections().len(), 2);
}

#[test]
fn ineligible_machine_is_not_promoted_and_unset_voter_is_kept() {
    let mut town = TestCluster::new(6, 3);
    town.set("n1", None);
    for (name, voting) in [
        ("n4", None),
        ("n5", Some(VoterEligibility::Denied)),
        ("n6", Some(VoterEligibility::Expelled)),
    ] {
        town.set(name, voting);
    }
    town.house("n3").on = false;
    town.run(60 * MINUTE);
    assert_eq!((town.voters(), town.log.len()), (vec!["n1", "n2", "n3"], 0));
}

#[test]
fn demoted_leader_transfers_leadership_before_removal() {
    let mut town = TestCluster::new(4, 3);
    town.run(MINUTE);
    town.set("n1", Some(VoterEligibility::Denied));
    town.run(MINUTE);
    let kinds: Vec<&str> = town
        .log
        .iter()
        .map(|(_, change)| match change {
            Change::Learn { name, .. } => name,
            Change::HandOver { .. } => "hands over",
            Change::Elect { .. } => "election",
            Change::Settle | Change::Dismiss { .. } => "something else",
        })
        .collect();
    assert_eq!(kinds, ["n4", "hands over", "election"]);
    assert_eq!(town.voters(), ["n2", "n3", "n4"]);
}

#[test]
fn demoted_voter_awaits_replacement_but_expelled_does_not() {
    let mut town = TestCluster::new(3, 3);
    town.set("n3", Some(VoterEligibility::Denied));
    town.run(30 * MINUTE);
    assert_eq!(town.log, []);
    town.build("n4", "");
    town.run(MINUTE);
    assert_eq!(town.voters(), ["n1", "n2", "n4"]);
    town.set("n4", Some(VoterEligibility::Expelled));
    town.run(2);
    assert_eq!(town.voters(), ["n1", "n2"]);
    town.run(60 * MINUTE);
    assert_eq!(town.voters(), ["n1", "n2"], "it stays out");
    town.build("n5", "");
    town.run(MINUTE);
    assert_eq!(town.voters(), ["n1", "n2", "n5"]);
}

#[test]
fn preferred_machine_is_promoted_and_reserve_voter_replaced() {
    let mut town = TestCluster::new(4, 3);
    town.run(MINUTE);
    town.set("n4", Some(VoterEligibility::Preferred));
    town.run(MINUTE);
    assert_eq!(town.voters(), ["n1", "n2", "n4"]);
    town.house("n2").on = false;
    town.set("n2", Some(VoterEligibility::Reserve));
    town.run(MINUTE);
    assert_eq!(town.voters(), ["n1", "n3", "n4"], "nobody waits for a reserve");
    town.house("n2").on = true;
    town.house("n3").on = false;
    town.run(11 * MINUTE);
    assert_eq!(town.voters(), ["n1", "n2", "n4"], "where nobody else can, it votes");
}

#[test]
fn rebooting_preferred_voter_is_not_displaced() {
    let mut town = TestCluster::new(4, 3);
    for name in ["n1", "n2", "n3", "n4"] {
        town.set(name, Some(VoterEligibility::Preferred));
    }
    town.run(MINUTE);
    town.house("n2").on = false;
    town.run(9 * MINUTE);
    assert_eq!(town.log, []);
    town.run(2 * MINUTE);
    assert_eq!(town.voters(), ["n1", "n3", "n4"]);
}

#[test]
fn learner_that_never_catches_up_is_removed() {
    let mut town = TestCluster::new(4, 3);
    town.run(MINUTE);
    town.house("n3").on = false;
    town.run(10 * MINUTE + 2);
    assert_eq!(town.learners(), 1);
    town.house("n4").on = false;
    town.run(3 * MINUTE);
    assert_eq!((town.learners(), town.elections().len()), (0, 0));
}

#[test]
fn joint_configuration_is_completed_first() {
    let mut council = VoterSelector::new(VoterTimeouts::default(), None);
    let member = Member { key: "a".to_owned(), votes: true, follows: true };
    let members = Members { leader: 1, all: [(1, member)].into(), unsettled: true };
    assert_eq!(council.look(&members, &[], Duration::ZERO), Some(Change::Settle));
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

    /// Under random failures, recoveries, and zone and eligibility changes, the invariants of [`TestCluster::elect`] hold, and the
    /// membership converges to the right number of eligible voters.
    #[test]
    fn membership_invariants_hold_and_converge_under_random_events(seed: u64, machines in 3..9_usize) {
        let mut town = TestCluster::new(machines, 3);
        let mut draw = random(seed);
        let names: Vec<String> = town.houses.keys().cloned().collect();
        for _ in 0..25 {
            let name = &names[usize::try_from(draw(names.len() as u64)).expect("small")];
            match draw(8) {
                0..=3 => {
                    let on = town.house(name).on;
                    town.house(name).on = !on;
                    // No cluster survives the loss of quorum.
                    if town.margin() < 0 {
                        town.house(name).on = true;
                    }
                }
                4 => town.house(name).contender.zone = ["a", "b", "c"][usize::try_from(draw(3)).expect("small")].to_owned(),
                5 => {
                    let cordoned = town.house(name).contender.cordoned;
                    town.house(name).contender.cordoned = !cordoned;
                }
                _ => {
                    let all = [VoterEligibility::Preferred, VoterEligibility::Allowed, VoterEligibility::Reserve, VoterEligibility::Denied];
                    town.set(name, Some(all[usize::try_from(draw(4)).expect("small")]));
                }
            }
            town.run(1 + draw(20 * MINUTE));
        }
        for house in town.houses.values_mut() {
            house.on = true;
            house.contender.cordoned = false;
        }
        town.run(120 * MINUTE);
        town.log.clear();
        town.run(60 * MINUTE);
        prop_assert_eq!(&town.log, &[]);
        let is = |house: &TestMachine, voting| house.contender.voting == Some(voting);
        let welcome = |house: &&TestMachine| is(house, VoterEligibility::Allowed) || is(house, VoterEligibility::Preferred);
        let able = town.houses.values().filter(welcome).count();
        let voters = town.voters().len();
        prop_assert_eq!(voters, match able { 0..=4 => 3, _ => 5 }, "{} may vote", able);
        let unwelcome = town.houses.values().filter(|house| house.votes() && !welcome(house)).count();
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
            town.house(&victim).on = false;
            town.run(draw(10 * MINUTE));
            town.build(&format!("n{number}"), "");
            town.run(11 * MINUTE);
            prop_assert!(!town.voters().contains(&victim.as_str()), "{victim} is gone");
            prop_assert!(town.margin() >= 1);
        }
    }
}
