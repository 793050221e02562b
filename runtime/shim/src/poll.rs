//! The shim's epoll set, which maps numeric tokens to event sources.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;

use crate::log::Stream;

/// An event source in the shim's epoll set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// The listening socket has a new connection.
    Listener,
    /// A signal arrived.
    Signals,
    /// The kernel has sent a uevent.
    Uevents,
    /// A client socket is readable or writable.
    Client,
    /// The container with this number has output.
    Output(u64, Stream),
    /// A container's standard input is writable.
    Input(u64),
    /// The attached client with this number has input for a container.
    Attached(u64),
    /// The output pipe of the attached client with this number is writable again.
    Outlet(u64),
}

#[derive(Debug)]
pub(crate) struct Poll {
    epoll: OwnedFd,
    sources: BTreeMap<u64, Source>,
    next: u64,
}

impl Poll {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { epoll: epoll::create(CreateFlags::CLOEXEC)?, sources: BTreeMap::new(), next: 1 })
    }

    /// Returns a new, never used number to identify a descriptor in the poll set.
    pub(crate) fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Registers `fd` and returns its number.
    pub(crate) fn add(
        &mut self,
        fd: impl AsFd,
        source: Source,
        flags: EventFlags,
    ) -> io::Result<u64> {
        let number = self.number();
        epoll::add(&self.epoll, fd, EventData::new_u64(number), flags)?;
        self.sources.insert(number, source);
        Ok(number)
    }

    /// Changes the events of interest.
    pub(crate) fn change(&self, fd: impl AsFd, number: u64, flags: EventFlags) {
        // Fails only for a descriptor that was removed, which needs no change.
        let _ = epoll::modify(&self.epoll, fd, EventData::new_u64(number), flags);
    }

    /// Unregisters `fd`. Copies of the descriptor in other processes would otherwise keep it in the set.
    pub(crate) fn remove(&mut self, fd: impl AsFd, number: u64) {
        if self.sources.remove(&number).is_some() {
            let _ = epoll::delete(&self.epoll, fd);
        }
    }

    /// The source with this number, unless it has been removed.
    pub(crate) fn source(&self, number: u64) -> Option<Source> {
        self.sources.get(&number).copied()
    }

    /// Waits for events, and returns the numbers of the ready descriptors with their event flags.
    pub(crate) fn wait(&self, timeout: Option<Duration>) -> io::Result<Vec<(u64, EventFlags)>> {
        let timeout = timeout.map(|timeout| Timespec {
            tv_sec: i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: timeout.subsec_nanos().into(),
        });
        let mut events = [Event { flags: EventFlags::empty(), data: EventData::new_u64(0) }; 32];
        let count = match epoll::wait(&self.epoll, &mut events[..], timeout.as_ref()) {
            Ok(count) => count,
            Err(Errno::INTR) => 0,
            Err(error) => return Err(error.into()),
        };
        Ok(events.iter().take(count).map(|event| (event.data.u64(), event.flags)).collect())
    }
}
