//! Commands that run a campaign's cases. All except the fuzzer reuse the `make test` build, to avoid compile time.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Context as _;
use serde_json::Value;

/// A test command and the way it receives its case range.
pub(crate) enum Program {
    /// The simulator, with these leading arguments.
    Simulator(&'static [&'static str]),
    /// A test executable, a filter on its test names, and the variable that extends the run.
    Test(&'static str, &'static str, Variable),
    /// A subcommand that has one case.
    Suite(&'static str),
    /// A subcommand that takes `--first` and `--cases`.
    Numbered(&'static str),
    /// A target of the Makefile, which may read `SEED` and `MINUTES`.
    Make(&'static str),
}

/// The environment variable that passes the first case or the case count to a test.
pub(crate) enum Variable {
    First(&'static str),
    Cases(&'static str),
}

/// Build artifacts of `make campaign`.
#[derive(clap::Args)]
pub(crate) struct BuildArtifacts {
    /// The OS image directory.
    #[arg(long)]
    image: PathBuf,
    /// The `podium-sim` binary.
    #[arg(long)]
    simulator: PathBuf,
    /// Cargo's `--message-format json` output from building the tests.
    #[arg(long)]
    artifacts: PathBuf,
}

impl Program {
    /// The subcommand of `podium-e2e`, if this is one.
    pub(crate) fn subcommand(&self) -> Option<&'static str> {
        match self {
            Self::Suite(name) | Self::Numbered(name) => Some(name),
            Self::Simulator(_) | Self::Test(..) | Self::Make(_) => None,
        }
    }

    /// Builds the command that runs `cases` cases, starting at `first`.
    pub(crate) fn command(
        &self,
        built: &BuildArtifacts,
        first: u64,
        cases: u64,
    ) -> anyhow::Result<Command> {
        let (first, cases) = (first.to_string(), cases.to_string());
        let mut command = Command::new(match self {
            Self::Simulator(_) => built.simulator.clone(),
            Self::Test(name, ..) => built.find(name)?,
            Self::Suite(_) | Self::Numbered(_) => built.find("podium-e2e")?,
            Self::Make(_) => "make".into(),
        });
        command.env("PODIUM_IMAGE", &built.image).args(self.subcommand());
        match self {
            Self::Simulator(words) => {
                command.args(*words).args(["--first", &first, "--seeds", &cases])
            }
            Self::Test(_, filter, Variable::First(name)) => {
                command.args([filter, "--nocapture"]).env(name, first)
            }
            Self::Test(_, filter, Variable::Cases(name)) => {
                command.args([filter, "--nocapture"]).env(name, cases)
            }
            Self::Suite(_) => &mut command,
            Self::Numbered(_) => command.args(["--first", &first, "--cases", &cases]),
            Self::Make(target) => {
                command.args([*target, &format!("SEED={first}"), &format!("MINUTES={cases}")])
            }
        };
        Ok(command)
    }
}

impl BuildArtifacts {
    fn find(&self, name: &str) -> anyhow::Result<PathBuf> {
        let file = self.artifacts.display();
        let said = std::fs::read_to_string(&self.artifacts).with_context(|| file.to_string())?;
        let all = said.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let mut named = all.filter(|artifact| artifact["target"]["name"] == name);
        let found = named.find_map(|artifact| artifact["executable"].as_str().map(PathBuf::from));
        found.with_context(|| format!("{file} names no program {name}"))
    }
}
