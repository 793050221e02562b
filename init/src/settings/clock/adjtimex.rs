//! Wrapper for adjtimex(2), which has no safe interface and so needs unsafe code.
#![allow(unsafe_code)]

use std::io;

use nix::libc;

/// Adds an offset to the wall clock at once.
pub(super) fn step(milliseconds: i64) -> io::Result<()> {
    call(libc::ADJ_SETOFFSET, |request| {
        request.time.tv_sec = milliseconds.div_euclid(1000);
        request.time.tv_usec = milliseconds.rem_euclid(1000).saturating_mul(1000);
    })
}

/// Adds an offset to the wall clock at 0.5 ms per second, in place of any slew in progress.
pub(super) fn slew(milliseconds: i64) -> io::Result<()> {
    call(libc::ADJ_OFFSET_SINGLESHOT, |request| request.offset = milliseconds.saturating_mul(1000))
}

/// Clears `STA_UNSYNC`, so that the kernel copies the time to the RTC every 11 minutes. The kernel sets it again nine
/// hours later.
pub(super) fn mark_synchronized(error_milliseconds: i64) -> io::Result<()> {
    call(libc::ADJ_STATUS | libc::ADJ_MAXERROR | libc::ADJ_ESTERROR, |request| {
        request.maxerror = error_milliseconds.saturating_mul(1000);
        request.esterror = request.maxerror;
    })
}

fn call(modes: libc::c_uint, fill: impl FnOnce(&mut libc::timex)) -> io::Result<()> {
    // SAFETY: `timex` consists of integers, for which zero is valid.
    let mut request: libc::timex = unsafe { std::mem::zeroed() };
    request.modes = modes;
    fill(&mut request);
    // SAFETY: the pointer refers to an initialized `timex` that outlives the call.
    if unsafe { libc::adjtimex(&raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
