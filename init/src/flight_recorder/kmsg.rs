//! Reader and writer for the kernel log (dmesg), which merges kernel and process messages in order.
//!
//! Each write to `/dev/kmsg` adds a record, and each read returns the next one (the kernel's
//! `Documentation/ABI/testing/dev-kmsg`). The tail of the log is saved on a kernel panic, so messages written here
//! survive one.

use std::fs::File;
use std::io::{self, Read as _, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::OnceLock;
use std::time::Duration;

pub use crate::log_line::Line;
use crate::native::{self, is_native};

mod emulated;

const DEVICE: &str = "/dev/kmsg";
/// Read buffer size. The kernel rejects a buffer that is too small for a record.
const RECORD_BYTES: usize = 8192;
/// Maximum text per write. The kernel rejects writes of 1,000 bytes, and the level and name prefix need space too.
const CHUNK_BYTES: usize = 900;
/// Placeholder for records that were overwritten before they were read.
const LOST: &str = "(log records lost: the kernel log buffer overflowed)";

/// Reads the kernel log, starting at the oldest record.
#[derive(Debug)]
pub struct Reader {
    device: File,
    last: Duration,
}

impl Reader {
    /// Opens a blocking reader. Requires CAP_SYSLOG.
    pub fn open() -> io::Result<Self> {
        Ok(Self::of(if is_native() {
            emulated::open_reader(native::DIRECTORY.as_ref())?
        } else {
            File::open(DEVICE)?
        }))
    }

    /// Wraps any file that returns one record per read.
    pub fn of(device: File) -> Self {
        Self { device, last: Duration::ZERO }
    }

    /// Like [`Reader::open`], but reads return [`io::ErrorKind::WouldBlock`] instead of blocking.
    pub fn open_without_waiting() -> io::Result<Self> {
        let reader = Self::open()?;
        rustix::io::ioctl_fionbio(&reader.device, true)?;
        Ok(reader)
    }

    /// Reads the next line.
    pub fn line(&mut self) -> io::Result<Line> {
        let mut record = [0u8; RECORD_BYTES];
        loop {
            let count = match self.device.read(&mut record) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                // The next record has been overwritten.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                    return Ok(Line { at: self.last, text: LOST.to_owned() });
                }
                Err(error) => return Err(error),
            };
            if let Some(line) = parse(record.get(..count).unwrap_or_default()) {
                self.last = line.at;
                return Ok(line);
            }
        }
    }
}

impl AsRawFd for Reader {
    fn as_raw_fd(&self) -> RawFd {
        self.device.as_raw_fd()
    }
}

/// Parses a record such as `6,339,5140900,-;text`, ignoring continuation lines with device metadata.
fn parse(record: &[u8]) -> Option<Line> {
    let record = String::from_utf8_lossy(record);
    let (head, text) = record.split_once(';')?;
    let micros = head.split(',').nth(2)?.parse().ok()?;
    let text = unescape(text.lines().next().unwrap_or_default());
    Some(Line { at: Duration::from_micros(micros), text })
}

/// Decodes escapes such as `\x0a`, which the kernel uses for all but printable ASCII. Control characters become spaces,
/// to keep the text on one line.
fn unescape(escaped: &str) -> String {
    let mut bytes = Vec::with_capacity(escaped.len());
    let mut parts = escaped.split("\\x");
    bytes.extend_from_slice(parts.next().unwrap_or_default().as_bytes());
    for part in parts {
        let code = part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        bytes.extend(code);
        bytes.extend_from_slice(part.get(2..).unwrap_or_default().as_bytes());
    }
    let text = String::from_utf8_lossy(&bytes);
    text.chars().map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

/// Writes messages to the kernel log with a name prefix, once the log device is available.
#[derive(Debug)]
pub struct KmsgWriter {
    name: &'static str,
    device: OnceLock<File>,
}

impl KmsgWriter {
    pub const fn new(name: &'static str) -> Self {
        Self { name, device: OnceLock::new() }
    }

    /// Logs a message. Drops it if the kernel rejects it, because logging must not block the caller.
    pub fn log(&self, text: &str) {
        if self.device.get().is_none()
            && let Ok(device) = open_writer()
        {
            let _ = self.device.set(device);
        }
        let Some(mut device) = self.device.get() else { return };
        for piece in chunks(text) {
            // At level 6 (info), the `quiet` kernel parameter keeps the message from appearing on the console a second
            // time. Without the newline, the kernel withholds the record from readers until the next one is written.
            let _ = device.write_all(format!("<6>{}: {piece}\n", self.name).as_bytes());
        }
    }
}

/// Adapter for loggers that write one event per call.
impl Write for &KmsgWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.log(&String::from_utf8_lossy(event));
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn open_writer() -> io::Result<File> {
    if is_native() {
        return emulated::open_writer(native::DIRECTORY.as_ref());
    }
    File::options().write(true).open(DEVICE)
}

/// Starts the threads that replace `/dev/kmsg` on a native machine.
///
/// # Errors
/// A socket or a thread cannot be created.
pub fn serve_native_log() -> io::Result<()> {
    emulated::serve(native::DIRECTORY.as_ref())
}

/// Splits text into lines, and lines into chunks that the kernel accepts.
fn chunks(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).flat_map(|line| {
        let mut rest = line;
        std::iter::from_fn(move || {
            let (piece, more) = rest.split_at_checked(rest.floor_char_boundary(CHUNK_BYTES))?;
            rest = more;
            (!piece.is_empty()).then_some(piece)
        })
    })
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn reader_parses_records_and_skips_malformed_ones() {
        // A datagram socket mimics the device: one record per read.
        let (kernel, device) = UnixDatagram::pair().expect("a pair");
        for record in [
            "6,0,0,-;Linux version 6.1.0-38-cloud-amd64\n",
            "no record",
            "12,7,3661000042,-,caller=T1;init: 50 \\x25 \\xe2\\x86\\x92 n2\\x09\\x5c\n SUBSYSTEM=pci\n DEVICE=+pci:0000\n",
        ] {
            kernel.send(record.as_bytes()).expect("sent");
        }
        let mut reader = Reader::of(File::from(OwnedFd::from(device)));
        let first = reader.line().expect("a line").to_string();
        assert_eq!(first, "[    0.000000] Linux version 6.1.0-38-cloud-amd64");
        let second = reader.line().expect("a line");
        assert_eq!(second.to_string(), "[ 3661.000042] init: 50 % → n2 \\");
        assert_eq!(Line::parse(&second.to_string()), Some(second));
    }

    #[test]
    fn malformed_line_is_rejected() {
        for text in ["", "[ 1.5", "(more)", "[x.000001] a", "[99999999999999999999.0] a"] {
            assert_eq!(Line::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn long_message_is_split_without_loss() {
        let long = "é".repeat(CHUNK_BYTES);
        let event = format!("  INFO first\n\n{long}\n");
        let said: Vec<&str> = chunks(&event).collect();
        assert_eq!(said.first(), Some(&"INFO first"));
        assert!(said.iter().all(|piece| piece.len() <= CHUNK_BYTES), "{said:?}");
        assert_eq!(said[1..].concat(), long);
    }
}
