//! Download cache for Debian packages.
//!
//! Local clusters need a registry binary and binaries for test images. Installing those packages would start Redis and registry services on
//! the user's host, so they are only unpacked into a cache.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use rustix::fs::FlockOperation;

/// Unpacks `packages` without their dependencies and returns the directory. A complete earlier result is reused.
pub fn unpack(cache: &Path, name: &str, packages: &[&str]) -> anyhow::Result<PathBuf> {
    let _alone = lock_directory(cache)?;
    let folder = cache.join(name);
    let complete = cache.join(format!("{name}.complete"));
    let wanted = packages.join("\n");
    if std::fs::read_to_string(&complete).is_ok_and(|had| had == wanted) {
        return Ok(folder);
    }
    remove_all(&folder)?;
    let downloads = tempfile::tempdir_in(make(cache)?)?;
    // apt downloads as an unprivileged user, and warns if that user cannot access the directory.
    let mut download = Command::new("apt-get");
    download
        .args(["-qq", "-o", "APT::Sandbox::User=root", "download"])
        .args(packages)
        .current_dir(&downloads);
    run(download).context("download Debian packages (does `apt-get update` work?)")?;
    make(&folder)?;
    for entry in std::fs::read_dir(&downloads)? {
        let mut extract = Command::new("dpkg-deb");
        extract.arg("--extract").arg(entry?.path()).arg(&folder);
        run(extract)?;
    }
    std::fs::write(&complete, wanted)?;
    Ok(folder)
}

/// Takes an exclusive lock on the shared directory `folder`, across threads and processes, until the result is dropped. The lock is not
/// reentrant.
pub fn lock_directory(folder: &Path) -> anyhow::Result<File> {
    let path = make(folder)?.join(".lock");
    let lock = File::create(&path).with_context(|| path.display().to_string())?;
    rustix::fs::flock(&lock, FlockOperation::LockExclusive)?;
    Ok(lock)
}

fn make(folder: &Path) -> anyhow::Result<&Path> {
    std::fs::create_dir_all(folder).with_context(|| folder.display().to_string())?;
    Ok(folder)
}

fn remove_all(folder: &Path) -> anyhow::Result<()> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| folder.display().to_string())
        }
        _ => Ok(()),
    }
}

/// Runs a command and returns its stdout. On failure the error includes its stderr.
pub fn run(mut command: Command) -> anyhow::Result<Vec<u8>> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("start {name}"))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{name} failed ({}): {}", output.status, stderr.trim());
    }
    Ok(output.stdout)
}

/// Resolves symlinks in `folder/path`. Fails if the result is outside the unpacked tree.
pub fn resolve(folder: &Path, path: &str) -> anyhow::Result<PathBuf> {
    let file = folder
        .join(path)
        .canonicalize()
        .with_context(|| format!("{path} in {}", folder.display()))?;
    ensure!(
        file.starts_with(folder.canonicalize()?),
        "{path} resolves to a location outside {}",
        folder.display()
    );
    Ok(file)
}
