//! Trouble (`podium.dev/v1`): a read-only diagnosis of another object, with the problem, its cause and a remedy.
//! `podium why` and the dashboard show Troubles.
//!
//! Troubles are not stored; `podium_diagnostics` computes them on read. Those about cluster-scoped objects are in
//! `kube-system`.

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::names;
use crate::resource::{ResourceDefinition, ReviewKind, Rules, SystemWrites, Verb};
use crate::selector::Field;
use crate::table::{Column, NAME, NONE, integer, name, number, since, string, text};
use crate::time::time_of;

/// The API resource `troubles.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "troubles");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let fields = ["severity", "reason", "about.kind", "about.name"];
    ResourceDefinition {
        verbs: &[Verb::Get, Verb::List],
        review_kind: Some(ReviewKind::Trouble),
        system_writes: Some(SystemWrites::Admitted),
        ..ResourceDefinition::new(RESOURCE, "Trouble", Trouble)
    }
    .selectable(fields.into_iter().map(Field::path).collect())
}

struct Trouble;

impl Rules for Trouble {
    /// Allows long names, because a Trouble's name joins a kind and an object name and can exceed the usual limit.
    fn name_errors(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Severity", "Critical, Warning, Waiting or Fine."),
            string("Reason", "Machine-readable cause."),
            integer("Affected", "Number of affected pods or machines."),
            string("Since", "Time since the problem began."),
            string("Cause", "One-sentence description of the problem."),
            string("Next", "Suggested remedy.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![
            name(object),
            text(object, &["severity"], NONE),
            text(object, &["reason"], NONE),
            number(object, &["affected"]),
            Value::from(since(time_of(&object["since"]), now)),
            text(object, &["cause"], NONE),
            text(object, &["next"], NONE),
        ]
    }
}
