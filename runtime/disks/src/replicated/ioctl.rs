//! md ioctls (linux/raid/md_u.h).
//!
//! Why unsafe: the ioctls take pointers to kernel structures.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

use rustix::fs::{major, minor};

/// `MD_DISK_ACTIVE` and `MD_DISK_SYNC`: re-add the device to the slot that its superblock names.
pub(super) const RE_ADD: u32 = 0b110;
/// `MD_DISK_WRITEMOSTLY`: read from the device only if no other is available.
pub(super) const WRITE_MOSTLY: u32 = 1 << 9;

mod raw {
    #![allow(missing_docs, unreachable_pub, clippy::undocumented_unsafe_blocks)]

    // `mdu_disk_info_t`: number, major, minor, slot, state.
    nix::ioctl_write_ptr!(add_disk, 9, 0x21, [u32; 5]);
    // `mdu_array_info_t`, which begins with the version of superblocks.
    nix::ioctl_write_ptr!(set_array_info, 9, 0x23, [u32; 18]);
    // `mdu_param_t`, which is not read.
    nix::ioctl_write_ptr!(run, 9, 0x30, [u32; 3]);
}

/// Tells an empty RAID array to take its geometry from version 1.2 superblocks.
pub(super) fn expect_superblocks(array: &File) -> io::Result<()> {
    let mut info = [0; 18];
    info[..2].copy_from_slice(&[1, 2]);
    // SAFETY: the kernel reads one `mdu_array_info_t`, which is as large as `info`; the descriptor is open for the
    // call.
    unsafe { raw::set_array_info(array.as_raw_fd(), &raw const info) }?;
    Ok(())
}

pub(super) fn add(array: &File, device: u64, number: u32, state: u32) -> io::Result<()> {
    let info = [number, major(device), minor(device), 0, state];
    // SAFETY: the kernel reads one `mdu_disk_info_t`, which is as large as `info`; the descriptor is open for the call.
    unsafe { raw::add_disk(array.as_raw_fd(), &raw const info) }?;
    Ok(())
}

pub(super) fn run(array: &File) -> io::Result<()> {
    // SAFETY: the kernel reads nothing; the descriptor is open for the call.
    unsafe { raw::run(array.as_raw_fd(), &[0; 3]) }?;
    Ok(())
}
