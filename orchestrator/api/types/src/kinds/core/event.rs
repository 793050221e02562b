//! Event, served by both the core group and `events.k8s.io` as two representations of one object.
//!
//! Events are stored as core/v1. The conversions keep every field, so a round trip is lossless.

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::kind::Kind;
use crate::object::{i64_at, namespace as namespace_of, str_at};
use crate::resource::{Conversion, ResourceDefinition, Rules, ServedVersion};
use crate::selector::Field;
use crate::table::{Column, NAME, name, since, string, text as text_cell};
use crate::validation::{Path, Report, items, metadata, text};
use crate::{GroupResource, names, namespace, time};

/// `events` of the core group: the form in which events are stored.
pub const RESOURCE: GroupResource = GroupResource::new("", "events");

/// The fields of the involved object that field selectors support, in both the core group and `events.k8s.io`.
const ABOUT: [&str; 7] =
    ["kind", "namespace", "name", "uid", "apiVersion", "resourceVersion", "fieldPath"];

/// Defines Event in both API groups, each with its own selectable fields.
pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let object_fields = |field: &str| {
        ABOUT.map(|part| Field::path(format!("{field}.{part}"))).into_iter().collect::<Vec<_>>()
    };
    let mut core_fields = object_fields("involvedObject");
    core_fields.extend(["reason", "reportingComponent", "type"].map(Field::path));
    core_fields.push(Field::read_by("source", source_of));
    let mut definition =
        ResourceDefinition::new(RESOURCE, "Event", Event).short(&["ev"]).selectable(core_fields);
    let mut events_group_fields = object_fields("regarding");
    events_group_fields.extend(["reason", "reportingController", "type"].map(Field::path));
    definition.versions.push(ServedVersion {
        kind: Arc::new(Kind::built_in("events.k8s.io", "v1", "Event")),
        conversion: Some(Conversion { from_storage: from_core, to_storage: to_core }),
        fields: events_group_fields,
    });
    definition
}

/// The reporting component. Older clients set it in `source`.
fn source_of(event: &Value, _: &str) -> String {
    let component =
        str_at(event, &["source", "component"]).filter(|component| !component.is_empty());
    let component = component.or_else(|| str_at(event, &["reportingComponent"]));
    component.unwrap_or_default().to_owned()
}

struct Event;

impl Rules for Event {
    /// Allows colons, because clients derive an Event's name from its object's name, and names of RBAC objects may
    /// contain them.
    fn name_errors(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    /// Validates an Event. Only one with an `eventTime` must follow the conventions of `events.k8s.io`, because older
    /// clients use the fields in many ways.
    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root;
        let is_structured = !object["eventTime"].is_null();
        let involved_namespace = text(&object["involvedObject"], "namespace");
        let event_namespace = namespace_of(object);
        let is_same_namespace = match involved_namespace {
            "" => event_namespace == namespace::DEFAULT || event_namespace == namespace::SYSTEM,
            _ => involved_namespace == event_namespace,
        };
        if !is_same_namespace {
            report.invalid(
                &path.child("involvedObject.namespace"),
                involved_namespace,
                "does not match event.namespace",
            );
        }
        if !is_structured {
            return;
        }
        let report = report.ratcheted();
        report.name(
            &path.child("reportingComponent"),
            &object["reportingComponent"],
            names::qualified_name,
        );
        for (field, max) in
            [("reportingInstance", 128), ("action", 128), ("reason", 128), ("message", 1024)]
        {
            match text(object, field).len() {
                0 if field != "message" => report.required(&path.child(field), ""),
                length if length > max => {
                    report.invalid(
                        &path.child(field),
                        "",
                        &format!("can have at most {max} characters"),
                    );
                }
                _ => {}
            }
        }
    }

    fn validate_converted(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        validate_events_group(report.ratcheted(), object, old);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            string("Last Seen", "Time since the last occurrence."),
            string("Type", "Normal or Warning."),
            string("Reason", "Machine-readable reason."),
            string("Object", "Involved object."),
            string("Subobject", "Involved part of the object.").wide(),
            string("Source", "Reporting component.").wide(),
            string("Message", "Description of the event."),
            string("First Seen", "Time since the first occurrence.").wide(),
            string("Count", "Number of occurrences.").wide(),
            NAME.wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        cells(object, now)
    }
}

