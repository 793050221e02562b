//! PodDisruptionBudget (PDB): limits the concurrent voluntary disruptions of an application's pods.

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::int_or_string;
use crate::object::{at, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, age_cell, integer, name, number, string};
use crate::validation::{Path, Report, selector};
use crate::workload;

/// The API resource `poddisruptionbudgets.policy`.
pub const RESOURCE: GroupResource = GroupResource::new("policy", "poddisruptionbudgets");

const MERGE: &[MergeMarker] = &[("PodDisruptionBudgetStatus", "conditions", by("type"))];
const COUNTS: [&str; 4] =
    ["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        subresources: vec![Subresource::status()],
        has_generation: true,
        merge_markers: MERGE,
        unconditional_update: false,
        ..ResourceDefinition::new(RESOURCE, "PodDisruptionBudget", PodDisruptionBudget)
            .short(&["pdb"])
    }
}

struct PodDisruptionBudget;

impl Rules for PodDisruptionBudget {
    fn name_errors(&self, name: &str) -> Vec<String> {
        crate::names::path_segment(name)
    }

    fn prepare_create(&self, object: &mut Value) {
        let none = COUNTS.map(|count| (count.to_owned(), Value::from(0)));
        ensure_map(object).insert("status".to_owned(), Value::Object(none.into_iter().collect()));
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        let min_available = &spec["minAvailable"];
        let max_unavailable = &spec["maxUnavailable"];
        if !min_available.is_null() && !max_unavailable.is_null() {
            let detail = "minAvailable and maxUnavailable cannot be both set";
            report.invalid(&path, spec.clone(), detail);
        }
        for (field, amount) in
            [("minAvailable", min_available), ("maxUnavailable", max_unavailable)]
        {
            workload::validate_amount(report, &path.child(field), amount);
            if int_or_string::percentage(amount).is_some_and(|percent| percent > 100) {
                let detail = "must not be greater than 100%";
                report.invalid(&path.child(field), amount.clone(), detail);
            }
        }
        selector::validate_label_selector(report, &path.child("selector"), &spec["selector"]);
        report.one_of(
            &path.child("unhealthyPodEvictionPolicy"),
            &spec["unhealthyPodEvictionPolicy"],
            &["AlwaysAllow", "IfHealthyBudget"],
        );
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let path = Path::Root.child("status");
        report.ratcheted().standard_conditions(&path, &object["status"]);
        for count in COUNTS {
            report.not_negative(&path.child(count), at(object, &["status", count]));
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Min Available", "Minimum number of available pods."),
            string("Max Unavailable", "Maximum number of unavailable pods."),
            integer("Allowed Disruptions", "Number of pod disruptions currently allowed."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let amount = |field: &str| match at(object, &["spec", field]) {
            Value::Null => Value::from("N/A"),
            Value::String(percentage) => Value::from(percentage.as_str()),
            number => Value::from(number.to_string()),
        };
        vec![
            name(object),
            amount("minAvailable"),
            amount("maxUnavailable"),
            number(object, &["status", "disruptionsAllowed"]),
            age_cell(object, now),
        ]
    }
}
