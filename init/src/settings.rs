//! Runtime kernel settings managed by PID 1: sysctls, hostname and clock.
//!
//! They are independent of the boot sequence: each can be applied at any time, repeatedly, and takes effect
//! immediately.

pub(crate) mod clock;
pub(crate) mod sysctl;

use std::io;
use std::time::Duration;

use podium_init::hardware;
use podium_init::protocol::ClockStatus;

/// Current values of the settings that can change at runtime.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) hostname: String,
    pub(crate) clock: ClockStatus,
    /// Monotonic time of the last clock step from a time server.
    pub(crate) clock_set_at: Duration,
    /// Whether a time source has been applied since the boot.
    pub(crate) was_synchronized: bool,
    /// sysctls set by the machine config.
    pub(crate) tuning: sysctl::SysctlOverrides,
}

impl Settings {
    pub(crate) fn new() -> Self {
        Self {
            hostname: "podium".to_owned(),
            clock: ClockStatus::default(),
            clock_set_at: Duration::ZERO,
            was_synchronized: false,
            tuning: sysctl::SysctlOverrides::default(),
        }
    }

    pub(crate) fn set_hostname(&mut self, name: &str) -> io::Result<()> {
        rustix::system::sethostname(name.as_bytes())?;
        self.hostname = name.to_owned();
        podium_init::host_files::publish("hostname", name)
    }
}

/// Derives a stable, unique hostname from the MAC address of the first NIC.
pub(crate) fn default_hostname() -> String {
    let first = hardware::ports().into_iter().next();
    first
        .map_or_else(|| "podium".to_owned(), |port| format!("podium-{}", port.mac.replace(':', "")))
}
