//! Which standard counts where: levels, versions, and the labels that name them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use podium_types::validation::{Cause, CauseReason};

pub use crate::pipeline::admission_chain::Level;

const LABEL: &str = "pod-security.kubernetes.io/";

/// A version of the standard, as Kubernetes counts them: `v1.36`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    Minor(u32),
    Latest,
}

/// A level as some version has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Standard {
    pub(super) level: Level,
    pub(super) version: Version,
}

/// What a namespace asks of its pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Policy {
    /// Others are refused.
    pub(super) enforce: Standard,
    /// Others are written down.
    pub(super) audit: Standard,
    /// For others there is a warning.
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

    /// Whether it may refuse pods that the other has let in.
    pub(super) fn may_refuse_more_than(self, other: Self) -> bool {
        let is_laxer = self.version == other.version && self.level <= other.level;
        self.level != Level::Privileged && !is_laxer
    }
}

/// `restricted:v1.36`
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
    /// What labels say, and what is wrong with them. Where they make no sense, pods have to keep to the strictest standard, and nobody
    /// is warned.
    pub(super) fn read(labels: &BTreeMap<String, String>, otherwise: Level) -> (Self, Vec<Cause>) {
        let mut causes = Vec::new();
        let mut policy = Self {
            enforce: Standard::latest(otherwise),
            audit: Standard::latest(Level::Privileged),
            warn: Standard::latest(Level::Privileged),
        };
        let mut levels = [None; 3];
        let modes = [
            ("enforce", &mut policy.enforce, Level::Restricted),
            ("audit", &mut policy.audit, Level::Privileged),
            ("warn", &mut policy.warn, Level::Privileged),
        ];
        for ((mode, standard, in_doubt), level) in modes.into_iter().zip(&mut levels) {
            *level = read::<Level>(labels, mode, &mut causes);
            if let Some(level) = *level {
                standard.level = level.unwrap_or(in_doubt);
            }
            let version = read::<Version>(labels, &format!("{mode}-version"), &mut causes);
            standard.version = version.flatten().unwrap_or(Version::Latest);
        }
        // Who is strict with pods wants to hear of templates, too.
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

/// A label's value: `None` without the label, and `Some(None)` if it makes no sense.
fn read<Meant: FromStr<Err = &'static str>>(
    labels: &BTreeMap<String, String>,
    label: &str,
    causes: &mut Vec<Cause>,
) -> Option<Option<Meant>> {
    let label = format!("{LABEL}{label}");
    let text = labels.get(&label)?;
    let complain = |why: &'static str| {
        causes.push(Cause {
            reason: CauseReason::Invalid,
            field: format!("metadata.labels[{label}]"),
            message: format!("Invalid value: {text:?}: {why}"),
        });
    };
    Some(text.parse().map_err(complain).ok())
}
