//! Capture of libcontainer's error log, to explain why a container could not be created.
//!
//! libcontainer's child processes return only their outermost error ("failed to prepare rootfs"). The path and the
//! errno appear only in `tracing` events, so those are written to an anonymous file that the children inherit.

use std::fmt::Debug;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};

use nix::errno::Errno;
use rustix::fs::{MemfdFlags, memfd_create};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Runs `work`, and returns its result with a summary of the first error that it or its child processes logged.
pub(crate) fn capture<T>(work: impl FnOnce() -> T) -> io::Result<(T, Option<String>)> {
    let mut file = File::from(memfd_create("libcontainer-errors", MemfdFlags::CLOEXEC)?);
    let result = tracing::subscriber::with_default(ErrorLog(file.try_clone()?), work);
    let log = file.rewind().and_then(|()| io::read_to_string(file)).unwrap_or_default();
    Ok((result, summarize(&log)))
}

/// Extracts the errno, and the mount destination if there is one, from libcontainer's log. Returns `None` if it names
/// no errno.
fn summarize(log: &str) -> Option<String> {
    let text_between = |marker: &str, end: char| log.split_once(marker)?.1.split(end).next();
    let errno_by_number = text_between("Os { code: ", ',').and_then(|code| code.parse().ok());
    let errno_by_name = || {
        let words = log.split(|letter: char| !letter.is_ascii_alphanumeric());
        words.filter(|word| word.starts_with('E')).find_map(|word| {
            (1..=nix::libc::EHWPOISON).find(|code| format!("{:?}", Errno::from_raw(*code)) == word)
        })
    };
    let errno = io::Error::from_raw_os_error(errno_by_number.or_else(errno_by_name)?);
    Some(match text_between("destination: \"", '"') {
        Some(destination) => format!("cannot mount \"{destination}\": {errno}"),
        None => format!("{}: {errno}", log.lines().next()?.trim()),
    })
}

/// Writes each error event as one line.
struct ErrorLog(File);

impl Subscriber for ErrorLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() == Level::ERROR
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => line.insert_str(0, &format!("{value:?}")),
            name => line.push_str(&format!(" {name}={value:?}")),
        });
        // Without the log the caller still has libcontainer's own error.
        let _ = writeln!(&self.0, "{line}");
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
