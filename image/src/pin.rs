//! Updates of the lock file, and the check that it needs none.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::fetch::{Archive, Mirrors};
use crate::lock::{Lock, Role};

/// Updates the lock file to the newest packages in the Debian archive.
///
/// # Errors
/// Fails if a package index or a package cannot be fetched and verified, or the lock file cannot be written.
pub fn pin(lock: &Path, mirrors: Mirrors, cache: &Path) -> Result<Lock> {
    let (mut archive, mut renewed) = (Archive::new(mirrors, cache), Lock::default());
    for role in Role::ALL {
        renewed.inputs.insert(role, archive.latest(role)?.0);
    }
    fs::write(lock, renewed.to_string()).with_context(|| format!("writing {}", lock.display()))?;
    Ok(renewed)
}
