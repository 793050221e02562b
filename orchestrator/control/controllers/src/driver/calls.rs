//! The API calls of a reconcile: their order, their results, and those that record Events.

use std::collections::BTreeMap;

use podium_types::event_record::ExistingEvent;
use podium_types::{EventRecord, Now, ObjectKey, Step};

use super::{Call, CallResult};
use crate::cache::Cache;
use crate::object::{Event, Typed as _};
use crate::plan::StepRef;

/// Whether the referenced API call succeeded or, in a batch of bindings, the referenced pod was bound.
pub(super) fn is_done(reference: StepRef, results: &[CallResult]) -> bool {
    match results.get(reference.step) {
        Some(CallResult::Done { .. }) => true,
        Some(CallResult::Partly { refused, .. }) => !refused.contains(&reference.pod_index),
        Some(
            CallResult::Refused { .. }
            | CallResult::Unknown
            | CallResult::Skipped
            | CallResult::Panicked(_),
        )
        | None => false,
    }
}

/// The call that creates or updates an Event.
pub(super) fn record(cache: &Cache, event: &EventRecord, now: Now) -> Step {
    let existing = cache.object(&event.key()).and_then(|object| {
        let count = Event::from_view(&object.view)?.count;
        Some(ExistingEvent { uid: object.uid().to_owned(), count })
    });
    event.record(existing.as_ref(), now)
}

/// Orders each call after the previous call on the same object.
pub(super) fn link_prerequisites(steps: Vec<Step>) -> Vec<Call> {
    let mut last: BTreeMap<ObjectKey, usize> = BTreeMap::new();
    let call = |(index, step): (usize, Step)| {
        let after = match &step {
            Step::Update { key, .. }
            | Step::Patch { key, .. }
            | Step::Delete { key, .. }
            | Step::Evict { pod: key, .. } => last.insert(key.clone(), index),
            Step::Create { .. } | Step::Bind { .. } => None,
        };
        Call { step, after }
    };
    steps.into_iter().enumerate().map(call).collect()
}
