//! Model-based bootstrap tests with partitions, lost messages, power loss and disk replacement.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const PEER_TIMEOUT: Duration = Duration::from_secs(4);

/// A simulated machine with its disk.
#[derive(Clone, Debug)]
struct Slot {
    machine: MachineIdentity,
    /// The membership state, which is on disk and survives a restart.
    standing: BootstrapState,
    /// The latest status message (hello) from each peer. Lost on restart.
    heard: BTreeMap<Fingerprint, ReceivedHello>,
    /// An operator's override of the initial members. Lost on restart.
    only: Option<BTreeSet<Fingerprint>>,
    on: bool,
}

#[derive(Clone, Debug)]
enum Event {
    /// All machines exchange hellos with reachable peers and decide. `lost` selects the dropped messages.
    Round {
        lost: u8,
    },
    /// One machine makes a bootstrap decision and executes it.
    Turn(usize),
    /// Delivers one hello between two machines.
    Hello(usize, usize),
    Cut(usize, usize),
    Heal(usize, usize),
    Off(usize),
    On(usize),
    /// Replaces a machine's disk with a blank one.
    NewDisk(usize),
    Wait,
}

struct Model {
    expect: u32,
    slots: Vec<Slot>,
    cut: BTreeSet<(usize, usize)>,
    now: Duration,
    ids: u128,
    disks: u64,
    /// Initialised clusters and their member sets.
    formed: BTreeMap<ClusterId, MemberSet>,
}

fn machine(number: u64) -> MachineIdentity {
    MachineIdentity {
        member: number,
        name: format!("n{number}"),
        public_key: number.to_be_bytes().to_vec(),
    }
}

impl Model {
    fn new(count: usize, expect: u32) -> Self {
        let slots = (1..=count as u64)
            .map(|number| Slot {
                machine: machine(number),
                standing: BootstrapState::Blank { accepted: None },
                heard: BTreeMap::new(),
                only: None,
                on: true,
            })
            .collect();
        Self {
            expect,
            slots,
            cut: BTreeSet::new(),
            now: Duration::from_secs(100),
            ids: 0,
            disks: count as u64,
            formed: BTreeMap::new(),
        }
    }

    fn linked(&self, a: usize, b: usize) -> bool {
        a != b && self.slots[a].on && self.slots[b].on && !self.cut.contains(&(a.min(b), a.max(b)))
    }

    fn decide(&self, at: usize) -> Decision {
        decide(&self.inputs(at))
    }

