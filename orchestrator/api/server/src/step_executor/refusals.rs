//! Reports refused writes of the controllers that run outside the controller manager, in the Events that `podium why`
//! reads.
//!
//! The Events are the only state: a refusal creates or renews one, and the next successful write deletes it.

use podium_types::event_record::{ExistingEvent, REFUSAL_PREFIX, WRITE_REFUSED};
use podium_types::kind::resources;
use podium_types::time::{add_seconds, time_of};
use podium_types::{
    EventRecord, ObjectKey, Propagation, Regarding, Severity, Step, namespace, object,
};
use serde_json::Value;

use super::execute_step;
use crate::authentication::User;
use crate::pipeline::Pipeline;
use crate::status::Status;

/// The interval at which an Event is renewed, however often the controller retries.
const RENEW_SECONDS: i64 = 30;
/// The number of leading bytes of an object's name that are in the names of its Events.
const NAME_BYTES: usize = 200;

/// Executes a write like [`make`], and passes its result to [`report_result`].
///
/// # Errors
/// Those of [`make`].
pub async fn execute_and_report(
    pipeline: &Pipeline,
    user: &User,
    component: &'static str,
    step: Step,
) -> Result<u64, Status> {
    let result = execute_step(pipeline, user, step.clone()).await;
    report_result(pipeline, component, &step, &result).await;
    result
}

/// Records that a write to an existing object was refused, or that it no longer is. Best effort.
pub async fn report_result(
    pipeline: &Pipeline,
    component: &'static str,
    step: &Step,
    result: &Result<u64, Status>,
) {
    let (verb, key) = match step {
        Step::Update { key, .. } | Step::Patch { key, .. } => ("update", key),
        Step::Delete { key, .. } => ("delete", key),
        Step::Create { .. } | Step::Evict { .. } | Step::Bind { .. } => return,
    };
    let steps = match result {
        Ok(_) => withdraw(pipeline, component, key),
        // The object has changed or the store is busy, which says nothing about the next attempt.
        Err(status)
            if status.outcome_unknown || [404, 409, 429, 503, 504].contains(&status.code) =>
        {
            return;
        }
        Err(status) => {
            let message = format!("Cannot {verb} {}: {}", key.resource, status.message);
            renew(pipeline, component, key, message).into_iter().collect()
        }
    };
    for step in steps {
        if let Err(status) = execute_step(pipeline, &User::system("controller:events"), step).await
        {
            tracing::debug!(message = status.message, "cannot report a refused write");
        }
    }
}

/// Returns the call that creates or renews the Event for a refusal, if one is due.
fn renew(
    pipeline: &Pipeline,
    component: &'static str,
    key: &ObjectKey,
    message: String,
) -> Option<Step> {
    let view = pipeline.store().local();
    let now = pipeline.now();
    let read = |key: &ObjectKey| {
        serde_json::from_slice::<Value>(&view.get(&key.storage_key())?.value).ok()
    };
    let refused = read(key)?;
    let regarding = Regarding {
        key: key.clone(),
        api_version: refused["apiVersion"].as_str()?.to_owned(),
        kind: refused["kind"].as_str()?.to_owned(),
        uid: object::uid(&refused).to_owned(),
        resource_version: String::new(),
        field_path: String::new(),
    };
    let reason = WRITE_REFUSED.to_owned();
    let event = EventRecord {
        regarding,
        severity: Severity::Warning,
        reason,
        message,
        action: "",
        component,
    };
    let Some(stored) = read(&event.key()) else { return Some(event.record(None, now)) };
    let is_due = time_of(&stored["lastTimestamp"])
        .is_none_or(|last| add_seconds(last, RENEW_SECONDS) <= now.wall);
    let existing = ExistingEvent {
        uid: object::uid(&stored).to_owned(),
        count: stored["count"].as_i64().unwrap_or(1),
    };
    is_due.then(|| event.record(Some(&existing), now))
}

/// Returns the calls that delete a component's Events about refused writes to an object.
fn withdraw(pipeline: &Pipeline, component: &str, key: &ObjectKey) -> Vec<Step> {
    let event_namespace =
        if key.namespace.is_empty() { namespace::DEFAULT } else { &key.namespace };
    let name = key.name.get(..NAME_BYTES).unwrap_or(&key.name);
    let prefix =
        ObjectKey::prefix(&resources::EVENTS, Some(event_namespace)) + REFUSAL_PREFIX + name;
    let view = pipeline.store().local();
    let events = view
        .range(&prefix)
        .filter_map(|record| serde_json::from_slice::<Value>(&record.value).ok());
    let matching = events.filter(|event| {
        event["reportingComponent"] == component && event["involvedObject"]["name"] == *key.name
    });
    matching
        .map(|event| Step::Delete {
            key: object::key_of(resources::EVENTS, &event),
            uid: object::uid(&event).to_owned(),
            grace_seconds: None,
            propagation: Propagation::Background,
        })
        .collect()
}
