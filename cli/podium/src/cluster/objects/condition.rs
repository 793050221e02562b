//! Status conditions, as commands read them.

use serde::Deserialize;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub(crate) struct Conditions(Vec<Condition>);

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Condition {
    pub(crate) r#type: String,
    pub(crate) status: String,
    pub(crate) message: String,
    reason: String,
}

impl Conditions {
    pub(crate) fn first(&self) -> Option<&Condition> {
        self.0.first()
    }

    pub(crate) fn is_true(&self, r#type: &str) -> bool {
        self.0.iter().any(|condition| condition.r#type == r#type && condition.is_true())
    }

    pub(crate) fn has_reason(&self, reason: &str) -> bool {
        self.0.iter().any(|condition| condition.reason == reason)
    }
}

impl Condition {
    pub(crate) fn is_true(&self) -> bool {
        self.status == "True"
    }
}
