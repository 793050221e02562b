//! Wrapper for BLKRRPART, the only disk ioctl used here that has no safe interface and so needs unsafe code.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

mod raw {
    #![allow(missing_docs, clippy::undocumented_unsafe_blocks)]

    nix::ioctl_none!(reread_partitions, 0x12, 95);
}

/// Makes the kernel reread a disk's partition table (BLKRRPART). Fails while a partition is in use.
pub(super) fn reread_partitions(disk: &File) -> io::Result<()> {
    // SAFETY: the request takes no argument; the descriptor is open for the call's duration.
    unsafe { raw::reread_partitions(disk.as_raw_fd()) }?;
    Ok(())
}
