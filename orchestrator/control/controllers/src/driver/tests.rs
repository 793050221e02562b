//! Driver tests with stub controllers.

use std::time::Duration;

use podium_types::kind::resources;
use podium_types::{EventRecord, Now, ObjectKey, Severity, Step};
use serde_json::json;

use super::{Action, CallResult, Driver, Input, RunId};
use crate::cache::{Cache, Change, ObjectEvent};
use crate::controller::Controller;
use crate::plan::{Plan, Verb};

mod overload;
mod panics;

/// A stub controller that patches each node below revision 100. All its keys are reconciled one at a time.
struct Counter;

impl Controller for Counter {
    fn name(&self) -> &'static str {
        "counter"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        vec![(*change.key).clone()]
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let Some(object) = cache.object(key) else { return Plan::nothing() };
        let patch = json!({"metadata": {"resourceVersion": object.revision.to_string()}});
        if object.revision >= 100 {
            return Plan::wait(Duration::from_secs(60));
        }
        Plan::from_steps(vec![Step::Patch { key: key.clone(), subresource: None, patch }])
    }

    fn family(&self, _: &Cache, _: &ObjectKey) -> ObjectKey {
        ObjectKey::new(resources::NODES, "", "all")
    }
}

fn now(millis: u64) -> Now {
    Now { monotonic: Duration::from_millis(millis), wall: jiff::Timestamp::UNIX_EPOCH }
}

