//! The watchdog, which resets a machine whose PID 1 is stuck.
//!
//! The event loop feeds it. A second thread does so only while PID 1 waits for slow hardware
//! ([`crate::hardware_wait`]).

mod ioctl;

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
const TIMEOUT: &str = "/sys/class/watchdog/watchdog0/timeout";
/// The shortest default on x86. That of ARM servers is 10 s, and that of the Raspberry Pi 15 s.
const TIMEOUT_SECONDS_MIN: u16 = 30;
/// A ping every 5 s with that timeout, so that PID 1 can stall for 25 s.
const PINGS_PER_TIMEOUT: u32 = 6;

/// An open watchdog resets the machine unless it is pinged.
#[derive(Debug)]
pub(crate) struct Watchdog {
    device: File,
    ping_interval: Duration,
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
        let boot_status = fs::read_to_string(BOOT_STATUS).unwrap_or_default();
        let has_reset = boot_status.trim().parse().is_ok_and(|flags: u32| flags & HAS_RESET != 0);
        let device = File::options().write(true).open(DEVICE).ok()?;
        let timeout_seconds = fs::read_to_string(TIMEOUT).unwrap_or_default().trim().parse().ok();
        let ping_interval =
            raise_timeout(timeout_seconds, |seconds| ioctl::set_timeout(&device, seconds));
        let feeder =
            device.try_clone().and_then(|device| feed_during_hardware_waits(device, ping_interval));
        if let Err(error) = feeder {
            warn(&format!("the watchdog will not be fed while slow hardware starts: {error}"));
        }
        Some(Self { device, ping_interval, next: now, has_reset })
    }

    /// Time of the next ping.
    pub(crate) fn next_wake(&self) -> Duration {
        self.next
    }

    /// Pings the watchdog if due, unless the machine should be reset.
    pub(crate) fn tick(&mut self, now: Duration, should_feed: bool) {
        if now >= self.next {
            if should_feed {
                ping(&mut self.device);
            }
            self.next = now.saturating_add(self.ping_interval);
        }
    }
}

fn ping(device: &mut File) {
    if let Err(error) = device.write_all(&[0]) {
        warn(&format!("cannot ping the watchdog, which may reset the machine: {error}"));
    }
}

/// Raises a short or unknown timeout as far as the driver allows, and returns the interval of pings.
fn raise_timeout(
    current_seconds: Option<u16>,
    set_timeout: impl FnOnce(u16) -> io::Result<u16>,
) -> Duration {
    let seconds = match current_seconds {
        Some(seconds @ TIMEOUT_SECONDS_MIN..) => seconds,
        _ => set_timeout(TIMEOUT_SECONDS_MIN).unwrap_or_else(|error| {
            warn(&format!(
                "cannot raise the watchdog's timeout to {TIMEOUT_SECONDS_MIN} s: {error}"
            ));
            current_seconds.unwrap_or_default()
        }),
    };
    let timeout = Duration::from_secs(seconds.clamp(1, TIMEOUT_SECONDS_MIN).into());
    timeout.checked_div(PINGS_PER_TIMEOUT).unwrap_or(timeout)
}

fn feed_during_hardware_waits(mut device: File, interval: Duration) -> io::Result<()> {
    let feed = move || loop {
        thread::sleep(interval);
        if hardware_wait::is_active() {
            ping(&mut device);
        }
    };
    thread::Builder::new().name("watchdog".to_owned()).spawn(feed).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_timeout_is_raised_or_else_pinged_more_often() {
        let refuse = |_| Err(io::ErrorKind::InvalidInput.into());
        assert_eq!(raise_timeout(Some(10), Ok), Duration::from_secs(5));
        assert_eq!(raise_timeout(None, Ok), Duration::from_secs(5));
        assert_eq!(raise_timeout(Some(10), |_| Ok(12)), Duration::from_secs(2));
        assert_eq!(raise_timeout(Some(15), refuse), Duration::from_millis(2500));
    }

    #[test]
    fn long_timeout_is_kept() {
        let interval = raise_timeout(Some(60), |seconds| panic!("set to {seconds} s"));
        assert_eq!(interval, Duration::from_secs(5));
    }
}
