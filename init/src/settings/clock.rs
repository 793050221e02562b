//! Wall clock management: keeps the clock no earlier than the image's build time, and applies NTP corrections.

use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use podium_init::protocol::{ClockSource, ClockStatus};
use podium_link::sntp::selection::TOLERANCE_MILLISECONDS;
use rustix::time::{ClockId, Timespec, clock_settime};

mod adjtimex;

/// The largest offset that is slewed once the clock has been synchronized, as in systemd-timesyncd. That takes 800 s.
const SLEW_MILLISECONDS_MAX: u64 = 400;

/// Advances the clock to the image's build time if it is earlier. A machine without an RTC starts in 1970, and the real
/// time cannot precede the build.
pub(crate) fn at_least(built: Duration) -> ClockStatus {
    let source =
        if now() < built && set(built) { ClockSource::BuildTime } else { ClockSource::Hardware };
    ClockStatus { source, stepped_milliseconds: 0 }
}

/// Corrects the clock by its source's offset, and has the kernel keep the RTC up to date. `server` is `None` for the
/// hypervisor. Returns `None` if the corrected time precedes the image's build, or the clock cannot be set.
pub(crate) fn correct(
    server: Option<IpAddr>,
    offset_milliseconds: i64,
    build_time: Duration,
    was_synchronized: bool,
) -> Option<ClockStatus> {
    let offset = Duration::from_millis(offset_milliseconds.unsigned_abs());
    let corrected = if offset_milliseconds < 0 {
        now().saturating_sub(offset)
    } else {
        now().saturating_add(offset)
    };
    if corrected < build_time {
        return None;
    }
    let (stepped, slewed) = step_and_slew(offset_milliseconds, was_synchronized);
    if podium_init::native::is_native() {
        // The clock belongs to the host.
        if stepped != 0 {
            return None;
        }
    } else {
        if stepped != 0 {
            adjtimex::step(stepped).ok()?;
        }
        adjtimex::slew(slewed).ok()?;
        adjtimex::mark_synchronized(slewed.saturating_abs()).ok()?;
    }
    let source = server.map_or(ClockSource::Hardware, |server| ClockSource::Sntp { server });
    Some(ClockStatus { source, stepped_milliseconds: stepped })
}

/// Divides an offset into a step and a slew, one of which is zero. Drift is slewed, so that it never moves the clock
/// backwards.
fn step_and_slew(offset_milliseconds: i64, was_synchronized: bool) -> (i64, i64) {
    let limit = if was_synchronized { SLEW_MILLISECONDS_MAX } else { TOLERANCE_MILLISECONDS };
    if offset_milliseconds.unsigned_abs() > limit {
        (offset_milliseconds, 0)
    } else {
        (0, offset_milliseconds)
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drift_is_slewed_and_jumps_are_stepped() {
        assert_eq!(step_and_slew(-100, false), (0, -100));
        assert_eq!(step_and_slew(-101, false), (-101, 0));
        assert_eq!(step_and_slew(-400, true), (0, -400));
        assert_eq!(step_and_slew(401, true), (401, 0));
    }
}
