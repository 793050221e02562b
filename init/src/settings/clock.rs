//! Wall clock management: keeps the clock no earlier than the image's build time, and applies NTP corrections.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use podium_init::protocol::{ClockSource, ClockStatus};
use podium_link::sntp::selection::TOLERANCE_MILLISECONDS;
use rustix::time::{ClockId, Timespec, clock_settime};

/// Advances the clock to the image's build time if it is earlier. A machine without an RTC starts in 1970, and the real time cannot precede
/// the build.
pub(crate) fn at_least(built: Duration) -> ClockStatus {
    let source =
        if now() < built && set(built) { ClockSource::BuildTime } else { ClockSource::Hardware };
    ClockStatus { source, stepped_milliseconds: 0 }
}

/// Steps the clock by the time servers' agreed offset, if that exceeds the tolerance. Rejects a time before the image's build.
pub(crate) fn correct(
    server: std::net::IpAddr,
    offset_milliseconds: i64,
    built: Duration,
) -> Option<ClockStatus> {
    let offset = Duration::from_millis(offset_milliseconds.unsigned_abs());
    let wanted = if offset_milliseconds < 0 {
        now().saturating_sub(offset)
    } else {
        now().saturating_add(offset)
    };
    if wanted < built {
        return None;
    }
    let is_off = offset > Duration::from_millis(TOLERANCE_MILLISECONDS);
    if is_off && !set(wanted) {
        return None;
    }
    Some(ClockStatus {
        source: ClockSource::Sntp { server },
        stepped_milliseconds: if is_off { offset_milliseconds } else { 0 },
    })
}

/// Reads the monotonic clock, which all processes share.
pub(crate) fn monotonic() -> Duration {
    let now = rustix::time::clock_gettime(ClockId::Monotonic);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn set(time: Duration) -> bool {
    let Ok(tv_sec) = i64::try_from(time.as_secs()) else { return false };
    clock_settime(ClockId::Realtime, Timespec { tv_sec, tv_nsec: i64::from(time.subsec_nanos()) })
        .is_ok()
}
