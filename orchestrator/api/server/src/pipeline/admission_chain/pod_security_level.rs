//! The levels of the Pod Security Standards.

use std::str::FromStr;

/// How little pods may ask of a machine. Each level has the rules of the one before.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// They may ask for everything.
    #[default]
    Privileged,
    /// Nothing by which a pod is known to get hold of the machine.
    Baseline,
    /// What pods should do with: no root, no rights, few sorts of volumes.
    Restricted,
}

impl Level {
    /// As labels and the machine config have it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

impl FromStr for Level {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let all = [Self::Privileged, Self::Baseline, Self::Restricted];
        let found = all.into_iter().find(|level| level.as_str() == text);
        found.ok_or("must be one of privileged, baseline, restricted")
    }
}
