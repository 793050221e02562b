//! Helpers that run build host tools, used for formats that are not worth reimplementing.

use std::process::Command;

use anyhow::{Context as _, ensure};

/// tar options for reproducible archives, without owners or timestamps.
pub(crate) const TAR_REPRODUCIBLE: [&str; 6] = [
    "--sort=name",
    "--mtime=@0",
    "--owner=0",
    "--group=0",
    "--numeric-owner",
    "--mode=u=rwX,go=rX",
];

/// Runs a tool from the Debian `package` to completion.
pub(crate) fn run(package: &str, command: &mut Command) -> anyhow::Result<()> {
    capture(package, command).map(drop)
}

/// Runs a tool to completion and returns its standard output.
pub(crate) fn capture(package: &str, command: &mut Command) -> anyhow::Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("running {name} (package {package})"))?;
    ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
