//! Exit codes: what a script can tell of a command without reading its words.
//!
//! An error is code 1 unless something in its chain was made by [`ExitReason::because`]. The numbers are promised in docs/podium.md: they are
//! only ever added to.

use std::fmt;

/// For `--help` and the manual.
pub const HELP: &str = "\
Exit codes:
  0  done
  1  failed
  2  the command line is wrong
  3  no cluster is reached
  4  not signed in, or not allowed
  5  what was named is not there
  6  the cluster has answered, and something is wrong with it
  7  not done in time; it may still happen";

/// Why a command ends without success.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// For a reason that has no code of its own.
    Failed = 1,
    /// The command line is wrong; clap says the same.
    Usage = 2,
    /// No cluster is named, or it does not answer.
    Unreachable = 3,
    /// The cluster does not know who asks, or does not let them.
    Denied = 4,
    /// What was named is not there.
    NotFound = 5,
    /// The command has worked, and what it looked at is not well.
    Trouble = 6,
    /// What was waited for has not happened yet.
    Late = 7,
}

impl ExitReason {
    /// An error with this code. Without words nothing is printed: the command has said it all.
    pub fn because(self, words: impl Into<String>) -> anyhow::Error {
        anyhow::Error::new(Failure { exit: self, words: words.into() })
    }

    /// The code of an error.
    pub fn of(error: &anyhow::Error) -> Self {
        let failure = error.chain().find_map(|cause| cause.downcast_ref::<Failure>());
        failure.map_or(Self::Failed, |failure| failure.exit)
    }
}

#[derive(Debug)]
struct Failure {
    exit: ExitReason,
    words: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.words)
    }
}

impl std::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_is_found_under_any_context() {
        let error = ExitReason::Denied.because("no").context("read n2").context("replace");
        assert_eq!(ExitReason::of(&error), ExitReason::Denied);
        assert_eq!(format!("{error:#}"), "replace: read n2: no");
        assert_eq!(ExitReason::of(&anyhow::anyhow!("no")), ExitReason::Failed);
    }
}