/// Applies the stricter rules of `events.k8s.io`, where only an Event's series and metadata can change.
fn validate_events_group(report: &mut Report, event: &Value, old: Option<&Value>) {
    const DEPRECATED: [&str; 4] = ["firstTimestamp", "lastTimestamp", "count", "source"];
    let path = Path::Root;
    let series = &event["series"];
    report.check_each(
        &path.child("metadata"),
        &event["metadata"],
        "finalizers",
        |report, path, name| {
            if old.is_none_or(|old| !items(&old["metadata"], "finalizers").contains(name)) {
                metadata::validate_finalizer_domain(report, path, name);
            }
        },
    );
    if !series.is_null() && old.is_none_or(|old| old["series"] != *series) {
        if series["count"].as_i64() < Some(2) {
            report.invalid(&path.child("series.count"), "", "should be at least 2");
        }
        if series["lastObservedTime"].is_null() {
            report.required(&path.child("series.lastObservedTime"), "");
        }
    }
    let is_unset = |value: &Value| {
        value.is_null() || value == "" || value == 0 || value.as_object().is_some_and(Map::is_empty)
    };
    if let Some(old) = old {
        let fields = [
            "involvedObject",
            "reason",
            "message",
            "type",
            "eventTime",
            "action",
            "related",
            "reportingComponent",
            "reportingInstance",
        ];
        for field in fields.into_iter().chain(DEPRECATED).filter(|field| {
            *field == "related" || !is_unset(&event[*field]) || !is_unset(&old[*field])
        }) {
            report.immutable(&path.child(field), &event[field], &old[field]);
        }
        return;
    }
    let name = text(&event["metadata"], "name");
    if !name.is_empty() {
        report.reasons(&path.child("metadata.name"), name, names::dns_subdomain(name));
    }
    if event["eventTime"].is_null() {
        report.required(&path.child("eventTime"), "");
    }
    if !matches!(text(event, "type"), "Normal" | "Warning") {
        report.invalid(&path.child("type"), text(event, "type"), "must be Normal or Warning");
    }
    for field in DEPRECATED.into_iter().filter(|field| !is_unset(&event[*field])) {
        report.invalid(&path.child(field), "", "needs to be unset");
    }
}

fn cells(object: &Value, now: Timestamp) -> Vec<Value> {
    let time_at = |path: &[&str]| str_at(object, path).and_then(time::parse_time);
    let event_time = time_at(&["eventTime"]);
    let first = time_at(&["firstTimestamp"]).or(event_time);
    let last =
        time_at(&["series", "lastObservedTime"]).or_else(|| time_at(&["lastTimestamp"])).or(first);
    let count = i64_at(object, &["series", "count"])
        .or_else(|| i64_at(object, &["count"]))
        .filter(|count| *count != 0);
    let kind = str_at(object, &["involvedObject", "kind"]).unwrap_or_default().to_lowercase();
    let involved = match str_at(object, &["involvedObject", "name"]).unwrap_or_default() {
        "" => kind,
        name => format!("{kind}/{name}"),
    };
    vec![
        Value::from(since(last, now)),
        text_cell(object, &["type"], ""),
        text_cell(object, &["reason"], ""),
        Value::from(involved),
        text_cell(object, &["involvedObject", "fieldPath"], ""),
        Value::from(format_source(object)),
        Value::from(str_at(object, &["message"]).unwrap_or_default().trim()),
        Value::from(since(first, now)),
        Value::from(count.unwrap_or(1)),
        name(object),
    ]
}

/// Formats an Event's source for a table, such as `kubelet, node1`.
fn format_source(event: &Value) -> String {
    let first_set = |path: &[&str], other: &str| {
        let value = str_at(event, path).filter(|text| !text.is_empty());
        value.or_else(|| str_at(event, &[other])).unwrap_or_default().to_owned()
    };
    let component = first_set(&["source", "component"], "reportingComponent");
    let host = first_set(&["source", "host"], "reportingInstance");
    if host.is_empty() { component } else { format!("{component}, {host}") }
}

