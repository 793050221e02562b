//! The driver with controllers that panic for objects labelled `poison`.

use std::collections::BTreeSet;

use podium_types::panic_containment::{self, PANICKED, RESUMED, blame};

use super::*;
use crate::scheduler::{self, Scheduler};

#[derive(Clone, Copy, PartialEq)]
enum Faulty {
    Keys,
    Plan,
    Scheduling,
}

fn check(cache: &Cache, key: &ObjectKey) {
    let is_poison = cache.object(key).is_some_and(|it| it.metadata.labels.contains_key("poison"));
    assert!(!is_poison, "injected");
}

impl Controller for Faulty {
    fn name(&self) -> &'static str {
        if *self == Self::Scheduling { scheduler::NAME } else { "faulty" }
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        match self {
            Self::Keys => check(cache, &change.key),
            Self::Plan => {}
            Self::Scheduling => return Scheduler.keys_for(cache, change),
        }
        Counter.keys_for(cache, change)
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        if *self != Self::Scheduling {
            check(cache, key);
            return Counter.plan(cache, key, now);
        }
        for (_, pod) in cache.pending_queues().flat_map(|(_, _, line)| line.pods()) {
            let _blame = blame(&pod.key);
            check(cache, &pod.key);
        }
        Scheduler.plan(cache, key, now)
    }
}

fn pod(name: &str, label: &str, revision: u64) -> ObjectEvent {
    let pod = json!({"metadata": {"uid": name, "labels": {label: ""}}});
    ObjectEvent::put(
        ObjectKey::new(resources::PODS, "ns", name),
        revision,
        pod.to_string().as_bytes(),
    )
}

/// Steps the driver and completes its runs. Returns the patches and the quarantine Events, as `<what> <name>`.
fn settle(driver: &mut Driver, millis: u64, events: Vec<ObjectEvent>) -> BTreeSet<String> {
    let mut actions = driver.step(now(millis), Input::Observed { events, through: 9 });
    let mut steps = Vec::new();
    while let Some(action) = actions.pop() {
        if let Action::Run { run, calls, .. } = action {
            let results = vec![CallResult::Done { revision: 0 }; calls.len()];
            steps.extend(calls.into_iter().map(|call| call.step));
            actions.extend(driver.step(now(millis), Input::Finished { run, results }));
        } else if let Action::Report(reports) = action {
            steps.extend(reports);
        }
    }
    let describe = |step| match step {
        Step::Patch { key, .. } => Some(format!("patch {}", key.name)),
        Step::Create { object, .. } => {
            let reason = object["reason"].as_str().filter(|it| [PANICKED, RESUMED].contains(it))?;
            Some(format!("{reason} {}", object["involvedObject"]["name"].as_str()?))
        }
        _ => None,
    };
    steps.into_iter().filter_map(describe).collect()
}

#[test]
fn panic_quarantines_one_object_until_it_changes() {
    panic_containment::enable();
    for faulty in [Faulty::Keys, Faulty::Plan, Faulty::Scheduling] {
        let mut driver = Driver::new(vec![Box::new(faulty)], Cache::new());
        let seen = settle(&mut driver, 0, vec![pod("bad", "poison", 1), pod("good", "app", 2)]);
        assert_eq!(Vec::from_iter(seen), ["ReconcilePanicked bad", "patch good"]);
        assert!(settle(&mut driver, 999, Vec::new()).is_empty());
        assert!(settle(&mut driver, 1000, Vec::new()).contains("ReconcilePanicked bad"));
        assert_eq!(driver.next_wake(), Some(Duration::from_secs(3)));
        let seen = settle(&mut driver, 1001, vec![pod("bad", "app", 3)]);
        assert!(seen.contains("ReconcileResumed bad") && seen.contains("patch bad"), "{seen:?}");
        assert_eq!(driver.next_wake(), None);
    }
}

#[test]
fn deletion_ends_a_quarantine() {
    panic_containment::enable();
    for faulty in [Faulty::Keys, Faulty::Plan, Faulty::Scheduling] {
        let (mut cache, bad) = (Cache::new(), pod("bad", "poison", 1));
        cache.apply(&bad);
        let mut driver = Driver::new(vec![Box::new(faulty)], cache);
        assert!(settle(&mut driver, 0, Vec::new()).contains("ReconcilePanicked bad"));
        assert_eq!(panic_containment::quarantined(), 1);
        assert!(settle(&mut driver, 1, vec![ObjectEvent::delete(bad.key, 2)]).is_empty());
        assert_eq!((panic_containment::quarantined(), driver.next_wake()), (0, None));
    }
}
