//! Supervisor of the QEMU guest agent (the counterpart of qemu-ga), which runs while the VM has the agent's
//! virtio-serial port.
//!
//! The process is `init guest-agent`, with the port as its stdin and stdout. It parses the host's requests without
//! privileges ([`child`]), and requests a shutdown by its exit code, so PID 1 reads nothing from it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use podium_init::protocol::ShutdownKind;

use crate::supervisor::{Event, Supervisor};

pub(crate) mod child;
mod session;

/// The argument that selects this role.
pub(crate) const ROLE: &str = "guest-agent";
/// The kernel subsystem of virtio-serial ports.
pub(crate) const SUBSYSTEM: &str = "virtio-ports";
const EXIT_POWER_OFF: u8 = 10;
const EXIT_REBOOT: u8 = 11;

/// Keeps the guest agent running.
#[derive(Debug)]
pub(crate) struct GuestAgent {
    supervisor: Supervisor,
}

impl GuestAgent {
    /// Creates the supervisor without starting the process.
    pub(crate) fn new() -> Self {
        Self { supervisor: Supervisor::new() }
    }

    /// Starts the process if the port exists and it is not running yet.
    pub(crate) fn start(&mut self) {
        if port().is_some() {
            self.step(Event::Start);
        }
    }

    /// Disables restarts.
    pub(crate) fn stop(&mut self) {
        self.step(Event::Stop);
    }

    /// Handles the exit of the process, and returns the shutdown that it requests.
    pub(crate) fn exited(&mut self, pid: u32, code: Option<i32>) -> Option<ShutdownKind> {
        self.step(Event::Exited(pid));
        match u8::try_from(code?).ok()? {
            EXIT_POWER_OFF => Some(ShutdownKind::PowerOff),
            EXIT_REBOOT => Some(ShutdownKind::Reboot),
            _ => None,
        }
    }

    /// Restarts the process if its backoff has expired, unless the port was unplugged.
    pub(crate) fn tick(&mut self) {
        if self.next_wake().is_some() {
            self.step(if port().is_some() { Event::Tick } else { Event::Stop });
        }
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.supervisor.pid()
    }

    /// Time of the next required call to [`GuestAgent::tick`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        self.supervisor.next_wake()
    }

    fn step(&mut self, event: Event) {
        self.supervisor.drive(event, "the guest agent", || {
            let path = port().ok_or(io::ErrorKind::NotFound)?;
            let port = File::options().read(true).write(true).open(path)?;
            let mut command = Command::new("/init");
            command.arg(ROLE).env_clear().stdin(port.try_clone()?).stdout(port);
            Ok(crate::spawn::spawn(&mut command)?.id())
        });
    }
}

/// Returns the device of the agent's port. The port gets its name, with another uevent, shortly after it appears.
fn port() -> Option<PathBuf> {
    let is_agent = |entry: &fs::DirEntry| {
        fs::read(entry.path().join("name")).is_ok_and(|name| name == b"org.qemu.guest_agent.0\n")
    };
    let entry =
        fs::read_dir(Path::new("/sys/class").join(SUBSYSTEM)).ok()?.flatten().find(is_agent)?;
    Some(Path::new("/dev").join(entry.file_name()))
}
