//! Confirmation prompts.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use clap::Args;
use podium_client::exit::ExitReason;

use crate::progress;

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Confirmation {
    /// Do not ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

impl Confirmation {
    pub(crate) fn is_given(self) -> bool {
        self.yes
    }

    /// Asks before continuing. Without a terminal, `--yes` is required.
    pub(crate) fn require(self, question: &str) -> anyhow::Result<()> {
        if self.yes {
            return Ok(());
        }
        // Standard input may be a file that the command has read.
        let needs_terminal = std::io::stderr().is_terminal() && !is_interactive();
        let terminal = if needs_terminal { std::fs::File::open("/dev/tty").ok() } else { None };
        if !is_interactive() && terminal.is_none() {
            return Err(ExitReason::Usage
                .because("nothing was changed: there is no terminal to ask on, so pass --yes"));
        }
        write!(std::io::stderr(), "{question} [y/N] ")?;
        let mut answer = String::new();
        match terminal {
            Some(terminal) => std::io::BufReader::new(terminal).read_line(&mut answer)?,
            None => std::io::stdin().read_line(&mut answer)?,
        };
        anyhow::ensure!(
            ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str()),
            "nothing was changed"
        );
        Ok(())
    }

    /// Prints what will be lost, and asks on a terminal. A script continues.
    pub(crate) fn warn(self, losses: &[String]) -> anyhow::Result<()> {
        for loss in losses {
            progress::note(format!("podium: warning: {loss}"));
        }
        if losses.is_empty() || !is_interactive() { Ok(()) } else { self.require("Continue?") }
    }
}

fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}
