//! `podium why` check for objects whose reconciliation has stalled: they are quarantined after a panic, or the API
//! server keeps refusing a controller's write.
//!
//! They are found through the Events that the controller or node emits repeatedly while that lasts.

use std::collections::BTreeMap;

use podium_types::event_record::{REFUSAL_PREFIX, WRITE_REFUSED, WRITE_UNBLOCKED};
use podium_types::kinds::{self, resources};
use podium_types::namespace::{DEFAULT, SYSTEM};
use podium_types::panic_containment::{EVENT_PREFIX, PANICKED, RESUMED};
use podium_types::{ObjectKey, object};
use podium_views::{Event, ObjectReference};

use crate::Reason;
use crate::namespace::{EVENT_NAME_BYTES, NamespaceView, ObjectCache, REPEATED_WITHIN_SECONDS};
use crate::objects::parse_event;
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote, shell_safe};

/// Maximum number of Events read. Together with [`EVENT_BYTES_MAX`], it limits the work that a tenant can cause by
/// writing Events.
const EVENTS_MAX: usize = 2 * crate::LISTED_MAX;
const EVENT_BYTES_MAX: usize = 8 << 10;

/// The Events of one cause of stalls.
struct Cause {
    prefix: &'static str,
    /// The reason of the Event that is repeated during a stall.
    stalled: &'static str,
    /// The reason of the Event that ends it.
    resumed: &'static str,
    diagnose: fn(&Event) -> Trouble,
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
pub(crate) fn diagnose_all(cache: &ObjectCache<'_>, namespace: &str) -> Vec<Trouble> {
    CAUSES.iter().flat_map(|cause| find_stalled(cache, namespace, "", cause)).collect()
}

/// Diagnoses the objects whose names start with `name_prefix`, and that are still stalled. `cause` gives the reasons of
/// the Events that begin and end a stall; the latest per object, field and component counts.
fn find_stalled(
    cache: &ObjectCache<'_>,
    namespace: &str,
    name_prefix: &str,
    cause: &Cause,
) -> Vec<Trouble> {
    let mut events = read_recent_events(cache, namespace, name_prefix, cause);
    // Within one second the stall counts as the later Event: a retry may resume and fail at once.
    events.sort_by_key(|event| (event.last_timestamp.get(), event.reason == cause.stalled));
    let mut latest = BTreeMap::new();
    for event in &events {
        let subject = &event.involved_object;
        latest.insert((&subject.uid, &subject.field_path, &event.reporting_component), event);
    }
    let view = NamespaceView::new(cache, namespace);
    let stalls = latest
        .into_values()
        .filter(|event| event.reason == cause.stalled && exists(&view, &event.involved_object));
    let mut troubles: Vec<Trouble> = stalls.map(cause.diagnose).collect();
    troubles.dedup_by(|next, previous| next.name == previous.name);
    troubles
}

/// Reads the recent Events that begin or end a stall. Those about cluster-scoped objects are in `default`.
fn read_recent_events(
    cache: &ObjectCache<'_>,
    namespace: &str,
    name_prefix: &str,
    cause: &Cause,
) -> Vec<Event> {
    let event_namespace = if namespace.is_empty() { DEFAULT } else { namespace };
    let key_prefix = ObjectKey::prefix(&resources::EVENTS, Some(event_namespace))
        + cause.prefix
        + name_prefix.get(..EVENT_NAME_BYTES).unwrap_or(name_prefix);
    let stored = cache.context.state.under(&key_prefix, EVENTS_MAX).into_iter();
    let events = stored.filter(|bytes| bytes.len() <= EVENT_BYTES_MAX).filter_map(parse_event);
    let recent = events.filter(|event| {
        (event.reason == cause.stalled || event.reason == cause.resumed)
            && event.involved_object.namespace == namespace
            && cache.is_within(REPEATED_WITHIN_SECONDS, event.last_timestamp.get())
    });
    recent.collect()
}

/// Diagnoses one object if it is stalled. `kind` is in lower case.
pub(crate) fn diagnose_one(
    cache: &ObjectCache<'_>,
    namespace: &str,
    kind: &str,
    name: &str,
) -> Vec<Trouble> {
    let mut troubles = Vec::new();
    if !namespace.is_empty() {
        troubles
            .extend(CAUSES.iter().flat_map(|cause| find_stalled(cache, namespace, name, cause)));
    }
    // Cluster-scoped objects are listed in kube-system.
    if cache.context.has_cluster_access && namespace == SYSTEM {
        troubles.extend(CAUSES.iter().flat_map(|cause| find_stalled(cache, "", name, cause)));
    }
    troubles.retain(|trouble| {
        trouble.subject.name == name && trouble.subject.kind.eq_ignore_ascii_case(kind)
    });
    troubles
}

/// Whether the Event's object still exists. Always true for custom resources.
fn exists(view: &NamespaceView<'_>, subject: &ObjectReference) -> bool {
    let ObjectReference { kind, name, uid, .. } = subject;
    let (group, version) = subject.split_api_version();
    let Some(resource) = kinds::of_kind(group, version, kind) else { return true };
    let Some(stored) = view.get(resource.storage_resource().clone(), name) else { return false };
    // A node's own Events carry its name as the uid.
    object::uid(&stored) == uid || (kind == "Node" && uid == name)
}

/// Builds the diagnosis for an Event which reports that a component has quarantined an object after a panic.
fn diagnose_panic(event: &Event) -> Trouble {
    let ObjectReference { kind, namespace, name, field_path, .. } = &event.involved_object;
    let subject = ObjectRef::new(kind, namespace, name);
    let component = shell_safe(&event.reporting_component);
    let summary = match field_path.as_str() {
        "" => format!("{subject} is quarantined by {component}"),
        part => format!("On {subject}, {} is quarantined by {component}", quote(part)),
    };
    let next =
        "This is a bug in Podium; please report it. Change the object to retry it, or delete it";
    let finding = Finding::new(Reason::Quarantined, quote(&event.message), next);
    let diagnosis = finding
        .with_severity(Severity::Critical)
        .since(event.first_timestamp.get())
        .into_trouble(&subject, &summary);
    // The object may have another diagnosis under its plain name.
    Trouble { name: format!("{}:quarantined", diagnosis.name), ..diagnosis }
}

fn diagnose_refusal(event: &Event) -> Trouble {
    let ObjectReference { kind, namespace, name, field_path, .. } = &event.involved_object;
    let subject = ObjectRef::new(kind, namespace, name);
    let component = shell_safe(&event.reporting_component);
    let target = if field_path.is_empty() { subject.to_string() } else { quote(field_path) };
    let next = "Repair the webhook, policy or quota that refuses the write, or exclude the controller from it";
    let finding = Finding::new(Reason::WriteRefused, quote(&event.message), next);
    let finding = finding.since(event.first_timestamp.get());
    let diagnosis =
        finding.into_trouble(&subject, &format!("{component} cannot reconcile {target}"));
    Trouble { name: format!("{}:writerefused", diagnosis.name), ..diagnosis }
}
