//! Scenario and property tests of the flow control dispatcher.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::priority_and_fairness::priority_level::deal_hand;

const MIN_HOLD: Duration = Duration::from_millis(50);
const QUEUES: LevelConfig = LevelConfig {
    shares: 1,
    lendable_percent: 0,
    borrowing_percent: None,
    queues: 64,
    hand_size: 1,
    queue_length_limit: 1000,
};

/// A dispatcher with numbered levels. With a hand size of one, a flow's number is its queue index.
struct Scenario {
    hall: Dispatcher,
    now: Duration,
    claims: Vec<SeatRequest>,
}

impl Scenario {
    fn new(seats: u64, levels: &[LevelConfig]) -> Self {
        let mut story = Self {
            hall: Dispatcher::new(seats, MIN_HOLD),
            now: Duration::ZERO,
            claims: Vec::new(),
        };
        story.divide(levels);
        story
    }

    fn divide(&mut self, levels: &[LevelConfig]) {
        let named = levels.iter().enumerate().map(|(index, it)| (index.to_string().into(), *it));
        self.hall.divide(&named.collect(), self.now);
    }

    fn enter(&mut self, level: usize, flow: u64, width: u64) -> (RequestId, DispatchResult) {
        let request_id = RequestId(self.claims.len() as u64);
        let claim = SeatRequest { request_id, level: level.to_string().into(), flow, width };
        let entry = self.hall.enter(&claim, true, self.now);
        self.claims.push(claim);
        (request_id, entry)
    }

    /// Submits `count` requests for one seat each, and returns how many get their seat immediately.
    fn crowd(&mut self, level: usize, count: usize) -> usize {
        (0..count).filter(|_| self.enter(level, 0, 1).1 == DispatchResult::Seated).count()
    }

    /// Completes the oldest running request after `micros(flow)` microseconds, and returns its flow.
    fn finish(&mut self, micros: impl Fn(u64) -> u64) -> u64 {
        let request_id = *self.hall.seated.keys().next().expect("somebody sits");
        let flow = self.claims[request_id.0 as usize].flow;
        self.now += Duration::from_micros(micros(flow));
        self.hall.leave(request_id, self.now);
        flow
    }
}

#[test]
fn new_flow_overtakes_another_flows_backlog() {
    let mut story = Scenario::new(1, &[QUEUES]);
    story.crowd(0, 100);
    story.enter(0, 1, 1);
    assert_eq!([(); 3].map(|()| story.finish(|_| 5000)), [0, 1, 0]);
}

#[test]
fn full_queue_rejects_only_new_requests_of_its_flow() {
    let mut story =
        Scenario::new(1, &[LevelConfig { hand_size: 2, queue_length_limit: 3, ..QUEUES }]);
    let entries: Vec<DispatchResult> = (0..8).map(|_| story.enter(0, 0, 1).1).collect();
    assert_eq!(
        entries,
        [&[DispatchResult::Seated][..], &[DispatchResult::Waiting; 6], &[DispatchResult::Refused]]
            .concat()
    );
    assert_eq!(story.enter(0, 9, 1).1, DispatchResult::Waiting);
    assert_eq!(story.hall.enter(&story.claims[7], false, story.now), DispatchResult::Waiting);
}

#[test]
fn large_lists_run_one_at_a_time_and_do_not_block_small_requests() {
    let mut story = Scenario::new(32, &[QUEUES, LevelConfig { lendable_percent: 100, ..QUEUES }]);
    let lists = [0, 1, 2].map(|flow| story.enter(0, flow, 1000));
    assert_eq!(
        lists.map(|it| it.1),
        [DispatchResult::Seated, DispatchResult::Waiting, DispatchResult::Waiting]
    );
    let small = (0..40).filter(|_| story.enter(0, 3, 1).1 == DispatchResult::Seated).count();
    assert_eq!(small, 32 - 9);
    story.finish(|_| 10);
    assert!(story.hall.is_seated(lists[1].0), "they have left it room");
}

#[test]
fn levels_borrow_seats_without_delaying_the_lender() {
    let lender = LevelConfig { lendable_percent: 50, ..QUEUES };
    let mut story = Scenario::new(20, &[QUEUES, lender]);
    assert_eq!(story.crowd(0, 30), 15);
    assert_eq!(story.crowd(1, 30), 10);
    let mut story =
        Scenario::new(20, &[LevelConfig { borrowing_percent: Some(20), ..QUEUES }, lender]);
    assert_eq!(story.crowd(0, 30), 12);
}

#[test]
fn idle_seats_are_reclaimed_for_queued_requests() {
    let mut story = Scenario::new(2, &[QUEUES]);
    let [working, idle, first, second] = [(); 4].map(|()| story.enter(0, 0, 1).0);
    story.hall.set_working(working, true);
    story.hall.dispatch(MIN_HOLD / 2);
    assert!(story.hall.is_seated(idle));
    story.hall.dispatch(MIN_HOLD);
    let seated = [working, idle, first, second].map(|it| story.hall.is_seated(it));
    assert_eq!(seated, [true, false, true, false]);
}

fn config() -> impl Strategy<Value = LevelConfig> {
    let borrowing = prop::option::of(0..200_u64);
    (0..40_u64, 0..=100_u64, borrowing, 1..6_u64, 1..4_u64, 0..4_u64).prop_map(
        |(shares, lendable_percent, borrowing_percent, queues, hand, length)| LevelConfig {
            shares,
            lendable_percent,
            borrowing_percent,
            queues,
            hand_size: hand.min(queues),
            queue_length_limit: length,
        },
    )
}

