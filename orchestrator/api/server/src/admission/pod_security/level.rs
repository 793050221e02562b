//! Pod Security levels and versions, and the namespace labels that select them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use podium_types::validation::{Cause, CauseReason};

pub use crate::pipeline::admission_chain::Level;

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

impl FromStr for Version {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text == "latest" {
            return Ok(Self::Latest);
        }
        let minor = text.strip_prefix("v1.").filter(|it| it.bytes().all(|it| it.is_ascii_digit()));
        let minor = minor.filter(|minor| *minor == "0" || !minor.starts_with('0'));
        let minor = minor.and_then(|minor| minor.parse().ok()).map(Self::Minor);
        minor.ok_or("must be \"latest\" or \"v1.x\"")
    }
}

impl Standard {
    fn latest(level: Level) -> Self {
        Self { level, version: Version::Latest }
    }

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
    /// Parses namespace labels into a policy and validation errors. An invalid label means the strictest standard for `enforce`, and no
    /// warnings for `warn`.
    pub(super) fn read(
        labels: &BTreeMap<String, String>,
        default_level: Level,
    ) -> (Self, Vec<Cause>) {
        let mut causes = Vec::new();
        let mut policy = Self {
            enforce: Standard::latest(default_level),
            audit: Standard::latest(Level::Privileged),
            warn: Standard::latest(Level::Privileged),
        };
        let mut levels = [None; 3];
        let modes = [
            ("enforce", &mut policy.enforce, Level::Restricted),
            ("audit", &mut policy.audit, Level::Privileged),
            ("warn", &mut policy.warn, Level::Privileged),
        ];
        for ((mode, standard, fallback), level) in modes.into_iter().zip(&mut levels) {
            *level = read::<Level>(labels, mode, &mut causes);
            if let Some(level) = *level {
                standard.level = level.unwrap_or(fallback);
            }
            let version = read::<Version>(labels, &format!("{mode}-version"), &mut causes);
            standard.version = version.flatten().unwrap_or(Version::Latest);
        }
        // `warn` defaults to the enforced level, so that violating templates are reported.
        if let [Some(Some(enforced)), _, None] = levels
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

/// Parses a label: `None` if it is absent, `Some(None)` if it is invalid.
fn read<Meant: FromStr<Err = &'static str>>(
    labels: &BTreeMap<String, String>,
    label: &str,
    causes: &mut Vec<Cause>,
) -> Option<Option<Meant>> {
    let label = format!("{LABEL}{label}");
    let text = labels.get(&label)?;
    let report_invalid = |why: &'static str| {
        causes.push(Cause {
            reason: CauseReason::Invalid,
            field: format!("metadata.labels[{label}]"),
            message: format!("Invalid value: {text:?}: {why}"),
        });
    };
    Some(text.parse().map_err(report_invalid).ok())
}
