//! Trouble, our own kind: `podium.dev/v1`. What is wrong with an object, why, and what to do next.
//!
//! None is stored: they are found when somebody reads them (`podium_diagnostics`). Those of the whole cluster are in `kube-system`.

use jiff::Timestamp;
use serde_json::Value;

use crate::GroupResource;
use crate::names;
use crate::resource::{ResourceDefinition, ReviewKind, Rules, Verb};
use crate::selector::Field;
use crate::table::{Column, NAME, NONE, integer, name, number, since, string, text};
use crate::time::time_of;

/// `troubles.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "troubles");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let fields = ["severity", "reason", "about.kind", "about.name"];
    ResourceDefinition {
        verbs: &[Verb::Get, Verb::List],
        question: Some(ReviewKind::Trouble),
        ..ResourceDefinition::new(RESOURCE, "Trouble", Trouble)
    }
    .selectable(fields.into_iter().map(Field::path).collect())
}

struct Trouble;

impl Rules for Trouble {
    /// A kind and the name of an object are longer than a name may be.
    fn name_reasons(&self, name: &str) -> Vec<String> {
        names::path_segment(name)
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Severity", "Critical, Warning, Waiting or Fine."),
            string("Reason", "The cause in one word."),
            integer("Affected", "How many pods or machines have it."),
            string("Since", "For how long it has been so."),
            string("Cause", "What is wrong, in one sentence."),
            string("Next", "What to do.").wide(),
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
