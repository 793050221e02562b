//! Updates of the lock file, and the check that it needs none.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::fetch::{Archive, Mirrors};
use crate::lock::{Lock, Role};

/// Locked packages of which Debian has a newer version, one on each line.
#[derive(Debug, thiserror::Error)]
#[error(
    "the lock file is outdated, and may lack security updates; `podium image pin` updates it:{0}"
)]
struct Outdated(String);

/// Updates the lock file to the newest packages in the Debian archive.
///
/// # Errors
/// Fails if a package index or a package cannot be fetched and verified, or the lock file cannot be written.
pub fn pin(lock: &Path, mirrors: Mirrors, cache: &Path) -> Result<Lock> {
    let mut archive = Archive::new(mirrors, cache);
    let mut renewed = Lock::default();
    for role in Role::ALL {
        renewed.inputs.insert(role, archive.latest(role)?.0);
    }
    fs::write(lock, renewed.to_string()).with_context(|| format!("writing {}", lock.display()))?;
    Ok(renewed)
}

/// Checks that the lock file has the newest package of each series. Downloads only the package indexes.
///
/// # Errors
/// Fails if Debian has a newer package, or if the lock file or a package index cannot be read.
pub fn check_lock(path: &Path, mirrors: Mirrors, cache: &Path) -> Result<()> {
    let text = fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    let lock = Lock::parse(&text)?;
    let mut archive = Archive::new(mirrors, cache);
    let mut updates = String::new();
    for role in Role::ALL {
        let locked = lock.input(role)?;
        if let Some(newer) = archive.find_update(role, locked)? {
            updates += &format!("\n  {}: {} -> {}", role.word(), locked.version, newer.version);
        }
    }
    ensure!(updates.is_empty(), Outdated(updates));
    Ok(())
}