    fn inputs(&self, at: usize) -> DecisionInputs<'_> {
        let it = &self.slots[at];
        DecisionInputs {
            local_machine: &it.machine,
            expect: self.expect,
            member_override: it.only.as_ref(),
            bootstrap_state: &it.standing,
            hellos: &it.heard,
            now: self.now,
            peer_timeout: PEER_TIMEOUT,
            new_cluster_id: ClusterId(self.ids << 96),
        }
    }

    fn hello(&mut self, from: usize, to: usize) {
        if !self.linked(from, to) {
            return;
        }
        let decision = self.decide(from);
        let it = &self.slots[from];
        let hello = Hello {
            machine: it.machine.clone(),
            expect: self.expect,
            standing: it.standing.clone(),
            sees: decision.reachable_peers,
            choice: decision.candidate_members,
        };
        let (key, at) = (it.machine.fingerprint(), self.now);
        self.slots[to].heard.insert(key, ReceivedHello { hello, at });
    }

    fn turn(&mut self, at: usize) {
        if !self.slots[at].on {
            return;
        }
        self.ids += 1;
        for intent in self.decide(at).intents {
            match intent {
                Intent::Accept(set) => {
                    self.slots[at].standing = BootstrapState::Blank { accepted: Some(set) };
                }
                Intent::Release => {
                    self.slots[at].standing = BootstrapState::Blank { accepted: None }
                }
                Intent::Propose(to) => self.propose(at, to),
                Intent::Initialise => {
                    let BootstrapState::Blank { accepted: Some(set) } = &self.slots[at].standing
                    else {
                        panic!("initialise without an accepted set")
                    };
                    let set = set.clone();
                    self.slots[at].standing = BootstrapState::Member(set.cluster);
                    self.formed.insert(set.cluster, set);
                }
                Intent::Join { cluster, .. } => {
                    self.slots[at].standing = BootstrapState::Worker(cluster);
                }
            }
        }
    }

    fn propose(&mut self, from: usize, to: Fingerprint) {
        let Some(to) = self.slots.iter().position(|it| it.machine.fingerprint() == to) else {
            return;
        };
        if !self.linked(from, to) {
            return;
        }
        let BootstrapState::Blank { accepted: Some(set) } = self.slots[from].standing.clone()
        else {
            panic!("a proposal without an accepted set")
        };
        let key = self.slots[from].machine.fingerprint();
        if evaluate_proposal(&self.inputs(to), key, &set).is_ok() {
            self.slots[to].standing = BootstrapState::Blank { accepted: Some(set) };
        }
    }

    fn step(&mut self, event: &Event) {
        let count = self.slots.len();
        match *event {
            Event::Round { lost } => {
                self.now += Duration::from_secs(1);
                let mut dice = u32::from(lost);
                for from in 0..count {
                    for to in 0..count {
                        dice = dice.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                        if lost == 0 || dice >> 30 != 0 {
                            self.hello(from, to);
                        }
                    }
                }
                for at in 0..count {
                    self.turn(at);
                }
            }
            Event::Turn(at) => self.turn(at % count),
            Event::Hello(from, to) => self.hello(from % count, to % count),
            Event::Cut(a, b) => {
                self.cut.insert(((a % count).min(b % count), (a % count).max(b % count)));
            }
            Event::Heal(a, b) => {
                self.cut.remove(&((a % count).min(b % count), (a % count).max(b % count)));
            }
            Event::Off(at) => {
                self.slots[at % count].on = false;
                self.slots[at % count].heard.clear();
            }
            Event::On(at) => self.slots[at % count].on = true,
            Event::NewDisk(at) => self.new_disk(at % count),
            Event::Wait => self.now += Duration::from_secs(5),
        }
    }

    /// Replaces a machine's disk with a blank one, unless it holds a cluster's last replica.
    fn new_disk(&mut self, at: usize) {
        let last = self.formed.values().any(|set| {
            let left = |(index, it): (usize, &Slot)| {
                index != at && set.machines.contains_key(&it.machine.fingerprint())
            };
            !self.slots.iter().enumerate().any(left)
        });
        if last {
            return;
        }
        self.disks += 1;
        let name = self.slots[at].machine.name.clone();
        self.slots[at] = Slot {
            machine: MachineIdentity { name, ..machine(self.disks) },
            standing: BootstrapState::Blank { accepted: None },
            heard: BTreeMap::new(),
            only: None,
            on: self.slots[at].on,
        };
    }

    /// Checks the invariants that hold after every step.
    fn check(&self) {
        let sets: Vec<_> = self.formed.values().collect();
        for (index, one) in sets.iter().enumerate() {
            for other in &sets[index + 1..] {
                let shared = one.machines.keys().any(|key| other.machines.contains_key(key));
                assert!(!shared, "{} and {} share a machine", one.cluster, other.cluster);
            }
            for machine in one.machines.keys() {
                let Some(it) = self.slots.iter().find(|it| it.machine.fingerprint() == *machine)
                else {
                    continue;
                };
                match &it.standing {
                    BootstrapState::Blank { accepted: Some(set) } => assert_eq!(set, *one),
                    BootstrapState::Member(cluster) => assert_eq!(*cluster, one.cluster),
                    BootstrapState::Blank { accepted: None } | BootstrapState::Worker(_) => {
                        panic!("{} was initialised without {machine}", one.cluster)
                    }
                }
            }
        }
        if self.slots.len() == self.expect as usize {
            assert!(sets.len() <= 1, "two clusters of the same machines");
        }
    }

    fn heal(&mut self) {
        self.cut.clear();
        for it in &mut self.slots {
            it.on = true;
        }
        for _ in 0..8 {
            self.step(&Event::Round { lost: 0 });
            self.check();
        }
    }
}

