//! What the kernel does to a mounted ext4. Each call takes a folder of the file system.
//!
//! Why unsafe: the kernel reads memory that we point to, with a layout that only its headers know.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

mod raw {
    #![allow(missing_docs, unreachable_pub, clippy::undocumented_unsafe_blocks)]

    /// `struct fsuuid` of linux/ext4.h with room for the sixteen bytes.
    #[repr(C)]
    pub struct FsUuid {
        pub(super) length: u32,
        pub(super) flags: u32,
        pub(super) uuid: [u8; 16],
    }

    nix::ioctl_write_ptr!(resize, b'f', 16, u64);
    // The kernel's number is made from the eight bytes in front of the flexible array.
    nix::ioctl_write_ptr_bad!(set_uuid, nix::request_code_write!(b'f', 44, 8), FsUuid);
    nix::ioctl_readwrite!(freeze, b'X', 119, i32);
    nix::ioctl_readwrite!(thaw, b'X', 120, i32);
}

/// Grows it to so many blocks (EXT4_IOC_RESIZE_FS). One that has them is left as it is.
///
/// # Errors
/// The kernel's.
pub fn resize(folder: &File, blocks: u64) -> io::Result<()> {
    // SAFETY: the kernel reads one u64 from the pointer, which lives for the call.
    unsafe { raw::resize(folder.as_raw_fd(), &raw const blocks) }?;
    Ok(())
}

/// Gives it another UUID (EXT4_IOC_SETFSUUID).
///
/// # Errors
/// The kernel's.
pub fn set_uuid(folder: &File, uuid: [u8; 16]) -> io::Result<()> {
    let argument = raw::FsUuid { length: 16, flags: 0, uuid };
    // SAFETY: the kernel reads the eight bytes of lengths and then `length` bytes, all inside `argument`.
    unsafe { raw::set_uuid(folder.as_raw_fd(), &raw const argument) }?;
    Ok(())
}

/// Writes all of it to its device, and holds every writer until [`thaw`], also beyond the end of this process (FIFREEZE).
///
/// # Errors
/// The kernel's; `EBUSY` if it is frozen.
pub fn freeze(folder: &File) -> io::Result<()> {
    // SAFETY: the request's number names an int, which is given and lives for the call; the kernel does not look at it.
    unsafe { raw::freeze(folder.as_raw_fd(), &mut 0) }?;
    Ok(())
}

/// Lets writers go on (FITHAW). One that is not frozen is left as it is.
///
/// # Errors
/// The kernel's.
pub fn thaw(folder: &File) -> io::Result<()> {
    // SAFETY: as for `freeze`.
    match unsafe { raw::thaw(folder.as_raw_fd(), &mut 0) } {
        Ok(_) | Err(nix::errno::Errno::EINVAL) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
