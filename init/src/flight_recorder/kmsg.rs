//! The kernel's log as a device: what the kernel and all programs of the machine say, in one order.
//!
//! A write to `/dev/kmsg` is a record of the log, and a read gives the next one (the kernel's `Documentation/ABI/testing/dev-kmsg`).
//! A panic keeps the log's end, so whoever writes here is heard even then.

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::OnceLock;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::native::{self, is_native};

mod emulated;

const DEVICE: &str = "/dev/kmsg";
/// The kernel does not read a record into less.
const RECORD_BYTES: usize = 8192;
/// The kernel refuses to take 1,000 bytes at once; a level and a name come in front.
const PIECE_BYTES: usize = 900;
/// What stands for records that were overwritten before they were read.
const LOST: &str = "(more was said here than could be kept)";

/// Something that was said.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Since the kernel started, in whole microseconds.
    pub at: Duration,
    /// One line of text.
    pub text: String,
}

impl Line {
    /// Reads what was printed: `[   12.345678] text`.
    pub fn parse(line: &str) -> Option<Self> {
        let (time, text) = line.strip_prefix('[')?.split_once("] ")?;
        let (seconds, micros) = time.trim_start().split_once('.')?;
        let at = Duration::from_secs(seconds.parse().ok()?)
            .checked_add(Duration::from_micros(micros.parse().ok()?))?;
        Some(Self { at, text: text.to_owned() })
    }
}

impl fmt::Display for Line {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "[{:5}.{:06}] {}", self.at.as_secs(), self.at.subsec_micros(), self.text)
    }
}

/// Reads the log, from its oldest record on.
#[derive(Debug)]
pub struct Reader {
    device: File,
    last: Duration,
}

impl Reader {
    /// A reader that waits until more is said. It takes CAP_SYSLOG.
    ///
    /// # Errors
    /// There is no log, or it is not for us.
    pub fn open() -> io::Result<Self> {
        Ok(Self::of(if is_native() {
            emulated::open_reader(native::DIRECTORY.as_ref())?
        } else {
            File::open(DEVICE)?
        }))
    }

    /// A reader of something else that gives one record with each read.
    pub fn of(device: File) -> Self {
        Self { device, last: Duration::ZERO }
    }

    /// A reader that says [`io::ErrorKind::WouldBlock`] instead.
    ///
    /// # Errors
    /// As [`Reader::open`].
    pub fn open_without_waiting() -> io::Result<Self> {
        let reader = Self::open()?;
        rustix::io::ioctl_fionbio(&reader.device, true)?;
        Ok(reader)
    }

    /// The next line.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn line(&mut self) -> io::Result<Line> {
        let mut record = [0u8; RECORD_BYTES];
        loop {
            let count = match self.device.read(&mut record) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                // What was to come next is overwritten.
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

/// Reads a record: `6,339,5140900,-;text`, and perhaps lines behind it about the device that it is of.
fn parse(record: &[u8]) -> Option<Line> {
    let record = String::from_utf8_lossy(record);
    let (head, text) = record.split_once(';')?;
    let micros = head.split(',').nth(2)?.parse().ok()?;
    let text = plain(text.lines().next().unwrap_or_default());
    Some(Line { at: Duration::from_micros(micros), text })
}

/// Whatever is no printable ASCII comes as `\x0a`. What is no letter then becomes a space, so that a line is one.
fn plain(escaped: &str) -> String {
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

/// Says things into the log, with a name in front of them; from when there is a log.
#[derive(Debug)]
pub struct KmsgWriter {
    name: &'static str,
    device: OnceLock<File>,
}

impl KmsgWriter {
    /// The voice of this name.
    pub const fn new(name: &'static str) -> Self {
        Self { name, device: OnceLock::new() }
    }

    /// Says it. What the kernel does not take is lost: a log must not hold up who writes it.
    pub fn say(&self, text: &str) {
        if self.device.get().is_none()
            && let Ok(device) = open_writer()
        {
            let _ = self.device.set(device);
        }
        let Some(mut device) = self.device.get() else { return };
        for piece in pieces(text) {
            // Level 6 is for information: `quiet` on the kernel's command line keeps it off the console, which has it already.
            let _ = device.write_all(format!("<6>{}: {piece}", self.name).as_bytes());
        }
    }
}

/// For a program's log, which writes one event at a time.
impl Write for &KmsgWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.say(&String::from_utf8_lossy(event));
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

/// A text as the kernel takes it: line by line, none too long.
fn pieces(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).flat_map(|line| {
        let mut rest = line;
        std::iter::from_fn(move || {
            let (piece, more) = rest.split_at_checked(rest.floor_char_boundary(PIECE_BYTES))?;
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
    fn records_of_the_kernel_become_lines_and_the_rest_is_passed_by() {
        // Each read of the device gives one record, as of a socket for datagrams.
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
    fn what_is_no_line_is_not_read_as_one() {
        for text in ["", "[ 1.5", "(more)", "[x.000001] a", "[99999999999999999999.0] a"] {
            assert_eq!(Line::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn long_events_are_said_in_pieces_that_lose_nothing() {
        let long = "é".repeat(PIECE_BYTES);
        let event = format!("  INFO first\n\n{long}\n");
        let said: Vec<&str> = pieces(&event).collect();
        assert_eq!(said.first(), Some(&"INFO first"));
        assert!(said.iter().all(|piece| piece.len() <= PIECE_BYTES), "{said:?}");
        assert_eq!(said[1..].concat(), long);
    }
}
