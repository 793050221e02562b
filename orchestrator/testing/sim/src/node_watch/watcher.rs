//! Checks that a watcher of a worker's cache receives every change.

use std::collections::BTreeMap;
use std::sync::Arc;

use podium_store::{Record, StoreHandle, WatchCache, WatchError, WatchEvent};

use super::accuse;
use super::checker::is_of_another;
use crate::cluster::Cluster;
use crate::fault::Fault;
use crate::heartbeat::name_of;

/// The state built from watch events.
type ObservedRecords = BTreeMap<Arc<str>, Arc<Record>>;

/// Watches all keys, and relists when the history is compacted.
pub(super) async fn watch(cluster: Cluster, node: u16, mirror: WatchCache) {
    loop {
        let view = mirror.local();
        let mut seen: ObservedRecords =
            view.range("").map(|record| (record.key.clone(), record.clone())).collect();
        // The cache cannot change between the view and the watch.
        let Ok(mut watch) = mirror.watch("", view.revision()) else { return };
        let end = loop {
            match watch.next().await {
                Ok(event) => heard(&cluster, node, &mut seen, &event),
                Err(end) => break end,
            }
            let view = mirror.local();
            let same = |record: &Arc<Record>| seen.get(&record.key) == Some(record);
            if watch.progress() == view.revision()
                && (seen.len() != view.len() || !view.range("").all(same))
            {
                let what = format!("is at {}, and its watcher was told less", view.revision());
                accuse(&cluster, node, &what);
            }
        };
        match end {
            WatchError::TooOld => cluster.coverage().count(Fault::ForgottenHistory),
            WatchError::Closed => return,
        }
    }
}

fn heard(cluster: &Cluster, node: u16, seen: &mut ObservedRecords, event: &WatchEvent) {
    let known = match &event.record {
        Some(record) => seen.insert(event.key.clone(), record.clone()),
        None => seen.remove(&event.key),
    };
    if known != event.previous {
        let what = format!("tells of {} at {} as if {known:?}", event.key, event.revision);
        accuse(cluster, node, &what);
    }
    let (before, now) = (known.as_ref(), event.record.as_ref());
    if let (Some(before), Some(now)) = (before, now)
        && now.mod_revision <= before.mod_revision
        // A trimmed object's revision depends on the voter that saw it change.
        && !is_of_another(&event.key, &name_of(node))
    {
        let what = format!("went back from {before:?} to {now:?}");
        accuse(cluster, node, &what);
    }
}
