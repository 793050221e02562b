//! Access to sysfs and configfs attributes, with retries for asynchronous kernel work.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::error::{DiskError, failed};

/// How long an operation is retried while the kernel is not ready. The kernel's work takes milliseconds, but the
/// machine may be busy.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Reads an attribute; empty if it is missing.
pub(crate) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default().trim_end().to_owned()
}

pub(super) fn write(path: &Path, text: &str) -> Result<(), DiskError> {
    put(path, text).map_err(failed("write", path))
}

pub(super) fn put(path: &Path, text: &str) -> io::Result<()> {
    File::options().write(true).open(path)?.write_all(text.as_bytes())
}

/// Retries `attempt` for a limited time while it fails with the given error kind.
pub(crate) fn retry_on<T>(
    transient: io::ErrorKind,
    mut attempt: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let started_at = Instant::now();
    loop {
        match attempt() {
            Err(error) if error.kind() == transient && started_at.elapsed() < RETRY_TIMEOUT => {
                std::thread::sleep(RETRY_INTERVAL);
            }
            done => return done,
        }
    }
}

/// The number of completed writes of the block device with this directory. It is 0 if the device is gone, which then
/// gets no more writes.
pub(crate) fn count_writes(device: &Path) -> u64 {
    let statistics = read(&device.join("stat"));
    statistics.split_whitespace().nth(4).and_then(|count| count.parse().ok()).unwrap_or(0)
}
