//! The log of a local cluster's supervisor. It is the supervisor's standard output, and is locked from before that process
//! exists until it has exited. So it also reveals a supervisor that has no control socket yet.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use podium_local_cluster::layout::Layout;

use crate::progress;
use crate::rig::up::SUPERVISOR_LIMIT;

pub(super) fn path(layout: &Layout) -> PathBuf {
    layout.cluster().join("supervisor.log")
}

/// Waits for an earlier supervisor to exit, and returns the empty, locked log.
pub(super) fn create(layout: &Layout) -> anyhow::Result<File> {
    let path = path(layout);
    let log = File::options()
        .create(true)
        .append(true)
        .open(&path)
        .with_context(|| path.display().to_string())?;
    let locked = progress::until(SUPERVISOR_LIMIT, Duration::from_millis(10), || {
        Ok(try_lock(&log)?.then_some(()))
    })?;
    locked.with_context(|| format!("another command has started cluster {}", layout.name()))?;
    log.set_len(0)?;
    Ok(log)
}

pub(super) fn is_in_use(layout: &Layout) -> anyhow::Result<bool> {
    match File::open(path(layout)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        log => Ok(!try_lock(&log?)?),
    }
}

fn try_lock(log: &File) -> std::io::Result<bool> {
    match log.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
