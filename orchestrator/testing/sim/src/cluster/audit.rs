//! Watches the store on each simulated member and passes the events to the consistency checker. The first event for a revision defines the
//! expected history, and the events of all other members must match it.

use std::time::Duration;

use podium_store::{Revision, StoreHandle, Watch, WatchError, WatchEvent};

use super::{Cluster, SimStore};
use crate::consistency::{KeyChange, Violation};
use crate::runtime::Sleep;

/// Retry delay after the watcher falls behind.
const AGAIN: Duration = Duration::from_millis(10);
/// Retry delay on a member from an earlier recovery epoch.
const PAST: Duration = Duration::from_secs(1);

/// Watches a store until its node crashes.
pub(super) async fn audit(cluster: Cluster, node: u16, store: SimStore) {
    let who = format!("node {node}");
    loop {
        if cluster.is_past(store.standing().term) {
            Sleep::after(PAST).await;
            continue;
        }
        let start = store.status().oldest;
        if let (Ok(view), Ok(watch)) = (store.view_at("", start), store.watch("", start)) {
            if start > Revision::ZERO {
                cluster.begun(&who, &view);
            }
            match follow(&cluster, &who, start, watch).await {
                WatchError::TooOld => {}
                WatchError::Closed => return,
            }
        }
        Sleep::after(AGAIN).await;
    }
}

async fn follow(cluster: &Cluster, who: &str, start: Revision, mut watch: Watch) -> WatchError {
    let mut done = start.0;
    let mut facts: Vec<KeyChange> = Vec::new();
    let mut current = start.0;
    loop {
        let event = match watch.next().await {
            Ok(event) => event,
            Err(end) => return end,
        };
        let revision = event.revision.0;
        if revision <= done || revision < current {
            let what = format!("an event of revision {revision} came after {done}");
            cluster.ledger().accuse(Violation::BrokenWatch { who: who.to_owned(), what });
        }
        if revision > current {
            finish(cluster, who, &mut done, (current, revision - 1), &mut facts);
            current = revision;
        }
        facts.push(KeyChange {
            key: event.key.clone(),
            ends_transaction: event.ends_transaction,
            value: event.record.as_ref().map(|record| record.value.clone()),
        });
        check_event(cluster, who, &event);
        let progress = watch.progress().0;
        if progress >= current {
            finish(cluster, who, &mut done, (current, progress), &mut facts);
            current = done;
        }
    }
}

/// Passes every revision up to `through` to the consistency checker. `facts` are the changes of revision `current`; the other revisions had
/// none.
fn finish(
    cluster: &Cluster,
    who: &str,
    done: &mut u64,
    (current, through): (u64, u64),
    facts: &mut Vec<KeyChange>,
) {
    while *done < through {
        *done += 1;
        let facts = if *done == current { std::mem::take(facts) } else { Vec::new() };
        cluster.delivered(who, *done, facts);
    }
}

fn check_event(cluster: &Cluster, who: &str, event: &WatchEvent) {
    let consistent = match &event.record {
        Some(record) => {
            record.key == event.key
                && record.mod_revision == event.revision
                && event.previous.as_ref().map_or(1, |previous| previous.version + 1)
                    == record.version
        }
        None => event.previous.is_some(),
    };
    if !consistent {
        let what = format!("the event {event:?} contradicts itself");
        cluster.ledger().accuse(Violation::BrokenWatch { who: who.to_owned(), what });
    }
}