fn event(disks: bool) -> impl Strategy<Value = Event> {
    let at = 0..5usize;
    let disk = if disks { 1 } else { 0 };
    prop_oneof![
        6 => any::<u8>().prop_map(|lost| Event::Round { lost }),
        4 => at.clone().prop_map(Event::Turn),
        6 => (at.clone(), at.clone()).prop_map(|(a, b)| Event::Hello(a, b)),
        3 => (at.clone(), at.clone()).prop_map(|(a, b)| Event::Cut(a, b)),
        2 => (at.clone(), at.clone()).prop_map(|(a, b)| Event::Heal(a, b)),
        2 => at.clone().prop_map(Event::Off),
        2 => at.clone().prop_map(Event::On),
        disk => at.prop_map(Event::NewDisk),
        1 => Just(Event::Wait),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn bootstrap_never_splits_and_completes_after_faults_heal(
        events in prop::collection::vec(event(false), 0..60),
    ) {
        let mut model = Model::new(3, 3);
        for event in &events {
            model.step(event);
            model.check();
        }
        model.heal();
        prop_assert_eq!(model.formed.len(), 1);
        prop_assert!(model.slots.iter().all(|it| matches!(it.standing, BootstrapState::Member(_))));
    }

    #[test]
    fn replaced_disks_never_bootstrap_a_second_cluster(
        events in prop::collection::vec(event(true), 0..80),
    ) {
        let mut model = Model::new(3, 3);
        for event in &events {
            model.step(event);
            model.check();
        }
        model.heal();
    }

    #[test]
    fn surplus_machines_never_form_overlapping_clusters(
        events in prop::collection::vec(event(true), 0..80),
    ) {
        let mut model = Model::new(5, 3);
        for event in &events {
            model.step(event);
            model.check();
        }
        model.heal();
    }
}

fn rounds(model: &mut Model, count: usize) {
    for _ in 0..count {
        model.step(&Event::Round { lost: 0 });
        model.check();
    }
}

fn reports(model: &Model) -> Vec<String> {
    (0..model.slots.len()).map(|at| model.decide(at).report).collect()
}

/// The index of the machine with the lowest key.
fn lowest(model: &Model) -> usize {
    let keys = model.slots.iter().map(|it| it.machine.fingerprint()).enumerate();
    keys.min_by_key(|(_, key)| *key).map(|(at, _)| at).expect("a machine")
}

#[test]
fn three_blank_machines_form_one_cluster_and_a_fourth_joins_it() {
    let mut model = Model::new(3, 3);
    rounds(&mut model, 5);
    assert_eq!(model.formed.len(), 1);
    let mut fourth = Model::new(4, 3).slots.remove(3);
    fourth.on = true;
    model.slots.push(fourth);
    rounds(&mut model, 2);
    let cluster = *model.formed.keys().next().expect("a cluster");
    assert_eq!(model.slots[3].standing, BootstrapState::Worker(cluster));
}

#[test]
fn join_prefers_members_over_workers() {
    let mut model = Model::new(4, 3);
    let cluster = ClusterId(8);
    model.slots[0].standing = BootstrapState::Worker(cluster);
    model.slots[1].standing = BootstrapState::Member(cluster);
    model.step(&Event::Hello(0, 3));
    let key = |at: usize| model.slots[at].machine.fingerprint();
    let (worker, member) = (key(0), key(1));
    assert_eq!(model.decide(3).intents, [Intent::Join { cluster, through: vec![worker] }]);
    model.step(&Event::Hello(1, 3));
    assert_eq!(model.decide(3).intents, [Intent::Join { cluster, through: vec![member] }]);
}

#[test]
fn bootstrap_requires_full_connectivity() {
    for middle in 0..3 {
        let mut model = Model::new(3, 3);
        model.step(&Event::Cut((middle + 1) % 3, (middle + 2) % 3));
        rounds(&mut model, 50);
        assert!(model.formed.is_empty());
        let untouched = |it: &Slot| it.standing == BootstrapState::Blank { accepted: None };
        assert!(model.slots.iter().all(untouched));
        model.heal();
        assert_eq!(model.formed.len(), 1);
    }
}

#[test]
fn switch_ports_that_start_forwarding_late_yield_one_cluster() {
    // Seven machines are enough for two clusters.
    const COUNT: usize = 7;
    for seconds_apart in [0, 1, 2, 10] {
        let mut model = Model::new(COUNT, 3);
        model.cut = (0..COUNT).flat_map(|b| (0..b).map(move |a| (a, b))).collect();
        rounds(&mut model, 30);
        assert!(model.formed.is_empty());
        for port in 0..COUNT {
            model.cut.retain(|(_, b)| *b > port);
            rounds(&mut model, seconds_apart);
        }
        rounds(&mut model, 10);
        assert_eq!(model.formed.len(), 1, "{seconds_apart} s apart");
        let cluster = model.formed.keys().next().copied();
        assert!(model.slots.iter().all(|it| it.standing.cluster() == cluster));
    }
}

#[test]
fn crashed_proposer_completes_bootstrap_after_restart() {
    let mut model = Model::new(3, 3);
    let proposer = lowest(&model);
    let accepted = |it: &Slot| matches!(it.standing, BootstrapState::Blank { accepted: Some(_) });
    let other = (proposer + 2) % 3;
    for _ in 0..3 {
        for (from, to) in [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)] {
            model.step(&Event::Hello(from, to));
        }
    }
    // Only one peer receives the proposal.
    model.step(&Event::Turn(proposer));
    model.step(&Event::Cut(proposer, other));
    model.step(&Event::Turn(proposer));
    model.step(&Event::Off(proposer));
    assert_eq!(model.slots.iter().filter(|it| accepted(it)).count(), 2);
    rounds(&mut model, 20);
    assert!(model.formed.is_empty());
    model.heal();
    assert_eq!(model.formed.len(), 1);
}