/// The Event fields whose names differ between the two API groups, as (core name, `events.k8s.io` name).
const RENAMED: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];

/// Converts an `events.k8s.io/v1` Event to core/v1.
#[must_use]
pub fn to_core(event: &Value) -> Value {
    let mut core = convert(event, "v1", |name| {
        RENAMED.iter().find(|(_, renamed)| *renamed == name).map(|(core, _)| *core)
    });
    if derive_event_time(&core).is_some_and(|time| core["eventTime"] == time) {
        crate::object::ensure_map(&mut core).remove("eventTime");
    }
    core
}

/// Converts a core/v1 Event to `events.k8s.io/v1`.
#[must_use]
pub fn from_core(event: &Value) -> Value {
    let rename =
        |name: &str| RENAMED.iter().find(|(core, _)| *core == name).map(|(_, renamed)| *renamed);
    let mut converted = convert(event, "events.k8s.io/v1", rename);
    if event["eventTime"].is_null()
        && let Some(time) = derive_event_time(event)
    {
        converted["eventTime"] = time.into();
    }
    converted
}

/// The schema of `events.k8s.io` requires `eventTime`, and the Python client fails a whole list for one Event without
/// it. Events from a recorder, which sets `source` and `reportingInstance`, therefore show their first timestamp there.
/// An added microsecond tells it from an `eventTime` that the client set to the same second, which the conversion back
/// must keep.
fn derive_event_time(event: &Value) -> Option<String> {
    let first = time::parse_time(text(event, "firstTimestamp"))?;
    let first = first.checked_add(std::time::Duration::from_micros(1)).ok()?;
    (!text(event, "reportingInstance").is_empty()
        && !text(&event["source"], "component").is_empty())
    .then(|| format!("{first:.6}"))
}

fn convert(
    event: &Value,
    api_version: &str,
    renamed: impl Fn(&str) -> Option<&'static str>,
) -> Value {
    let mut converted = Map::new();
    for (name, value) in event.as_object().into_iter().flatten() {
        converted.insert(renamed(name).unwrap_or(name).to_owned(), value.clone());
    }
    converted.insert("apiVersion".to_owned(), Value::from(api_version));
    converted.insert("kind".to_owned(), Value::from("Event"));
    Value::Object(converted)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{from_core, to_core};
    use crate::resource::of;
    use crate::schema::{FieldValidation, check};

    #[test]
    fn event_conversion_between_groups_round_trips() {
        let core = json!({
            "apiVersion": "v1", "kind": "Event", "metadata": {"name": "e", "namespace": "n"},
            "involvedObject": {"kind": "Pod", "name": "p"}, "message": "m", "reason": "Killing", "type": "Normal", "count": 2,
            "source": {"component": "kubelet"}, "firstTimestamp": "2026-11-21T10:00:00Z", "lastTimestamp": "2026-11-21T10:00:01Z",
            "reportingComponent": "kubelet", "reportingInstance": "n1", "action": "a", "related": {"kind": "Node"},
            "eventTime": "2026-11-21T10:00:00.000000Z", "series": {"count": 2, "lastObservedTime": "2026-11-21T10:00:00.000000Z"},
        });
        let other = from_core(&core);
        assert_eq!(
            (&other["regarding"]["name"], &other["note"], &other["deprecatedCount"]),
            (&json!("p"), &json!("m"), &json!(2))
        );
        assert_eq!(to_core(&other), core);
        for (kind, event) in [("Event", core), ("events.k8s.io/Event", other)] {
            let decoded = check(&of(kind).kind, event.clone(), FieldValidation::Strict)
                .expect("known fields only");
            assert_eq!(decoded.object, event);
        }
    }

    #[test]
    fn recorded_event_has_an_event_time_only_in_the_events_group() {
        let core = serde_json::json!({"apiVersion": "v1", "kind": "Event", "firstTimestamp": "2026-01-02T03:04:05Z", "reportingInstance": "n1", "source": {"component": "kubelet"}});
        assert_eq!(from_core(&core)["eventTime"], "2026-01-02T03:04:05.000001Z");
        assert_eq!(to_core(&from_core(&core)), core);
    }
}
