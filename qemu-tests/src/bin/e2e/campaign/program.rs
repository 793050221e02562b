//! Commands that run a campaign's cases. All except the fuzzer reuse the `make test` build, to avoid compile time.

use std::path::Path;
use std::process::Command;

use super::Suite;

/// A test command and the way it receives its case range.
pub(crate) enum Program {
    /// The simulator, with these leading arguments.
    Simulator(&'static [&'static str]),
    /// A nextest filter for tests outside `vm::suites`, and the variable that extends their run.
    Tests(&'static str, Variable),
    /// The module of `vm::suites` with the suite's name, which has one case.
    Suite,
    /// The same, for a suite that reads `PODIUM_FIRST_CASE` and `PODIUM_CASES`.
    Numbered,
    /// A target of the Makefile, which may read `SEED` and `MINUTES`.
    Make(&'static str),
    /// Parts of `make test-full`, which may read `SEED`.
    Parts(&'static str),
}

/// The environment variable that passes the first case or the case count to a test.
pub(crate) enum Variable {
    First(&'static str),
    Cases(&'static str),
}

impl Suite {
    /// Builds the command that runs one round, starting at the case `first`.
    pub(super) fn command(&self, simulator: &Path, first: u64) -> Command {
        let cases = self.round;
        let only = format!("ONLY={}", self.name);
        match self.program {
            Program::Simulator(arguments) => {
                let mut command = Command::new(simulator);
                command.args(arguments);
                command.args(["--first", &first.to_string(), "--seeds", &cases.to_string()]);
                command
            }
            Program::Tests(filter, Variable::First(name)) => {
                make("suite", &[format!("SUITE_TESTS={filter}"), format!("{name}={first}")])
            }
            Program::Tests(filter, Variable::Cases(name)) => {
                make("suite", &[format!("SUITE_TESTS={filter}"), format!("{name}={cases}")])
            }
            Program::Suite => make("suite", &[only]),
            Program::Numbered => make(
                "suite",
                &[only, format!("PODIUM_FIRST_CASE={first}"), format!("PODIUM_CASES={cases}")],
            ),
            Program::Parts(parts) => {
                make("test-full", &[format!("PARTS={parts}"), format!("SEED={first}")])
            }
            Program::Make(target) => {
                make(target, &[format!("SEED={first}"), format!("MINUTES={cases}")])
            }
        }
    }
}

fn make(target: &str, variables: &[String]) -> Command {
    let mut command = Command::new("make");
    // `make campaign` has run `suite-build`. Its own `ONLY` would be inherited, and would filter the target's tests.
    command.args(["--assume-old=suite-build", target, "ONLY="]).args(variables);
    command
}
