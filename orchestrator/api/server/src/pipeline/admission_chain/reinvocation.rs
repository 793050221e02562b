//! Reinvocation of mutating admission. If a webhook or policy mutates the object, a second round follows. It runs the
//! built-in plugins again, and each webhook or policy with `reinvocationPolicy: IfNeeded` if the object changed after
//! its first call.

use std::collections::BTreeMap;

use serde_json::Value;

/// Tracks which mutating webhooks and policies must be called again, by their unique names.
#[derive(Debug, Default)]
pub struct Reinvocation {
    is_second: bool,
    has_changed: bool,
    /// The first-round output of each reinvocable webhook or policy.
    outputs: BTreeMap<String, Value>,
}

impl Reinvocation {
    /// Returns true if the named webhook or policy should run in this round.
    #[must_use]
    pub fn is_due(&self, name: &str, object: &Value) -> bool {
        !self.is_second || self.outputs.get(name).is_some_and(|outputs| outputs != object)
    }

    /// Records the output of a reinvocable webhook or policy.
    pub fn record_output(&mut self, name: &str, object: &Value) {
        if !self.is_second {
            self.outputs.insert(name.to_owned(), object.clone());
        }
    }

    pub(crate) fn note_change(&mut self) {
        self.has_changed = true;
    }

    /// Finishes a round and returns true if another is needed.
    pub(crate) fn needs_reinvocation(&mut self) -> bool {
        self.has_changed && !std::mem::replace(&mut self.is_second, true)
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed
    }
}
