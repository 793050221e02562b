//! Access to sysfs and configfs attributes, with retries for asynchronous kernel work.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::error::{DiskError, failed};

/// The retry timeout. The kernel's work takes milliseconds, but the machine may be busy.
const SOON: Duration = Duration::from_secs(5);
const AGAIN: Duration = Duration::from_millis(10);

/// Reads an attribute; empty if it is missing.
pub(super) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default().trim_end().to_owned()
}

pub(super) fn write(path: &Path, text: &str) -> Result<(), DiskError> {
    put(path, text).map_err(failed("write", path))
}

pub(super) fn put(path: &Path, text: &str) -> io::Result<()> {
    File::options().write(true).open(path)?.write_all(text.as_bytes())
}

/// Retries `attempt` for a limited time while it fails with the given error kind.
pub(super) fn despite<T>(
    passing: io::ErrorKind,
    mut attempt: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(error) if error.kind() == passing && began.elapsed() < SOON => {
                std::thread::sleep(AGAIN);
            }
            done => return done,
        }
    }
}