#[derive(Debug, Clone)]
enum Operation {
    Enter { level: usize, flow: u64, width: u64 },
    Leave(usize),
    GoOn(usize),
    Work(usize),
    Pass(u64),
    Divide(Vec<LevelConfig>),
}

fn happening() -> impl Strategy<Value = Operation> {
    let width = prop_oneof![3 => Just(1), 1 => 2..20_u64];
    prop_oneof![
        20 => (0..3_usize, 0..9_u64, width).prop_map(|(level, flow, width)| Operation::Enter { level, flow, width }),
        6 => any::<usize>().prop_map(Operation::Leave),
        3 => any::<usize>().prop_map(Operation::GoOn),
        3 => any::<usize>().prop_map(Operation::Work),
        2 => (0..40_u64).prop_map(Operation::Pass),
        1 => prop::collection::vec(config(), 1..4).prop_map(Operation::Divide),
    ]
}

impl Scenario {
    fn happen(&mut self, happening: &Operation) {
        let claim = |it: usize| self.claims.get(it % self.claims.len().max(1)).cloned();
        match happening {
            Operation::Enter { level, flow, width } => drop(self.enter(*level, *flow, *width)),
            Operation::Leave(it) => {
                claim(*it).into_iter().for_each(|it| self.hall.leave(it.request_id, self.now));
            }
            Operation::GoOn(it) => {
                let is_in = |it| self.hall.is_seated(it) || self.hall.waiting.contains_key(&it);
                if let Some(claim) = claim(*it).filter(|it| !is_in(it.request_id)) {
                    assert_ne!(self.hall.enter(&claim, false, self.now), DispatchResult::Refused);
                }
            }
            Operation::Work(it) => {
                claim(*it).into_iter().for_each(|it| self.hall.set_working(it.request_id, true));
            }
            Operation::Pass(millis) => {
                self.now += Duration::from_millis(*millis);
                self.hall.dispatch(self.now);
            }
            Operation::Divide(levels) => self.divide(levels),
        }
    }

    fn check(&self, is_as_it_began: bool) {
        let hall = &self.hall;
        let lendable = |it: &PriorityLevel| (it.nominal * it.config.lendable_percent + 50) / 100;
        for (name, level) in &hall.levels {
            let own = hall.seated.values().filter(|it| it.level == *name);
            assert_eq!(level.used, own.map(|it| it.position.width).sum::<u64>());
            let widths = || hall.waiting.values().filter(|it| it.0 == *name).map(|it| it.1.width);
            assert_eq!(level.waiting, widths().count());
            assert!(
                widths().max().is_none_or(|it| level.used + it > level.nominal),
                "waits for its own"
            );
            assert!(level.waiting == 0 || level.used > 0, "waits for nobody");
            let others = hall.levels.values().map(lendable).sum::<u64>() - lendable(level);
            assert!(!is_as_it_began || level.used <= level.capacity(others));
            assert!(!is_as_it_began || level.used_by_wide <= level.nominal);
        }
        let borrowed: u64 = hall.levels.values().map(PriorityLevel::borrowed).sum();
        assert!(!is_as_it_began || borrowed <= hall.levels.values().map(lendable).sum());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn shuffle_sharding_deals_distinct_queues(flow: u64, queues in 1..200_u64, hand in 1..9_u64) {
        let dealt: BTreeSet<u64> = deal_hand(flow, queues, hand).into_iter().collect();
        prop_assert_eq!(dealt.len() as u64, hand.min(queues));
        prop_assert!(dealt.iter().all(|it| *it < queues));
    }

    #[test]
    fn seats_are_bounded_without_starvation_or_leaks(
        seats in 1..24_u64,
        levels in prop::collection::vec(config(), 1..4),
        happenings in prop::collection::vec(happening(), 0..120),
    ) {
        let (mut story, mut is_as_it_began) = (Scenario::new(seats, &levels), true);
        for happening in &happenings {
            is_as_it_began &= !matches!(happening, Operation::Divide(_));
            story.happen(happening);
            story.check(is_as_it_began);
        }
        let waited: BTreeSet<RequestId> = story.hall.waiting.keys().copied().collect();
        story.hall.dispatched.clear();
        while !story.hall.seated.is_empty() {
            story.finish(|_| 100);
        }
        prop_assert_eq!(story.hall.take_dispatched().collect::<BTreeSet<_>>(), waited);
        prop_assert!(story.hall.levels.values().all(|it| it.used == 0 && it.queues_in_memory() == 0));
    }

    /// Fairness holds regardless of backlog size and request duration.
    #[test]
    fn backlogged_flows_get_equal_time(
        flows in prop::collection::vec((2..30_usize, 100..9000_u64), 2..6),
    ) {
        let mut story = Scenario::new(1, &[QUEUES]);
        for (flow, (backlog, _)) in (0..).zip(&flows) {
            for _ in 0..*backlog {
                story.enter(0, flow, 1);
            }
        }
        let mut had = vec![0; flows.len()];
        for _ in 0..300 {
            let flow = story.finish(|flow| flows[flow as usize].1);
            had[flow as usize] += flows[flow as usize].1;
            story.enter(0, flow, 1);
        }
        let longest = flows.iter().map(|it| it.1).max().unwrap_or_default();
        let apart = had.iter().max().zip(had.iter().min()).map(|(most, least)| most - least);
        prop_assert!(apart <= Some(2 * longest), "{had:?}");
    }
}
