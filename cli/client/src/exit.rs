//! Exit codes of the `podium` command.
//!
//! An error maps to code 1 unless its chain contains an error from [`ExitReason::because`]. The codes are a documented
//! interface: new ones may be added, existing ones never change.

use std::fmt;

/// The exit code table for `--help` and the man pages.
pub const HELP: &str = "Exit codes:\n  0  success\n  1  general failure\n  2  invalid command line\n  3  no cluster is reachable\n  4  not authenticated or not authorized\n  5  object not found\n  6  the cluster is reachable but unhealthy\n  7  timed out; the operation may still complete";

/// The category of a command failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// A failure without a more specific code.
    Failed = 1,
    /// The command line is invalid. clap uses the same code.
    Usage = 2,
    /// No cluster is selected, or the cluster does not respond.
    Unreachable = 3,
    /// Authentication or authorization failed.
    Denied = 4,
    /// The named object does not exist.
    NotFound = 5,
    /// The command succeeded and found a problem in the cluster.
    Trouble = 6,
    /// A wait timed out.
    Late = 7,
}

impl ExitReason {
    /// Creates an error with this exit code. An empty message prints nothing, for commands that already reported the
    /// failure.
    pub fn because(self, message: impl Into<String>) -> anyhow::Error {
        anyhow::Error::new(Failure { reason: self, message: message.into() })
    }

    /// Returns the exit code for an error.
    pub fn of(error: &anyhow::Error) -> Self {
        let failure = error.chain().find_map(|cause| cause.downcast_ref::<Failure>());
        failure.map_or(Self::Failed, |failure| failure.reason)
    }
}

#[derive(Debug)]
struct Failure {
    reason: ExitReason,
    message: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_is_found_under_error_context() {
        let error = ExitReason::Denied.because("no").context("read n2").context("replace");
        assert_eq!(ExitReason::of(&error), ExitReason::Denied);
        assert_eq!(format!("{error:#}"), "replace: read n2: no");
        assert_eq!(ExitReason::of(&anyhow::anyhow!("no")), ExitReason::Failed);
    }
}
