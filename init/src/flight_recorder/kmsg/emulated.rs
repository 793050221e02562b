//! A replacement for `/dev/kmsg` on native machines, because the kernel log is not namespaced.
//!
//! Writers send datagrams. Readers connect to a `SOCK_SEQPACKET` socket and get one record per read, oldest first, in
//! the kernel's format. A slow reader misses records and never blocks a writer.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use podium_std_ext::MutexExt as _;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustix::time::{ClockId, clock_gettime};

const WRITE_SOCKET: &str = "kmsg.write";
const READ_SOCKET: &str = "kmsg.read";
/// About as many as a kernel buffer of 256 KiB holds.
const RECORDS_MAX: usize = 2048;

#[derive(Default)]
struct Log {
    /// Records with strictly increasing timestamps in microseconds, which readers use as a cursor.
    records: Mutex<VecDeque<(u128, String)>>,
    appended: Condvar,
}

/// Starts the threads that emulate `/dev/kmsg` with two sockets in `directory`: one collects log lines, and the other
/// streams them to each reader.
pub(super) fn serve(directory: &Path) -> io::Result<()> {
    let writers = UnixDatagram::bind(directory.join(WRITE_SOCKET))?;
    let readers = seqpacket()?;
    net::bind(&readers, &SocketAddrUnix::new(directory.join(READ_SOCKET))?)?;
    net::listen(&readers, 16)?;
    let log = Arc::new(Log::default());
    spawn(&log, move |log| {
        let mut buffer = [0; 1024];
        while let Ok(length) = writers.recv(&mut buffer) {
            log.append(&String::from_utf8_lossy(buffer.get(..length).unwrap_or_default()));
        }
    })?;
    spawn(&log, move |log| {
        while let Ok(reader) = net::accept_with(&readers, SocketFlags::CLOEXEC) {
            let _ = spawn(log, |log| log.stream_to(reader.into()));
        }
    })
}

pub(super) fn open_writer(directory: &Path) -> io::Result<File> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(directory.join(WRITE_SOCKET))?;
    Ok(OwnedFd::from(socket).into())
}

pub(super) fn open_reader(directory: &Path) -> io::Result<File> {
    let socket = seqpacket()?;
    net::connect(&socket, &SocketAddrUnix::new(directory.join(READ_SOCKET))?)?;
    Ok(socket.into())
}

impl Log {
    fn append(&self, message: &str) {
        let text = message.strip_prefix("<6>").unwrap_or(message).replace('\\', "\\x5c");
        let now = Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default();
        let mut records = self.records.lock_unpoisoned();
        let at = now.as_micros().max(records.back().map_or(1, |(at, _)| at.saturating_add(1)));
        if records.len() == RECORDS_MAX {
            records.pop_front();
        }
        records.push_back((at, format!("6,0,{at},-;{text}\n")));
        self.appended.notify_all();
    }

    fn stream_to(&self, mut reader: File) {
        let mut record = self.next_after(0);
        while reader.write_all(record.1.as_bytes()).is_ok() {
            record = self.next_after(record.0);
        }
    }

    fn next_after(&self, last: u128) -> (u128, String) {
        let mut records = self.records.lock_unpoisoned();
        loop {
            if let Some(record) = records.get(records.partition_point(|(at, _)| *at <= last)) {
                return record.clone();
            }
            records = self.appended.wait(records).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

fn seqpacket() -> io::Result<OwnedFd> {
    Ok(net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?)
}

fn spawn(log: &Arc<Log>, work: impl FnOnce(&Arc<Log>) + Send + 'static) -> io::Result<()> {
    let log = Arc::clone(log);
    std::thread::Builder::new().name("kmsg".to_owned()).spawn(move || work(&log)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flight_recorder::kmsg::Reader;

    #[test]
    fn every_reader_gets_old_and_new_records_in_order() {
        let directory = tempfile::tempdir().expect("a directory");
        serve(directory.path()).expect("a server");
        let mut writer = open_writer(directory.path()).expect("a writer");
        let open = || Reader::of(open_reader(directory.path()).expect("a reader"));
        writer.write_all(br"<6>init: C:\x41").expect("written");
        let mut early = open();
        let first = early.line().expect("a line");
        writer.write_all(b"<6>node: a;b\n").expect("written");
        let second = early.line().expect("a line");
        assert_eq!([&first.text, &second.text], [r"init: C:\x41", "node: a;b"]);
        assert!(first.at < second.at);
        let mut late = open();
        assert_eq!([late.line().ok(), late.line().ok()], [Some(first), Some(second)]);
    }
}