#[test]
fn two_wiped_machines_wait_for_the_third_and_then_join_its_cluster() {
    let mut model = Model::new(3, 3);
    rounds(&mut model, 5);
    model.step(&Event::Off(0));
    model.step(&Event::NewDisk(1));
    model.step(&Event::NewDisk(2));
    rounds(&mut model, 20);
    assert_eq!(model.formed.len(), 1);
    assert_eq!(model.decide(1).report, "2 of 3: n2 (me), n3; waiting for 1 more");
    model.heal();
    assert_eq!(model.formed.len(), 1);
    assert!(matches!(model.slots[1].standing, BootstrapState::Worker(_)));
}

#[test]
fn accepted_member_set_is_discarded_when_it_cannot_complete() {
    let mut model = Model::new(3, 3);
    let set = MemberSet::new(ClusterId(7), (1..=3).map(machine));
    model.slots[0].standing = BootstrapState::Blank { accepted: Some(set) };
    model.slots[1].standing = BootstrapState::Member(ClusterId(8));
    model.slots[2].on = false;
    rounds(&mut model, 1);
    assert_eq!(model.slots[0].standing, BootstrapState::Blank { accepted: None });
}

#[test]
fn proposal_needs_uncommitted_member_and_lowest_key_sender() {
    let mut model = Model::new(3, 3);
    rounds(&mut model, 1);
    let set = MemberSet::new(ClusterId(7), (1..=3).map(machine));
    let from = set.proposer().expect("a machine");
    let to = (0..3).find(|at| *at != lowest(&model)).expect("another");
    let judge =
        |model: &Model, from, set: &MemberSet| evaluate_proposal(&model.inputs(to), from, set);
    assert_eq!(judge(&model, from, &set), Ok(()));
    let me = model.slots[to].machine.fingerprint();
    assert_eq!(judge(&model, me, &set), Err(RejectReason::NotLowest));
    let two = MemberSet::new(ClusterId(7), (1..=2).map(machine));
    assert_eq!(judge(&model, from, &two), Err(RejectReason::Size { expected: 3, proposed: 2 }));
    let mut forged = set.clone();
    forged.machines.get_mut(&from).expect("it").member = 99;
    assert!(matches!(judge(&model, from, &forged), Err(RejectReason::Described(_))));
    let strangers = MemberSet::new(ClusterId(7), [1, 2, 9].map(machine));
    assert!(judge(&model, strangers.proposer().expect("it"), &strangers).is_err());
    model.slots[to].heard.get_mut(&from).expect("heard").hello.expect = 0;
    assert!(matches!(judge(&model, from, &set), Err(RejectReason::NoFounder(_))));
    model.now += Duration::from_secs(5);
    assert!(matches!(judge(&model, from, &set), Err(RejectReason::Unseen(_))));
    model.slots[to].standing = BootstrapState::Blank { accepted: Some(two.clone()) };
    assert_eq!(judge(&model, from, &set), Err(RejectReason::Accepted(ClusterId(7))));
    assert_eq!(judge(&model, from, &two), Ok(()));
    model.slots[to].standing = BootstrapState::Worker(ClusterId(8));
    assert_eq!(judge(&model, from, &set), Err(RejectReason::Belongs(ClusterId(8))));
}

#[test]
fn operator_can_bootstrap_with_fewer_machines_and_the_others_join_later() {
    let mut model = Model::new(4, 3);
    model.slots[3].on = false;
    let keys = |model: &Model, of: &[usize]| -> BTreeSet<Fingerprint> {
        of.iter().map(|at| model.slots[*at].machine.fingerprint()).collect()
    };
    let pair = keys(&model, &[0, 1]);
    model.step(&Event::Cut(0, 2));
    model.step(&Event::Cut(1, 2));
    rounds(&mut model, 8);
    assert!(model.formed.is_empty(), "there are too few");
    let narrowed = |model: &Model, at: usize, only: &BTreeSet<Fingerprint>| {
        check_member_override(&model.inputs(at), only)
    };
    assert_eq!(narrowed(&model, 2, &pair), Err(RejectReason::NotInSet));
    let four = keys(&model, &[0, 1, 2, 3]);
    assert_eq!(narrowed(&model, 0, &four), Err(RejectReason::Size { expected: 3, proposed: 4 }));
    assert_eq!(narrowed(&model, 0, &pair), Ok(()));
    model.slots[0].only = Some(pair.clone());
    rounds(&mut model, 8);
    assert!(model.formed.is_empty(), "the other was not told");
    model.slots[1].only = Some(pair.clone());
    rounds(&mut model, 8);
    assert_eq!(model.formed.len(), 1);
    let set = model.formed.values().next().expect("one").clone();
    assert_eq!(set.machines.keys().copied().collect::<BTreeSet<_>>(), pair);
    assert_eq!(narrowed(&model, 0, &pair), Err(RejectReason::Belongs(set.cluster)));
    model.step(&Event::Heal(0, 2));
    model.step(&Event::Heal(1, 2));
    rounds(&mut model, 8);
    assert_eq!(model.slots[2].standing, BootstrapState::Worker(set.cluster));
}

