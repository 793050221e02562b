//! A Trouble, as commands read it.

use serde::Deserialize;

use super::Metadata;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Trouble {
    pub(crate) metadata: Metadata,
    pub(crate) about: Subject,
    pub(crate) severity: String,
    pub(crate) reason: String,
    pub(crate) cause: String,
    pub(crate) next: String,
    pub(crate) also_affects: Vec<String>,
    pub(crate) acknowledged: bool,
    pub(crate) changes: Vec<String>,
    pub(crate) log: Option<Log>,
    pub(crate) related: Vec<Trouble>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Subject {
    pub(crate) kind: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Log {
    pub(crate) pod: String,
    pub(crate) container: String,
    pub(crate) previous: bool,
    /// Added by `podium why`. `None` if the log was not read.
    pub(crate) lines: Option<Vec<String>>,
}

impl Trouble {
    /// Whether the object is only waiting, which does not count as a problem.
    pub(crate) fn is_waiting(&self) -> bool {
        self.severity == "Waiting"
    }
}
