//! PriorityLevelConfiguration (API Priority and Fairness): a share of the API server's concurrency, and whether excess
//! requests are queued or rejected.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::builtin::{self, CATCH_ALL, EXEMPT};
use crate::GroupResource;
use crate::defaults::{nonzero, set_default};
use crate::object::{self, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{self, AGE, Column, NAME, NONE, age_cell, name, string};
use crate::validation::{Path, Report, text};

/// The API resource `prioritylevelconfigurations.flowcontrol.apiserver.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations");

const MERGE: &[MergeMarker] = &[("PriorityLevelConfigurationStatus", "conditions", by("type"))];
const QUEUING: &str = "/spec/limited/limitResponse/queuing";
/// Maximum number of queues, as in Kubernetes. A queue takes no memory while it is not used.
const MOST_QUEUES: i64 = 10_000_000;
/// Maximum bits of entropy that choosing a flow's queues may need. Shuffle sharding derives them from one hash, which
/// is uniform only up to this size.
const HAND_BITS: f64 = 60.0;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        has_generation: true,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "PriorityLevelConfiguration", PriorityLevel)
    }
}

struct PriorityLevel;

impl Rules for PriorityLevel {
    fn metadata_of_status(&self) -> &'static [&'static str] {
        &[]
    }

    fn set_defaults(&self, object: &mut Value) {
        for (part, shares) in [("/spec/limited", 30), ("/spec/exempt", 0)] {
            if let Some(part) = object.pointer_mut(part).and_then(Value::as_object_mut) {
                set_default(part, "nominalConcurrencyShares", shares);
                set_default(part, "lendablePercent", 0);
            }
        }
        if let Some(queuing) = object.pointer_mut(QUEUING).and_then(Value::as_object_mut) {
            nonzero(queuing, "queues", 64);
            nonzero(queuing, "handSize", 8);
            nonzero(queuing, "queueLengthLimit", 50);
        }
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({}));
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        let kind = text(spec, "type");
        if (object::name(object) == EXEMPT) != (kind == "Exempt") {
            let detail = "must be 'Exempt' if and only if `name` is 'exempt'";
            report.invalid(&path.child("type"), kind, detail);
        }
        let (type_field, other_field) = match kind {
            "Exempt" => ("exempt", "limited"),
            "Limited" => ("limited", "exempt"),
            _ => return report.one_of(&path.child("type"), &json!(kind), &["Exempt", "Limited"]),
        };
        if !spec[other_field].is_null() {
            report
                .forbidden(&path.child(other_field), &format!("must be nil if the type is {kind}"));
        }
        let path = path.child(type_field);
        let settings = &spec[type_field];
        for field in ["nominalConcurrencyShares", "borrowingLimitPercent"] {
            report.not_negative(&path.child(field), &settings[field]);
        }
        if let Some(percent) =
            settings["lendablePercent"].as_i64().filter(|percent| !(0..=100).contains(percent))
        {
            let detail = "must be between 0 and 100, inclusive";
            report.invalid(&path.child("lendablePercent"), percent, detail);
        }
        match (kind, settings.is_null()) {
            ("Limited", true) => report.required(&path, "must not be empty when type is Limited"),
            ("Limited", false) => {
                validate_limit_response(
                    report,
                    &path.child("limitResponse"),
                    &settings["limitResponse"],
                );
            }
            _ => {}
        }
        if object::name(object) == CATCH_ALL {
            builtin::check_fixed(report, object, &builtin::levels());
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        builtin::check_conditions(report, object);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Type", "Limited or Exempt."),
            string("NominalConcurrencyShares", "Share of the server's concurrency limit."),
            string("Queues", "Number of queues."),
            string("HandSize", "Number of queues that one flow may use."),
            string("QueueLengthLimit", "Maximum number of waiting requests per queue."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let cell = |pointer: &str| object.pointer(pointer).cloned().unwrap_or_else(|| json!(NONE));
        vec![
            name(object),
            table::text(object, &["spec", "type"], ""),
            cell("/spec/limited/nominalConcurrencyShares"),
            cell(&format!("{QUEUING}/queues")),
            cell(&format!("{QUEUING}/handSize")),
            cell(&format!("{QUEUING}/queueLengthLimit")),
            age_cell(object, now),
        ]
    }
}

fn validate_limit_response(report: &mut Report, path: &Path<'_>, response: &Value) {
    let queuing_path = path.child("queuing");
    let queuing = &response["queuing"];
    match (text(response, "type"), queuing.is_null()) {
        ("Reject", true) => {}
        ("Reject", false) => {
            report
                .forbidden(&queuing_path, "must be nil if limited.limitResponse.type is not Queue");
        }
        ("Queue", true) => {
            report.required(
                &queuing_path,
                "must not be empty if limited.limitResponse.type is Queue",
            );
        }
        ("Queue", false) => validate_queuing(report, &queuing_path, queuing),
        (other, _) => {
            report.not_supported(&path.child("type"), &json!(other), &["Queue", "Reject"]);
        }
    }
}

/// Checks that the number of queues and the hand size allow shuffle sharding.
fn validate_queuing(report: &mut Report, path: &Path<'_>, queuing: &Value) {
    for field in ["queues", "handSize", "queueLengthLimit"] {
        report.positive(&path.child(field), &queuing[field]);
    }
    let [queues, hand_size] =
        ["queues", "handSize"].map(|field| queuing[field].as_i64().unwrap_or_default());
    let bits = ((queues as f64).log2() * hand_size as f64).ceil();
    if queues > MOST_QUEUES {
        let detail = format!("must not be greater than {MOST_QUEUES}");
        report.invalid(&path.child("queues"), queues, &detail);
    } else if hand_size > queues {
        let detail = format!("should not be greater than queues ({queues})");
        report.invalid(&path.child("handSize"), hand_size, &detail);
    } else if bits > HAND_BITS {
        let detail = format!(
            "required entropy bits of deckSize {queues} and handSize {hand_size} should not be greater than {HAND_BITS}"
        );
        report.invalid(&path.child("handSize"), hand_size, &detail);
    }
}
