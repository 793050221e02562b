//! Child processes whose failure is an error.

use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

pub(crate) fn run(command: &mut Command) -> anyhow::Result<()> {
    capture(command.stdin(Stdio::inherit()).stdout(Stdio::inherit())).map(drop)
}

/// Returns the command's standard output.
pub(crate) fn capture(command: &mut Command) -> anyhow::Result<String> {
    let program = command.get_program().display().to_string();
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot start {program}"))?;
    ensure!(output.status.success(), "{program} failed ({})", output.status);
    Ok(String::from_utf8(output.stdout)?)
}
