//! Driver tests under overload.

use podium_types::kinds::coordination::lease::BEHIND;

use super::*;
use crate::machines::leader_lease;

/// A stub controller that writes and emits an Event for each node. The high-priority variant handles nodes named
/// `alive…`.
#[derive(Default)]
struct BusyController {
    keeps_alive: bool,
    breadth: usize,
}

impl Controller for BusyController {
    fn name(&self) -> &'static str {
        "busy"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        let key = &*change.key;
        let is_own =
            key.resource == resources::NODES && key.name.starts_with("alive") == self.keeps_alive;
        is_own.then(|| key.clone()).into_iter().collect()
    }

    fn is_high_priority(&self) -> bool {
        self.keeps_alive
    }

    fn scan_size(&self, _: &Cache, _: &ObjectKey) -> usize {
        self.breadth
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let (object, mut plan) = (cache.object(key).expect("there"), Plan::nothing());
        let event = object.build_event("busy", Severity::Normal, "Done", String::new());
        plan.push_with_event(object.patch(None, json!({})), event);
        plan
    }
}

fn observed(driver: &mut Driver, millis: u64, event: ObjectEvent) -> Vec<Action> {
    let through = event.revision;
    driver.step(now(millis), Input::Observed { events: vec![event], through })
}

fn lease(revision: u64, note: Option<&str>) -> ObjectEvent {
    let notes = note.map(|note| json!({BEHIND: note}));
    let lease = json!({"metadata": {"annotations": notes}});
    ObjectEvent::put(leader_lease::key(), revision, lease.to_string().as_bytes())
}

fn reported(actions: &[Action]) -> Vec<&Step> {
    let reports = actions
        .iter()
        .filter_map(|it| if let Action::Report(steps) = it { Some(steps) } else { None });
    reports.flatten().collect()
}

/// Returns a driver with 1,000 keys, and the runs started so far.
fn swamped() -> (Driver, Vec<RunId>) {
    let alive = BusyController { keeps_alive: true, breadth: 0 };
    let mut driver =
        Driver::new(vec![Box::new(BusyController::default()), Box::new(alive)], Cache::new());
    observed(&mut driver, 0, lease(1, None));
    let events = (0..1000).map(|number| node(&format!("n{}", 1999 - number), 2)).collect();
    let started = runs(&driver.step(now(1_000), Input::Observed { events, through: 2 }));
    (driver, started)
}

#[test]
fn long_queue_runs_urgent_keys_first_then_oldest() {
    let (mut driver, started) = swamped();
    observed(&mut driver, 1_000, node("alive", 3));
    let next = |run: &RunId| {
        let actions = driver.step(now(1_000), Input::Finished { run: *run, results: done(2) });
        let Some(Action::Run { key, .. }) = actions.last() else { panic!("{actions:?}") };
        key.name.clone()
    };
    assert_eq!(Vec::from_iter(started[..3].iter().map(next)), ["alive", "n1935", "n1934"]);
}

#[test]
fn overload_is_reported_drops_normal_events_and_clears_itself() {
    let (mut driver, mut started) = swamped();
    let mut finish = |driver: &mut Driver, millis| {
        let run = started.pop()?;
        let actions = driver.step(now(millis), Input::Finished { run, results: done(2) });
        started.extend(runs(&actions));
        Some(actions)
    };
    assert_eq!(reported(&finish(&mut driver, 1_500).expect("a run")).len(), 1);
    assert_eq!(reported(&finish(&mut driver, 3_500).expect("a run")).len(), 0);
    let actions = finish(&mut driver, 7_000).expect("a run");
    let [Step::Patch { patch, .. }, Step::Create { object, .. }] = reported(&actions)[..] else {
        panic!("{actions:?}");
    };
    let note = patch["metadata"]["annotations"][BEHIND].as_str().expect("a note");
    assert!(note.starts_with("by 6 s; 933 objects are waiting"), "{note}");
    assert_eq!((&object["type"], &object["reason"]), (&json!("Warning"), &json!("Overloaded")));
    assert_eq!(driver.backlog(now(7_000)).dropped_events, 2);

    observed(&mut driver, 7_000, lease(3, Some(note)));
    while finish(&mut driver, 8_000).is_some() {}
    assert_eq!(driver.next_wake(), Some(Duration::from_secs(12)));
    let actions = driver.step(now(12_000), Input::Woken);
    let [Step::Patch { patch, .. }] = reported(&actions)[..] else { panic!("{actions:?}") };
    assert_eq!(patch["metadata"]["annotations"], json!({BEHIND: null}));
    observed(&mut driver, 12_000, lease(4, None));
    assert_eq!(driver.next_wake(), None);
}

#[test]
fn key_whose_reconcile_scans_many_items_is_rate_limited() {
    let broad = BusyController { keeps_alive: false, breadth: 10_000 };
    let mut driver = Driver::new(vec![Box::new(broad)], Cache::new());
    let mut plans = 0;
    for millis in 1..=1_000 {
        for run in runs(&observed(&mut driver, millis, node("a", millis))) {
            driver.step(now(millis), Input::Finished { run, results: done(0) });
            plans += 1;
        }
    }
    assert_eq!(plans, 20);
    assert_eq!(driver.next_wake(), Some(Duration::from_millis(1_001)), "and once more in the end");
}
