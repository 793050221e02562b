//! The watchdog, which resets a machine whose PID 1 is stuck.
//!
//! The event loop feeds it. A second thread does so only while PID 1 waits for slow hardware ([`crate::hardware_wait`]).

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use std::thread;
use std::time::Duration;

use crate::console::warn;
use crate::hardware_wait;

const DEVICE: &str = "/dev/watchdog";
/// Boot status flags, read by the driver when it was loaded.
const BOOT_STATUS: &str = "/sys/class/watchdog/watchdog0/bootstatus";
/// `WDIOF_CARDRESET` of linux/watchdog.h.
const HAS_RESET: u32 = 0x20;
/// Watchdogs reset the machine after 30 seconds or more.
const PING_EVERY: Duration = Duration::from_secs(5);

/// An open watchdog resets the machine unless it is pinged.
#[derive(Debug)]
pub(crate) struct Watchdog {
    device: File,
    next: Duration,
    /// Whether the watchdog caused the last reset.
    pub(crate) has_reset: bool,
}

impl Watchdog {
    /// Returns true if a watchdog device exists.
    pub(crate) fn is_present() -> bool {
        Path::new(DEVICE).exists()
    }

    /// The machine's watchdog, if it has one.
    pub(crate) fn open(now: Duration) -> Option<Self> {
        let found = fs::read_to_string(BOOT_STATUS).unwrap_or_default();
        let has_reset = found.trim().parse().is_ok_and(|flags: u32| flags & HAS_RESET != 0);
        let device = File::options().write(true).open(DEVICE).ok()?;
        if let Err(error) = device.try_clone().and_then(feed_during_hardware_waits) {
            warn(&format!("the watchdog will not be fed while slow hardware starts: {error}"));
        }
        Some(Self { device, next: now, has_reset })
    }

    /// Time of the next ping.
    pub(crate) fn next_wake(&self) -> Duration {
        self.next
    }

    /// Pings the watchdog if due, unless the machine should be reset.
    pub(crate) fn tick(&mut self, now: Duration, should_feed: bool) {
        if now >= self.next {
            if should_feed {
                let _ = self.device.write_all(&[0]);
            }
            self.next = now.saturating_add(PING_EVERY);
        }
    }
}

fn feed_during_hardware_waits(mut device: File) -> io::Result<()> {
    let feed = move || loop {
        thread::sleep(PING_EVERY);
        if hardware_wait::is_active() {
            let _ = device.write_all(&[0]);
        }
    };
    thread::Builder::new().name("watchdog".to_owned()).spawn(feed).map(drop)
}