fn node(name: &str, revision: u64) -> ObjectEvent {
    let key = ObjectKey::new(resources::NODES, "", name);
    ObjectEvent::put(key, revision, format!(r#"{{"metadata":{{"name":"{name}"}}}}"#).as_bytes())
}

fn driver() -> Driver {
    Driver::new(vec![Box::new(Counter)], Cache::new())
}

fn observe(driver: &mut Driver, events: Vec<ObjectEvent>, through: u64) -> Vec<RunId> {
    runs(&driver.step(now(0), Input::Observed { events, through }))
}

fn runs(actions: &[Action]) -> Vec<RunId> {
    let run = |action: &Action| match action {
        Action::Run { run, .. } => Some(*run),
        Action::Report(_)
        | Action::Consult(_)
        | Action::SelectDevices(_)
        | Action::Measure(_)
        | Action::FetchMetrics(_)
        | Action::Fence { .. }
        | Action::Unreadable { .. } => None,
    };
    actions.iter().filter_map(run).collect()
}

fn done(revision: u64) -> Vec<CallResult> {
    vec![CallResult::Done { revision }]
}

fn refused() -> Vec<CallResult> {
    vec![CallResult::Refused { message: "no".to_owned(), is_not_found: false }]
}

#[test]
fn key_is_not_replanned_until_own_write_is_observed() {
    let mut driver = driver();
    let run = observe(&mut driver, vec![node("a", 1)], 1)[0];
    // The key is enqueued again while running; its write is at revision 7.
    assert!(observe(&mut driver, vec![node("a", 3)], 3).is_empty());
    let actions = driver.step(now(0), Input::Finished { run, results: done(7) });
    assert_eq!(runs(&actions), [], "the cache is at 3");
    assert!(observe(&mut driver, vec![node("b", 6)], 6).is_empty(), "b is of the same family");
    assert_eq!(observe(&mut driver, vec![node("a", 7)], 7).len(), 1);
}

#[test]
fn key_is_not_reconciled_until_all_events_of_its_write_are_observed() {
    let mut driver = driver();
    let run = observe(&mut driver, vec![node("a", 1)], 1)[0];
    driver.step(now(0), Input::Finished { run, results: done(7) });
    assert!(observe(&mut driver, vec![node("a", 7)], 6).is_empty(), "7 is not complete");
    assert_eq!(observe(&mut driver, Vec::new(), 7).len(), 1);
}

#[test]
fn related_keys_are_reconciled_one_at_a_time_in_fifo_order() {
    let mut driver = driver();
    let first = observe(&mut driver, vec![node("a", 1), node("b", 2), node("c", 3)], 3);
    assert_eq!(first.len(), 1);
    let actions = driver.step(now(0), Input::Finished { run: first[0], results: done(3) });
    let keys = actions.iter().filter_map(|action| match action {
        Action::Run { key, .. } => Some(key.name.as_str()),
        Action::Report(_)
        | Action::Consult(_)
        | Action::SelectDevices(_)
        | Action::Measure(_)
        | Action::FetchMetrics(_)
        | Action::Fence { .. }
        | Action::Unreadable { .. } => None,
    });
    assert_eq!(keys.collect::<Vec<_>>(), ["b"]);
}

#[test]
fn rejected_key_backs_off_regardless_of_events() {
    let mut driver = driver();
    let mut run = observe(&mut driver, vec![node("a", 1)], 1)[0];
    let mut at = 0;
    for delay in [5, 10, 20, 40] {
        driver.step(now(at), Input::Finished { run, results: refused() });
        assert_eq!(driver.next_wake(), Some(Duration::from_millis(at + delay)));
        assert!(!driver.idle());
        let events = vec![node("a", 2 + at)];
        let early = driver.step(now(at), Input::Observed { events, through: 2 + at });
        assert_eq!(runs(&early), []);
        at += delay;
        run = runs(&driver.step(now(at), Input::Woken))[0];
    }
}

#[test]
fn backoff_is_capped_and_reset_on_success() {
    let mut driver = driver();
    let mut run = observe(&mut driver, vec![node("a", 1)], 1)[0];
    let mut at = 0;
    for _ in 0..40 {
        driver.step(now(at), Input::Finished { run, results: refused() });
        let wake = driver.next_wake().expect("a delay");
        assert!(wake <= Duration::from_millis(at) + Duration::from_secs(60));
        at = u64::try_from(wake.as_millis()).expect("milliseconds");
        run = runs(&driver.step(now(at), Input::Woken))[0];
    }
    driver.step(now(at), Input::Finished { run, results: done(2) });
    run = observe(&mut driver, vec![node("a", 2)], 2)[0];
    driver.step(now(at), Input::Finished { run, results: refused() });
    assert_eq!(driver.next_wake(), Some(Duration::from_millis(at + 5)));
}

#[test]
fn write_with_unknown_outcome_delays_next_reconcile_until_cache_is_current() {
    let mut driver = driver();
    let run = observe(&mut driver, vec![node("a", 1)], 1)[0];
    let results = vec![CallResult::Unknown];
    let actions = driver.step(now(0), Input::Finished { run, results });
    assert_eq!(actions, [Action::Fence { run }]);
    assert_eq!(runs(&driver.step(now(1000), Input::Woken)), []);
    driver.step(now(1000), Input::Fenced { run, revision: 9 });
    assert_eq!(runs(&driver.step(now(2000), Input::Woken)), [], "the cache is at 1");
    let events = vec![node("a", 9)];
    assert_eq!(runs(&driver.step(now(2000), Input::Observed { events, through: 9 })).len(), 1);
}

#[test]
fn response_to_unknown_run_is_ignored() {
    let mut driver = driver();
    let results = done(5);
    assert_eq!(driver.step(now(0), Input::Finished { run: RunId(77), results }), []);
    assert_eq!(driver.step(now(0), Input::Fenced { run: RunId(77), revision: 5 }), []);
    assert!(driver.idle());
}

#[test]
fn key_is_planned_again_at_its_wake_time_without_any_event() {
    let mut driver = driver();
    assert!(observe(&mut driver, vec![node("a", 100)], 100).is_empty());
    assert!(driver.idle());
    assert_eq!(driver.next_wake(), Some(Duration::from_secs(60)));
    driver.step(now(60_000), Input::Woken);
    assert_eq!(driver.next_wake(), Some(Duration::from_secs(120)));
}

#[test]
fn snapshot_objects_are_enqueued_as_new() {
    let mut cache = Cache::new();
    cache.apply(&node("a", 4));
    cache.mark_applied(4);
    let mut driver = Driver::new(vec![Box::new(Counter)], cache);
    assert_eq!(runs(&driver.step(now(0), Input::Woken)).len(), 1);
}

/// A stub controller that makes one write with an Event.
struct EventEmitter;

impl Controller for EventEmitter {
    fn name(&self) -> &'static str {
        "teller"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        vec![(*change.key).clone()]
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let Some(object) = cache.object(key) else { return Plan::nothing() };
        let mut plan = Plan::nothing();
        let patch = json!({});
        let event = object.build_event("teller", Severity::Normal, "Told", String::new());
        plan.push_with_event(Step::Patch { key: key.clone(), subresource: None, patch }, event);
        plan
    }
}

#[test]
fn event_is_reported_after_its_step_is_done_and_only_then() {
    for (results, reported) in [(done(1), 1), (refused(), 0)] {
        let mut driver = Driver::new(vec![Box::new(EventEmitter)], Cache::new());
        let events = vec![node("a", 1)];
        let actions = driver.step(now(0), Input::Observed { events, through: 1 });
        let [Action::Run { run, calls, .. }] = &actions[..] else { panic!("{actions:?}") };
        assert_eq!(calls.len(), 1);
        let actions = driver.step(now(0), Input::Finished { run: *run, results });
        let reports = actions.iter().filter(|action| matches!(action, Action::Report(_)));
        assert_eq!(reports.count(), reported);
    }
}

/// A stub controller with a deferrable plan for each node below revision 100.
struct RequeueController;

impl Controller for RequeueController {
    fn name(&self) -> &'static str {
        "patient"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        vec![(*change.key).clone()]
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let object = cache.object(key).filter(|object| object.revision < 100);
        if object.is_none() {
            return Plan::nothing();
        }
        let step = Step::Patch { key: key.clone(), subresource: None, patch: json!({}) };
        Plan { may_wait: Some(Duration::from_millis(500)), ..Plan::from_steps(vec![step]) }
    }
}

