//! Keeps one object from crashing the node's reconcile loops for Services, routes, NetworkPolicies and other cluster
//! objects. An object whose processing panics is quarantined: the loop skips it and continues with the others.
//!
//! Each loop retries an object when it changes. A node may record Events only about itself and its pods, so a
//! quarantine is reported as an Event on the Node, with the object in the message and in `fieldPath`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use podium_api::client::SharedClient;
use podium_api::host_traits::Clock;
use podium_std_ext::MutexExt as _;
use podium_store::StoreHandle;
use podium_types::panic_containment::{
    PANICKED, Panic, QuarantineToken, RESUMED, RESUMED_MESSAGE, RETRY_INTERVAL, contain,
};
use podium_types::{ObjectKey, Severity};
use tokio::sync::Notify;

use crate::events;

/// Maximum number of quarantined objects reported in Events, because every node reports the same objects and has an
/// Event budget. The metric counts them all.
const REPORTED_MAX: usize = 8;

type Entries = BTreeMap<(&'static str, ObjectKey), (Panic, QuarantineToken)>;

static ENTRIES: Mutex<Entries> = Mutex::new(BTreeMap::new());
static CHANGED: Notify = Notify::const_new();

/// Logs a panic that was caught and did not stop the process.
pub fn log(component: &str, panic: &Panic, message: &str) {
    tracing::error!(component, "contained a {panic}: {message:.1000}");
}

/// Runs `work` for one object, or for a whole kind if the key has no name. If `work` panics, quarantines the object
/// (suspends its reconciliation) and returns `None`.
pub fn attempt<T>(component: &'static str, key: ObjectKey, work: impl FnOnce() -> T) -> Option<T> {
    let result = contain(component, work);
    set(component, key, result.as_ref().err().cloned());
    result.ok()
}

/// Begins or ends the quarantine of an object, during which it is skipped because it has caused a panic.
pub fn set(component: &'static str, key: ObjectKey, panic: Option<Panic>) {
    let has_changed = match panic {
        Some(panic) => {
            entries().insert((component, key), (panic, QuarantineToken::default())).is_none()
        }
        None => entries().remove(&(component, key)).is_some(),
    };
    if has_changed {
        CHANGED.notify_one();
    }
}

/// Records an Event when an object is quarantined after a panic and when it is released, and repeats the Event while
/// the quarantine lasts.
pub async fn report(
    node: String,
    state: Arc<dyn StoreHandle>,
    client: SharedClient,
    clock: Arc<dyn Clock>,
) -> ! {
    let mut reported = BTreeMap::new();
    loop {
        tokio::select! {
            () = CHANGED.notified() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if !reported.is_empty() => {}
        }
        let view = state.local();
        entries()
            .retain(|(_, key), _| key.name.is_empty() || view.get(&key.storage_key()).is_some());
        let current: BTreeMap<_, _> = entries()
            .iter()
            .take(REPORTED_MAX)
            .map(|(id, (panic, _))| (id.clone(), panic.event_message()))
            .collect();
        reported.extend(current.clone());
        // This covers the current entries, and those that were reported before and have since been released.
        for (id, message) in std::mem::replace(&mut reported, current) {
            let is_quarantined = entries().contains_key(&id);
            let (severity, reason, message) = if is_quarantined {
                (Severity::Warning, PANICKED, &*message)
            } else {
                (Severity::Normal, RESUMED, RESUMED_MESSAGE)
            };
            let (component, key) = id;
            let object = key.to_string().trim_end().to_owned();
            let mut event =
                events::node_event(&node, severity, reason, format!("{message} ({object})"));
            event.component = component;
            event.regarding.field_path = object;
            events::record(&client, &*clock, &event).await;
        }
    }
}

fn entries() -> MutexGuard<'static, Entries> {
    ENTRIES.lock_unpoisoned()
}
