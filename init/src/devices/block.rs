//! Supervisor of the block device manager (the counterpart of systemd-udevd, for disks only).
//!
//! The process is `init udev`. It provides what storage drivers expect of udev: its database in `/run/udev/data`, the
//! links in `/dev/disk` and `/dev/mapper`, and the I/O timeout of NVMe. It has its own uevent socket, so PID 1 neither
//! waits for a disk nor parses its contents.
//!
//! - [`child`] waits for events, and [`inventory`] keeps the state of each device.
//! - [`names`] and [`mapper`] describe a device from sysfs, and [`probe`] from its contents.
//! - [`links`] and [`database`] publish the descriptions.
//!
//! There is no `/run/udev/control`. Without it, libdevmapper and `udevadm settle` do not wait for udev.

use std::process::{Command, Stdio};
use std::time::Duration;

use podium_init::flight_recorder::kmsg::KmsgWriter;
use podium_init::native;

use crate::supervisor::{Event, Supervisor};

pub(crate) mod child;
mod database;
mod description;
mod inventory;
mod links;
mod mapper;
mod names;
mod partitions;
mod probe;
mod reader;
mod signatures;
mod sysfs;

/// The argument of `init` that selects [`child::run`].
pub(crate) const ROLE: &str = "udev";

static LOG: KmsgWriter = KmsgWriter::new(ROLE);

/// Keeps the block device manager running.
#[derive(Debug)]
pub(crate) struct BlockDeviceManager {
    supervisor: Supervisor,
}

impl Default for BlockDeviceManager {
    fn default() -> Self {
        Self { supervisor: Supervisor::new() }
    }
}

impl BlockDeviceManager {
    /// Starts the process, unless the devices are those of a native machine's host.
    pub(crate) fn start(&mut self) {
        if !native::is_native() {
            self.step(Event::Start);
        }
    }

    /// Disables restarts.
    pub(crate) fn stop(&mut self) {
        self.step(Event::Stop);
    }

    pub(crate) fn exited(&mut self, pid: u32) {
        self.step(Event::Exited(pid));
    }

    /// Restarts the process if its backoff has expired.
    pub(crate) fn tick(&mut self) {
        self.step(Event::Tick);
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.supervisor.pid()
    }

    /// Time of the next required call to [`Self::tick`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        self.supervisor.next_wake()
    }

    fn step(&mut self, event: Event) {
        self.supervisor.drive(event, "the block device manager", || {
            let mut command = Command::new("/init");
            command.arg(ROLE).env_clear().stdin(Stdio::null());
            Ok(crate::spawn::spawn(&mut command)?.id())
        });
    }
}
