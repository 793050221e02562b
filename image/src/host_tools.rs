//! Programs of the building machine, for formats that they keep better than we would.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};

/// With these, an archive says nothing of who has made it, and when.
pub(crate) const TAR_ALIKE: [&str; 6] = [
    "--sort=name",
    "--mtime=@0",
    "--owner=0",
    "--group=0",
    "--numeric-owner",
    "--mode=u=rwX,go=rX",
];

/// Runs one of Debian's `package` to its end.
pub(crate) fn run(package: &str, command: &mut Command) -> anyhow::Result<()> {
    ask(package, command).map(drop)
}

/// The same, and gives what it has printed.
pub(crate) fn ask(package: &str, command: &mut Command) -> anyhow::Result<String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("running {name} (package {package})"))?;
    ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Copies a file, with holes for its zeroes. `to` may be a folder.
pub(crate) fn copy_sparse(from: &Path, to: &Path) -> anyhow::Result<()> {
    run("coreutils", Command::new("cp").args(["--sparse=always", "--"]).args([from, to]))
}