#[test]
fn deferred_plan_coalesces_changes() {
    let mut driver = Driver::new(vec![Box::new(RequeueController)], Cache::new());
    for (revision, millis) in (1..).zip([0, 200, 499]) {
        let events = vec![node("a", revision)];
        let input = Input::Observed { events, through: revision };
        assert_eq!(driver.step(now(millis), input), [], "after {millis} ms");
        assert!(!driver.idle());
        assert_eq!(driver.next_wake(), Some(Duration::from_millis(500)));
    }
    let run = runs(&driver.step(now(500), Input::Woken))[0];
    driver.step(now(501), Input::Finished { run, results: done(100) });
    driver.step(now(502), Input::Observed { events: vec![node("a", 100)], through: 100 });
    assert!(driver.idle());
}

#[test]
fn obsolete_deferred_plan_is_dropped() {
    let mut driver = Driver::new(vec![Box::new(RequeueController)], Cache::new());
    observe(&mut driver, vec![node("a", 1)], 1);
    observe(&mut driver, vec![node("a", 100)], 100);
    assert!(driver.idle());
    assert_eq!(driver.next_wake(), None);
}

#[test]
fn large_queue_is_processed_in_bounded_steps() {
    let nodes = |from: usize| (from..5_000).map(|index| node(&format!("n{index}"), 100));
    let mut driver = Driver::new(vec![Box::new(RequeueController)], Cache::new());
    let events = nodes(0).collect();
    driver.step(now(0), Input::Observed { events, through: 100 });
    let mut steps = 1;
    while driver.next_wake() == Some(Duration::ZERO) {
        driver.step(now(0), Input::Woken);
        steps += 1;
    }
    assert!(driver.idle());
    assert!(steps > 2, "all was done in {steps} steps");
}

#[test]
fn write_that_keeps_being_refused_is_reported_until_it_succeeds() {
    let mut driver = driver();
    let mut run = observe(&mut driver, vec![node("a", 1)], 1)[0];
    let mut finish = |at: u64, results| {
        let actions = driver.step(now(at), Input::Finished { run, results });
        run = runs(&driver.step(now(at + 1000), Input::Woken)).first().copied().unwrap_or(run);
        actions.into_iter().find_map(|action| match action {
            Action::Report(steps) => match steps.into_iter().next()? {
                Step::Create { object, .. } => Some(json!([object["reason"], object["message"]])),
                _ => None,
            },
            _ => None,
        })
    };
    assert_eq!(finish(0, refused()), None);
    assert_eq!(finish(9000, refused()), None);
    assert_eq!(finish(10_000, refused()), Some(json!(["WriteRefused", "Cannot update nodes: no"])));
    assert_eq!(finish(20_000, done(2)).expect("an Event")[0], "WriteUnblocked");
}

/// A stub controller that deletes each node, and warns if that is refused.
struct Deleter;

impl Controller for Deleter {
    fn name(&self) -> &'static str {
        "deleter"
    }

    fn keys_for(&self, _: &Cache, change: &Change) -> Vec<ObjectKey> {
        vec![(*change.key).clone()]
    }

    fn plan(&self, _: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let propagation = podium_types::Propagation::Background;
        Plan::from_steps(vec![Step::Delete {
            key: key.clone(),
            uid: String::new(),
            grace_seconds: None,
            propagation,
        }])
    }

    fn refused(
        &self,
        cache: &Cache,
        key: &ObjectKey,
        _: Verb,
        message: &str,
    ) -> Option<EventRecord> {
        Some(cache.object(key)?.build_event(
            self.name(),
            Severity::Warning,
            "Refused",
            message.to_owned(),
        ))
    }
}

#[test]
fn object_that_is_already_deleted_causes_no_warning() {
    for is_not_found in [false, true] {
        let mut driver = Driver::new(vec![Box::new(Deleter)], Cache::new());
        let run = observe(&mut driver, vec![node("a", 1)], 1)[0];
        let results = vec![CallResult::Refused { message: "no".to_owned(), is_not_found }];
        let actions = driver.step(now(0), Input::Finished { run, results });
        assert_eq!(actions.iter().any(|action| matches!(action, Action::Report(_))), !is_not_found);
    }
}
