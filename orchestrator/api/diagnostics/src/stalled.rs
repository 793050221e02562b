//! `podium why` check for objects whose reconciliation has stalled: they are quarantined after a panic, or the API server keeps refusing a
//! controller's write.
//!
//! They are found through the Events that the controller or node emits repeatedly while that lasts.

use std::collections::BTreeMap;

use podium_types::event_record::{REFUSAL_PREFIX, WRITE_REFUSED, WRITE_UNBLOCKED};
use podium_types::kinds::{self, resources};
use podium_types::namespace::{DEFAULT, SYSTEM};
use podium_types::panic_containment::{EVENT_PREFIX, PANICKED, RESUMED};
use podium_types::time::time_of;
use podium_types::{ObjectKey, object};
use serde_json::Value;

use crate::Reason;
use crate::namespace::{EVENT_NAME_BYTES, NamespaceView, ObjectCache, REPEATED_WITHIN_SECONDS};
use crate::summary::text;
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote, shell_safe};

/// Maximum number of Events read. Together with [`EVENT_BYTES_MAX`], it limits the work that a tenant can cause by writing Events.
const EVENTS_MAX: usize = 2 * crate::LISTED_MAX;
const EVENT_BYTES_MAX: usize = 8 << 10;

/// The Events of one cause of stalls.
struct Cause {
    prefix: &'static str,
    /// The reason of the Event that is repeated during a stall.
    stalled: &'static str,
    /// The reason of the Event that ends it.
    resumed: &'static str,
    diagnose: fn(&Value) -> Trouble,
}

const CAUSES: [Cause; 2] = [
    Cause { prefix: EVENT_PREFIX, stalled: PANICKED, resumed: RESUMED, diagnose: diagnose_panic },
    Cause {
        prefix: REFUSAL_PREFIX,
        stalled: WRITE_REFUSED,
        resumed: WRITE_UNBLOCKED,
        diagnose: diagnose_refusal,
    },
];

/// Diagnoses the stalled objects of a namespace. An empty `namespace` selects cluster-scoped ones.
pub(crate) fn all(cache: &ObjectCache<'_>, namespace: &str) -> Vec<Trouble> {
    CAUSES.iter().flat_map(|cause| find_stalled(cache, namespace, "", cause)).collect()
}

/// Diagnoses the stalled objects whose names start with `name`.
fn find_stalled(
    cache: &ObjectCache<'_>,
    namespace: &str,
    name: &str,
    cause: &Cause,
) -> Vec<Trouble> {
    let home = if namespace.is_empty() { DEFAULT } else { namespace };
    let prefix = ObjectKey::prefix(&resources::EVENTS, Some(home))
        + cause.prefix
        + name.get(..EVENT_NAME_BYTES).unwrap_or(name);
    let stored = cache.context.state.under(&prefix, EVENTS_MAX).into_iter();
    let mut events: Vec<Value> = stored
        .filter(|it| it.len() <= EVENT_BYTES_MAX)
        .filter_map(|it| serde_json::from_slice(it).ok())
        .collect();
    events.retain(|it| {
        (it["reason"] == cause.stalled || it["reason"] == cause.resumed)
            && involved(it, "namespace") == namespace
            && cache.is_within(REPEATED_WITHIN_SECONDS, time_of(&it["lastTimestamp"]))
    });
    // Within one second the stall counts as the later Event: a retry may resume and fail at once.
    events.sort_by_key(|it| (time_of(&it["lastTimestamp"]), it["reason"] == cause.stalled));
    let mut latest = BTreeMap::new();
    for it in &events {
        latest.insert(
            (involved(it, "uid"), involved(it, "fieldPath"), text(it, &["reportingComponent"])),
            it,
        );
    }
    let view = NamespaceView::new(cache, namespace);
    let current =
        latest.into_values().filter(|it| it["reason"] == cause.stalled && exists(&view, it));
    let mut troubles: Vec<Trouble> = current.map(cause.diagnose).collect();
    troubles.dedup_by(|one, other| one.name == other.name);
    troubles
}

/// Diagnoses one object if it is stalled. `kind` is in lower case.
pub(crate) fn one(
    cache: &ObjectCache<'_>,
    namespace: &str,
    kind: &str,
    name: &str,
) -> Vec<Trouble> {
    let cluster = (cache.context.sees_all && namespace == SYSTEM).then_some("");
    let scopes = Some(namespace).filter(|it| !it.is_empty()).into_iter().chain(cluster);
    let in_scope =
        |scope| CAUSES.iter().flat_map(move |cause| find_stalled(cache, scope, name, cause));
    let mut troubles: Vec<Trouble> = scopes.flat_map(in_scope).collect();
    troubles.retain(|trouble| {
        trouble.about.name == name && trouble.about.kind.eq_ignore_ascii_case(kind)
    });
    troubles
}

fn involved<'a>(event: &'a Value, field: &str) -> &'a str {
    text(event, &["involvedObject", field])
}

/// Whether the Event's object still exists. Always true for custom resources.
fn exists(view: &NamespaceView<'_>, event: &Value) -> bool {
    let [api, kind, name, uid] =
        ["apiVersion", "kind", "name", "uid"].map(|it| involved(event, it));
    let (group, version) = api.split_once('/').unwrap_or(("", api));
    let Some(resource) = kinds::of_kind(group, version, kind) else { return true };
    // A node's own Events carry its name as the uid.
    let is_same = |it: Value| object::uid(&it) == uid || (kind == "Node" && uid == name);
    view.get(resource.stored_as().clone(), name).is_some_and(is_same)
}

fn diagnose_panic(event: &Value) -> Trouble {
    let [kind, namespace, name, part] =
        ["kind", "namespace", "name", "fieldPath"].map(|it| involved(event, it));
    let (about, component) =
        (ObjectRef::new(kind, namespace, name), shell_safe(text(event, &["reportingComponent"])));
    let what = match part {
        "" => format!("{about} is quarantined by {component}"),
        part => format!("On {about}, {} is quarantined by {component}", quote(part)),
    };
    let next =
        "This is a bug in Podium; please report it. Change the object to retry it, or delete it";
    let finding = Finding::new(Reason::Quarantined, quote(text(event, &["message"])), next);
    let diagnosis = finding
        .with(Severity::Critical)
        .since(time_of(&event["firstTimestamp"]))
        .into_trouble(&about, &what);
    // The object may have another diagnosis under its plain name.
    Trouble { name: format!("{}:quarantined", diagnosis.name), ..diagnosis }
}

fn diagnose_refusal(event: &Value) -> Trouble {
    let [kind, namespace, name, key] =
        ["kind", "namespace", "name", "fieldPath"].map(|field| involved(event, field));
    let about = ObjectRef::new(kind, namespace, name);
    let component = shell_safe(text(event, &["reportingComponent"]));
    let subject = if key.is_empty() { about.to_string() } else { quote(key) };
    let next = "Repair the webhook, policy or quota that refuses the write, or exclude the controller from it";
    let finding = Finding::new(Reason::WriteRefused, quote(text(event, &["message"])), next);
    let finding = finding.since(time_of(&event["firstTimestamp"]));
    let diagnosis =
        finding.into_trouble(&about, &format!("{component} cannot reconcile {subject}"));
    Trouble { name: format!("{}:writerefused", diagnosis.name), ..diagnosis }
}
