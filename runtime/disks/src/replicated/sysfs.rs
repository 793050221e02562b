//! Files of sysfs and configfs, and waiting for what the kernel does by itself.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::error::{DiskError, failed};

/// For work of the kernel's own threads that takes milliseconds, on a machine that is busy.
const SOON: Duration = Duration::from_secs(5);
const AGAIN: Duration = Duration::from_millis(10);

/// Empty if there is none.
pub(super) fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default().trim_end().to_owned()
}

pub(super) fn write(path: &Path, text: &str) -> Result<(), DiskError> {
    put(path, text).map_err(failed("write", path))
}

pub(super) fn put(path: &Path, text: &str) -> io::Result<()> {
    File::options().write(true).open(path)?.write_all(text.as_bytes())
}

/// Tries again for a while as long as the error is of this kind.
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