#[test]
fn console_reports_missing_machines() {
    let mut model = Model::new(3, 3);
    assert_eq!(model.decide(0).report, "1 of 3: n1 (me); waiting for 2 more");
    model.step(&Event::Off(2));
    model.step(&Event::Hello(0, 1));
    model.step(&Event::Hello(1, 0));
    model.step(&Event::Hello(0, 1));
    assert_eq!(
        reports(&model)[..2],
        ["2 of 3: n1 (me), n2; waiting for 1 more", "2 of 3: n2 (me), n1; waiting for 1 more"]
    );
    let mut model = Model::new(3, 3);
    model.step(&Event::Cut(0, 2));
    rounds(&mut model, 3);
    let said = reports(&model);
    assert_eq!(said[0], "2 of 3: n1 (me), n2; n2 sees n3, n1 does not");
    assert!(said[1].starts_with("3 of 3: n2 (me), "), "{}", said[1]);
    assert!(
        said[1].ends_with("; n1 does not see n3") || said[1].ends_with("; n3 does not see n1"),
        "{}",
        said[1]
    );
    model.step(&Event::Wait);
    assert_eq!(model.decide(0).report, "1 of 3: n1 (me); waiting for 2 more");
}

#[test]
fn join_only_machine_is_not_an_initial_member() {
    let mut model = Model::new(2, 0);
    rounds(&mut model, 5);
    assert!(model.formed.is_empty());
    assert_eq!(model.decide(0).report, "waiting for a cluster to join");
    // The peer's latest hello still marks it as join-only.
    model.expect = 2;
    let decision = model.decide(0);
    assert_eq!(
        (decision.candidate_members, &*decision.report),
        (None, "1 of 2: n1 (me); waiting for 1 more")
    );
}

#[test]
fn console_reports_bootstrap_blockers() {
    let mut model = Model::new(3, 3);
    model.slots[1].machine.name = "n1".to_owned();
    rounds(&mut model, 3);
    assert!(model.formed.is_empty());
    assert!(model.decide(2).report.contains("; two machines are called n1 (keys "));
    let mut model = Model::new(2, 2);
    rounds(&mut model, 1);
    model.expect = 3;
    model.slots[0].standing = BootstrapState::Blank { accepted: None };
    let heard = model.slots[0].heard.values().next().expect("a hello").hello.expect;
    assert_eq!(heard, 2);
    assert!(model.decide(0).report.ends_with("n2 expects 2 machines, not 3"));
    model.slots[0].standing = BootstrapState::Blank {
        accepted: Some(MemberSet::new(ClusterId(7 << 96), (1..=3).map(machine))),
    };
    let report = model.decide(0).report;
    let key = machine(3).fingerprint();
    assert!(report.starts_with("forming cluster 00000007 of 3: "), "{report}");
    assert!(report.contains(&format!("n3 (key {key}) is not seen")), "{report}");
}

#[test]
fn console_reports_voters_missing_from_quorum() {
    let all = [1, 2, 3].map(machine);
    let voters = all.iter().map(|it| (it.fingerprint(), it.name.clone())).collect();
    let me = all[0].fingerprint();
    let cluster = ClusterId(0x1a2b_3c4d << 96);
    let line = |seen: &[&MachineIdentity]| {
        let seen = seen.iter().map(|it| it.fingerprint()).collect();
        quorum(&Quorum { cluster, local_machine: me, voters: &voters, reachable_peers: &seen })
    };
    let missing = line(&[]);
    assert!(
        missing == "waiting for quorum of cluster 1a2b3c4d: n2, n3 missing"
            || missing == "waiting for quorum of cluster 1a2b3c4d: n3, n2 missing",
        "{missing}"
    );
    assert_eq!(line(&[&all[1]]), "waiting for quorum of cluster 1a2b3c4d: n3 missing");
    assert_eq!(line(&[&all[1], &all[2]]), "waiting for a leader of cluster 1a2b3c4d");
}
