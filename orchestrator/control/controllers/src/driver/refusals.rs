//! Reports of controller writes that the API server keeps refusing, for example because of an admission webhook.
//!
//! Each retry repeats a Warning Event, and a Normal Event follows once the key has no refused write. `podium why` reads
//! both.

use std::collections::BTreeMap;
use std::time::Duration;

use podium_types::event_record::{WRITE_REFUSED, WRITE_UNBLOCKED};
use podium_types::kind::resources;
use podium_types::{EventRecord, GroupResource, Now, Severity, Step};

use super::{Action, CallResult, Run, TaskKey, record};
use crate::cache::Cache;
use crate::machines::leader_lease;
use crate::plan::Verb;

/// How long a key's writes must have been refused before that is reported. Conflicts with other writers end much
/// sooner.
const REPORT_AFTER: Duration = Duration::from_secs(10);

/// The verb and the resource of an API call.
pub(super) struct Write {
    pub(super) verb: Verb,
    resource: GroupResource,
}

impl From<&Step> for Write {
    fn from(step: &Step) -> Self {
        let resource = match step {
            Step::Create { resource, .. } => resource.clone(),
            Step::Update { key, .. } | Step::Patch { key, .. } | Step::Delete { key, .. } => {
                key.resource.clone()
            }
            Step::Evict { .. } | Step::Bind { .. } => resources::PODS,
        };
        Self { verb: step.into(), resource }
    }
}

impl Write {
    /// Describes the write. Returns `None` if its refusal has a diagnosis of its own: that of a workload, a drain or a
    /// pending pod.
    fn describe(&self) -> Option<String> {
        let verb = match self.verb {
            Verb::Create if self.resource == resources::PODS => return None,
            Verb::Evict | Verb::Bind => return None,
            Verb::Create => "create",
            Verb::Update | Verb::Patch => "update",
            Verb::Delete => "delete",
        };
        Some(format!("{verb} {}", self.resource))
    }
}

/// The keys whose last reconcile had a refused write.
#[derive(Default)]
pub(super) struct Refusals(BTreeMap<TaskKey, Refusal>);

struct Refusal {
    /// The monotonic time of the first refusal.
    since: Duration,
    /// The last Event that reported it.
    reported: Option<EventRecord>,
}

impl Refusals {
    /// Tracks for how long a key's writes have been refused. Returns the action that records a Warning Event once that
    /// has lasted [`REPORT_AFTER`], or a Normal Event when it ends.
    pub(super) fn observe(
        &mut self,
        cache: &Cache,
        controller: &'static str,
        run: &Run,
        results: &[CallResult],
        now: Now,
    ) -> Option<Action> {
        let refused = run.writes.iter().zip(results).find_map(|(write, result)| match result {
            CallResult::Refused { message, .. } => Some((write.describe()?, message)),
            _ => None,
        });
        let Some((write, cause)) = refused else { return self.clear(cache, &run.task, now) };
        let new_refusal = Refusal { since: now.monotonic, reported: None };
        let refusal = self.0.entry(run.task.clone()).or_insert(new_refusal);
        if now.monotonic.saturating_sub(refusal.since) < REPORT_AFTER {
            return None;
        }
        // The key may name an object that is yet to be created, or a whole kind. An Event about an Event could be
        // refused in turn.
        let key = &run.task.key;
        let reconciled_object =
            if key.resource == resources::EVENTS { None } else { cache.object(key) };
        let object = reconciled_object.or_else(|| cache.object(&leader_lease::key()))?;
        let message = format!("Cannot {write}: {cause}");
        let mut event = object.build_event(controller, Severity::Warning, WRITE_REFUSED, message);
        if reconciled_object.is_none() {
            key.to_string().trim_end().clone_into(&mut event.regarding.field_path);
        }
        let step = record(cache, &event, now);
        refusal.reported = Some(event);
        Some(Action::Report(vec![step]))
    }

    /// Notes that a key has no refused write, and returns the action that withdraws its report, if there was one.
    pub(super) fn clear(&mut self, cache: &Cache, task: &TaskKey, now: Now) -> Option<Action> {
        let event = EventRecord {
            severity: Severity::Normal,
            reason: WRITE_UNBLOCKED.to_owned(),
            message: "The controller's writes are no longer refused".to_owned(),
            ..self.0.remove(task)?.reported?
        };
        Some(Action::Report(vec![record(cache, &event, now)]))
    }
}
