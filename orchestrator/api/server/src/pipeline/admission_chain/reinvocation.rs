//! Who changes an object is asked once. If any of them did, there is a second round: for the stages that are built in, and for those
//! with `reinvocationPolicy: IfNeeded` behind whom it was changed.

use std::collections::BTreeMap;

use serde_json::Value;

/// See the module. Names are of whoever is asked, and no two have the same.
#[derive(Debug, Default)]
pub struct Reinvocation {
    is_second: bool,
    has_changed: bool,
    /// The object as each left it who wants to be asked again.
    left: BTreeMap<String, Value>,
}

impl Reinvocation {
    /// Whether somebody is to be asked now, if the request is for them.
    #[must_use]
    pub fn is_due(&self, name: &str, object: &Value) -> bool {
        !self.is_second || self.left.get(name).is_some_and(|left| left != object)
    }

    /// Notes that somebody who wants to be asked again has been asked, and what they left.
    pub fn ask_again(&mut self, name: &str, object: &Value) {
        if !self.is_second {
            self.left.insert(name.to_owned(), object.clone());
        }
    }

    pub(crate) fn note_change(&mut self) {
        self.has_changed = true;
    }

    /// Ends a round, and says whether there is another.
    pub(crate) fn goes_on(&mut self) -> bool {
        self.has_changed && !std::mem::replace(&mut self.is_second, true)
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed
    }
}
