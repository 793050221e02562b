//! Pod Security levels and versions, and the namespace labels that select them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use podium_types::validation::{Cause, CauseReason};

pub use crate::pipeline::admission_chain::{Level, UnknownLevel};

const LABEL: &str = "pod-security.kubernetes.io/";

/// A Pod Security Standards version, such as `v1.36`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    Minor(u32),
    Latest,
}

/// A Pod Security level at a specific version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Standard {
    pub(super) level: Level,
    pub(super) version: Version,
}

/// A namespace's Pod Security policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Policy {
    /// The standard whose violation causes a pod to be rejected.
    pub(super) enforce: Standard,
    /// The standard whose violations are recorded in the audit log.
    pub(super) audit: Standard,
    /// The standard whose violations produce a warning.
    pub(super) warn: Standard,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be \"latest\" or \"v1.x\"")]
pub(super) struct InvalidVersion;

impl FromStr for Version {
    type Err = InvalidVersion;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "latest" {
            return Ok(Self::Latest);
        }
        let minor = text
            .strip_prefix("v1.")
            .filter(|minor| minor.bytes().all(|byte| byte.is_ascii_digit()));
        let minor = minor.filter(|minor| *minor == "0" || !minor.starts_with('0'));
        let minor = minor.and_then(|minor| minor.parse().ok()).map(Self::Minor);
        minor.ok_or(InvalidVersion)
    }
}

impl Standard {
    /// Returns true if this standard may reject pods that `other` admits.
    pub(super) fn may_refuse_more_than(self, other: Self) -> bool {
        let is_laxer = self.version == other.version && self.level <= other.level;
        self.level != Level::Privileged && !is_laxer
    }
}

/// Formats as `LEVEL:VERSION`, such as `restricted:v1.36`.
impl fmt::Display for Standard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.level.as_str())?;
        match self.version {
            Version::Latest => f.write_str(":latest"),
            Version::Minor(minor) => write!(f, ":v1.{minor}"),
        }
    }
}

impl Policy {
    /// Parses namespace labels into a policy and validation errors. An invalid label means the strictest standard for
    /// `enforce`, and no warnings for `warn`.
    pub(super) fn read(
        labels: &BTreeMap<String, String>,
        default_level: Level,
    ) -> (Self, Vec<Cause>) {
        let mut causes = Vec::new();
        let (enforce_label, enforce) =
            read_mode(labels, "enforce", default_level, Level::Restricted, &mut causes);
        let (_, audit) =
            read_mode(labels, "audit", Level::Privileged, Level::Privileged, &mut causes);
        let (warn_label, warn) =
            read_mode(labels, "warn", Level::Privileged, Level::Privileged, &mut causes);
        let mut policy = Self { enforce, audit, warn };
        // `warn` defaults to the enforced level, so that violating templates are reported.
        if let (Label::Valid(enforced), Label::Absent) = (enforce_label, warn_label)
            && enforced > policy.warn.level
        {
            policy.warn.level = enforced;
            if !labels.contains_key(&format!("{LABEL}warn-version")) {
                policy.warn.version = policy.enforce.version;
            }
        }
        (policy, causes)
    }
}

/// The state of a namespace label.
#[derive(Clone, Copy)]
enum Label<T> {
    Absent,
    Invalid,
    Valid(T),
}

/// Parses the level and version labels of one mode, such as `enforce`. Returns the level label and the resulting
/// standard.
fn read_mode(
    labels: &BTreeMap<String, String>,
    mode: &str,
    if_absent: Level,
    if_invalid: Level,
    causes: &mut Vec<Cause>,
) -> (Label<Level>, Standard) {
    let level_label = read_label(labels, mode, causes);
    let level = match level_label {
        Label::Absent => if_absent,
        Label::Invalid => if_invalid,
        Label::Valid(level) => level,
    };
    let version = match read_label(labels, &format!("{mode}-version"), causes) {
        Label::Absent | Label::Invalid => Version::Latest,
        Label::Valid(version) => version,
    };
    (level_label, Standard { level, version })
}

/// Parses a Pod Security label, and adds a cause if it is invalid.
fn read_label<T: FromStr<Err: fmt::Display>>(
    labels: &BTreeMap<String, String>,
    name: &str,
    causes: &mut Vec<Cause>,
) -> Label<T> {
    let label = format!("{LABEL}{name}");
    let Some(text) = labels.get(&label) else { return Label::Absent };
    match text.parse() {
        Ok(value) => Label::Valid(value),
        Err(error) => {
            causes.push(Cause {
                reason: CauseReason::Invalid,
                field: format!("metadata.labels[{label}]"),
                message: format!("Invalid value: {text:?}: {error}"),
            });
            Label::Invalid
        }
    }
}
