//! Wrapper for WDIOC_SETTIMEOUT, which has no safe interface and so needs unsafe code.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

mod raw {
    #![allow(missing_docs, clippy::undocumented_unsafe_blocks)]

    nix::ioctl_readwrite!(set_timeout, b'W', 6, std::ffi::c_int);
}

/// Sets the timeout, and returns the one that the driver has chosen.
pub(super) fn set_timeout(watchdog: &File, seconds: u16) -> io::Result<u16> {
    let mut seconds = c_int::from(seconds);
    // SAFETY: the kernel reads and writes one int, which outlives the call; the descriptor is open for the call's
    // duration.
    unsafe { raw::set_timeout(watchdog.as_raw_fd(), &raw mut seconds) }?;
    u16::try_from(seconds).map_err(io::Error::other)
}
