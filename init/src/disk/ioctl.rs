//! The few ioctls that no safe interface offers.
//!
//! Why unsafe: the kernel reads and writes memory that we point to, with a layout that only its headers know.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

mod raw {
    #![allow(missing_docs, clippy::undocumented_unsafe_blocks)]

    /// `struct dm_ioctl` of linux/dm-ioctl.h, and behind it one `struct dm_target_spec` with its parameters.
    #[repr(C)]
    pub(super) struct Mapping {
        pub(super) version: [u32; 3],
        pub(super) data_size: u32,
        pub(super) data_start: u32,
        pub(super) target_count: u32,
        pub(super) open_count: i32,
        pub(super) flags: u32,
        pub(super) event_and_padding: [u32; 2],
        pub(super) device: u64,
        pub(super) name: [u8; 128],
        pub(super) uuid_and_data: [u8; 136],
        pub(super) first_sector: u64,
        pub(super) sectors: u64,
        pub(super) status_and_next: [u32; 2],
        pub(super) target: [u8; 16],
        pub(super) parameters: [u8; 512],
    }

    /// Of `struct dm_ioctl` alone.
    pub(super) const HEAD_BYTES: u32 = 312;
    const _: () = assert!(std::mem::offset_of!(Mapping, first_sector) == HEAD_BYTES as usize);

    nix::ioctl_readwrite_bad!(
        map_create,
        nix::request_code_readwrite!(0xfd, 3, HEAD_BYTES),
        Mapping
    );
    nix::ioctl_readwrite_bad!(
        map_resume,
        nix::request_code_readwrite!(0xfd, 6, HEAD_BYTES),
        Mapping
    );
    nix::ioctl_readwrite_bad!(map_load, nix::request_code_readwrite!(0xfd, 9, HEAD_BYTES), Mapping);
    nix::ioctl_none!(reread_partitions, 0x12, 95);
}

/// Lets the kernel read a disk's partition table again (BLKRRPART). Fails while a partition is in use.
pub(super) fn reread_partitions(disk: &File) -> io::Result<()> {
    // SAFETY: the request takes no argument; the descriptor is open for the call's duration.
    unsafe { raw::reread_partitions(disk.as_raw_fd()) }?;
    Ok(())
}

/// Has the device mapper make a device of one target: its kind, its sectors and its parameters. Gives the device's minor number.
pub(super) fn map(control: &File, name: &str, target: (&str, u64, &str)) -> io::Result<u32> {
    /// The kernel wipes its copy of the request: a key may be in it.
    const SECURE_DATA: u32 = 1 << 15;
    /// With a zero behind it.
    fn text<const BYTES: usize>(text: &str) -> [u8; BYTES] {
        let mut bytes = [0; BYTES];
        bytes.iter_mut().take(BYTES - 1).zip(text.bytes()).for_each(|(to, from)| *to = from);
        bytes
    }
    let (kind, sectors, parameters) = target;
    let request = |target_count| raw::Mapping {
        version: [4, 0, 0],
        data_size: u32::try_from(size_of::<raw::Mapping>()).unwrap_or_default(),
        data_start: raw::HEAD_BYTES,
        target_count,
        open_count: 0,
        flags: SECURE_DATA,
        event_and_padding: [0; 2],
        device: 0,
        name: text(name),
        uuid_and_data: [0; 136],
        first_sector: 0,
        sectors,
        status_and_next: [0; 2],
        target: text(kind),
        parameters: text(parameters),
    };
    let (mut made, control) = (request(0), control.as_raw_fd());
    // SAFETY: each time the kernel reads and writes at most `data_size` bytes, which are those of a request that lives for the call.
    unsafe {
        raw::map_create(control, &raw mut made)?;
        raw::map_load(control, &mut request(1))?;
        raw::map_resume(control, &mut request(0))?;
    }
    Ok(rustix::fs::minor(made.device))
}
