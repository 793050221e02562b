//! Reports recent Warning Events that no other diagnosis explains, such as those of an operator about its custom
//! resource.

use std::collections::BTreeMap;

use podium_remedy::remedy;
use podium_types::ObjectKey;
use podium_types::event_record::reserved_prefix;
use podium_types::kind::resources::{EVENTS, PODS};
use podium_types::problem::{CONNECTION_DROPPED, GATEWAY_RESPONSES};
use podium_views::{Event, Time};

use crate::Reason;
use crate::namespace::{EVENT_NAME_BYTES, NamespaceView, REPEATED_WITHIN_SECONDS};
use crate::objects::{Pod, parse_event};
use crate::summary::mentions;
use crate::trouble::{Finding, ObjectRef, Trouble, quote};

/// These limit the work that a tenant can cause by writing Events.
const SEARCHED_EVENTS_MAX: usize = 8192;
const PARSED_EVENTS_MAX: usize = 1000;
const EVENT_BYTES_MAX: usize = 8 << 10;

/// Lists the warnings about objects without a diagnosis. Those of one kind and reason are listed once.
pub(crate) fn list_unexplained(view: &NamespaceView<'_>, diagnosed: &[Trouble]) -> Vec<Trouble> {
    let mut groups = BTreeMap::new();
    for event in read_recent(view, "") {
        let subject = find_subject(view, &event);
        if diagnosed.iter().all(|trouble| trouble.subject != subject)
            && is_unexplained(view, &event)
        {
            let group = (subject.kind.clone(), event.reason.clone());
            groups.entry(group).or_insert_with(|| describe(&subject, &event));
        }
    }
    let by_name: BTreeMap<_, _> =
        groups.into_values().map(|trouble| (trouble.name.clone(), trouble)).collect();
    by_name.into_values().collect()
}

/// Reports an object's first recent Warning Event that no other diagnosis explains. `kind` is in lower case.
pub(crate) fn diagnose_one(view: &NamespaceView<'_>, kind: &str, name: &str) -> Option<Trouble> {
    read_recent(view, name).find_map(|event| {
        let subject = find_subject(view, &event);
        let is_subject = subject.name == name && subject.kind.eq_ignore_ascii_case(kind);
        (is_subject && is_unexplained(view, &event)).then(|| describe(&subject, &event))
    })
}

/// Reads the recent Warning Events of the objects whose names start with `name`.
fn read_recent<'v>(
    view: &'v NamespaceView<'_>,
    name: &str,
) -> impl Iterator<Item = Event> + use<'v> {
    let prefix =
        ObjectKey::prefix(&EVENTS, Some(view.name)) + name.get(..EVENT_NAME_BYTES).unwrap_or(name);
    let stored = view.cache.context.state.under(&prefix, SEARCHED_EVENTS_MAX).into_iter();
    let warnings =
        stored.filter(|bytes| bytes.len() <= EVENT_BYTES_MAX && mentions(bytes, "\"Warning\""));
    let events = warnings.take(PARSED_EVENTS_MAX).filter_map(parse_event);
    let recent = events.filter(|event| {
        event.r#type == "Warning"
            && event.involved_object.namespace == view.name
            && view.cache.is_within(REPEATED_WITHIN_SECONDS, read_last_time(event))
    });
    recent.collect::<Vec<_>>().into_iter()
}

/// Writers of `events.k8s.io` use other fields than those of the core group.
fn read_last_time(event: &Event) -> Option<jiff::Timestamp> {
    let times = [event.last_timestamp, event.series.last_observed_time, event.event_time];
    times.into_iter().filter_map(Time::get).max()
}

fn find_subject(view: &NamespaceView<'_>, event: &Event) -> ObjectRef {
    view.object_ref(&event.involved_object.kind, &event.involved_object.name)
}

/// Whether an Event adds to the other diagnoses. Those read the state of built-in kinds, which is newer than their
/// Events, so only Events about custom resources and about pods that are ready count.
fn is_unexplained(view: &NamespaceView<'_>, event: &Event) -> bool {
    if event.reason == GATEWAY_RESPONSES || reserved_prefix(&event.reason).is_some() {
        return false;
    }
    let subject = &event.involved_object;
    if subject.kind != "Pod" {
        let (group, version) = subject.split_api_version();
        return podium_types::kinds::of_kind(group, version, &subject.kind).is_none()
            && group != podium_types::gateway::GROUP;
    }
    let Some(pod) = view.cache.get(PODS, view.name, &subject.name).map(Pod::from) else {
        return false;
    };
    let is_after_ready =
        pod.find_ready_time().is_some_and(|since| read_last_time(event) > Some(since));
    pod.uid() == subject.uid
        && pod.deletion_timestamp().is_none()
        && if event.reason == CONNECTION_DROPPED {
            crate::network_policy::is_isolated(view, &pod)
        } else {
            is_after_ready
        }
}

/// Converts a Warning Event into a hint about its object.
fn describe(subject: &ObjectRef, event: &Event) -> Trouble {
    if event.reason == CONNECTION_DROPPED {
        let next = remedy!(
            "If these connections are needed, add a rule for that port, which is the pod's and not the Service's; \
             `podium network drops -n {namespace}` shows the peers",
            namespace = subject.namespace
        );
        let finding = Finding::new(Reason::TrafficDenied, quote(&event.message), next);
        return finding.into_hint(
            subject,
            &format!("NetworkPolicies block traffic of {subject}"),
            "drops",
        );
    }
    let because = quote(&format!("{}: {}", event.reason, event.message));
    let next = remedy!(
        "If it recurs, act on it: `kubectl events --for {kind}/{name} -n {namespace}`",
        kind = subject.kind.to_lowercase(),
        name = subject.name,
        namespace = subject.namespace
    );
    let finding =
        Finding::new(Reason::WarningEvents, because, next).since(event.first_timestamp.get());
    finding.into_hint(subject, &format!("{subject} has a recent warning"), "warningevents")
}
