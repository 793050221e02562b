//! What PID 1 sets in the running kernel: its parameters, the hostname and the clock.
//!
//! Nothing here knows the boot: each setting may be made at any time, again and again, and holds at once.

pub(crate) mod clock;
pub(crate) mod sysctl;

use std::io;
use std::time::Duration;

use podium_init::hardware;
use podium_init::protocol::ClockStatus;

/// The settings that change while the machine runs, as they are now.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) hostname: String,
    pub(crate) clock: ClockStatus,
    /// When a time server's answer last moved it, by the monotonic clock.
    pub(crate) clock_set_at: Duration,
    /// The kernel parameters of the config.
    pub(crate) tuning: sysctl::SysctlOverrides,
}

impl Settings {
    /// Before anything was set.
    pub(crate) fn new() -> Self {
        Self {
            hostname: "podium".to_owned(),
            clock: ClockStatus::default(),
            clock_set_at: Duration::ZERO,
            tuning: sysctl::SysctlOverrides::default(),
        }
    }

    /// Names the machine.
    pub(crate) fn set_hostname(&mut self, name: &str) -> io::Result<()> {
        rustix::system::sethostname(name.as_bytes())?;
        self.hostname = name.to_owned();
        Ok(())
    }
}

/// From the hardware address of the first Ethernet link: the same at every boot, and different for each machine.
pub(crate) fn default_hostname() -> String {
    let first = hardware::ports().into_iter().next();
    first
        .map_or_else(|| "podium".to_owned(), |port| format!("podium-{}", port.mac.replace(':', "")))
}
