//! Programs of the building machine, for formats that they keep better than we would.

use std::process::Command;

use anyhow::{Context as _, ensure};

/// Runs one of Debian's `package` to its end.
pub(crate) fn run(package: &str, command: &mut Command) -> anyhow::Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("running {name} (package {package})"))?;
    ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
