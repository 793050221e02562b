//! Download cache for Debian packages.
//!
//! Local clusters need a registry binary and binaries for test images. Installing those packages would start Redis and
//! registry services on the user's host, so they are only unpacked into a cache.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use podium_image::deb;
use podium_image::fetch::{Archive, Mirrors};
use podium_init::Architecture;
use rustix::fs::FlockOperation;

/// Unpacks the newest Debian 12 `packages` for the host's architecture, without their dependencies, and returns the
/// directory. A complete earlier result is reused.
pub fn unpack(cache: &Path, name: &str, packages: &[&str]) -> anyhow::Result<PathBuf> {
    unpack_for(cache, name, packages, Architecture::HOST)
}

/// Like [`unpack`], for any architecture.
pub fn unpack_for(
    cache: &Path,
    name: &str,
    packages: &[&str],
    architecture: Architecture,
) -> anyhow::Result<PathBuf> {
    let is_native = architecture == Architecture::HOST;
    let name = if is_native { name.to_owned() } else { format!("{name}-{architecture}") };
    let mut archive = None;
    unpack_with(cache, &name, packages, |package| {
        let archive = match &mut archive {
            Some(archive) => archive,
            none => none.insert(Archive::new(Mirrors::of_host(None)?, &cache.join("packages"))),
        };
        archive.newest(package, architecture)
    })
}

/// Like [`unpack`], with the package files from `read`.
pub(crate) fn unpack_with(
    cache: &Path,
    name: &str,
    packages: &[&str],
    mut read: impl FnMut(&str) -> anyhow::Result<Vec<u8>>,
) -> anyhow::Result<PathBuf> {
    let _lock = lock_directory(cache)?;
    let folder = cache.join(name);
    let complete = cache.join(format!("{name}.complete"));
    let package_list = packages.join("\n");
    if std::fs::read_to_string(&complete).is_ok_and(|recorded| recorded == package_list) {
        return Ok(folder);
    }
    remove_all(&folder)?;
    for package in packages {
        deb::extract(&read(package)?, create_directory(&folder)?)
            .with_context(|| format!("unpack {package} into {}", folder.display()))?;
    }
    std::fs::write(&complete, package_list)?;
    Ok(folder)
}

/// Takes an exclusive lock on the shared directory `folder`, across threads and processes, until the result is dropped.
/// The lock is not reentrant.
pub fn lock_directory(folder: &Path) -> anyhow::Result<File> {
    let path = create_directory(folder)?.join(".lock");
    let lock = File::create(&path).with_context(|| path.display().to_string())?;
    rustix::fs::flock(&lock, FlockOperation::LockExclusive)?;
    Ok(lock)
}

fn create_directory(folder: &Path) -> anyhow::Result<&Path> {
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
