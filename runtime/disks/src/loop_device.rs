//! Loop devices (loop(4)) for volume files.
//!
//! They use direct I/O, so nothing is cached twice, and a device flush is an fsync of the file.
//!
//! Any process that can open a loop device can detach it and attach another file, without a capability, and a pod is
//! granted its device by number. The device number of a block volume is therefore not reused until the volume is
//! closed. Devices are identified by the inode of the backing file, because a container can reproduce a path.
//!
//! Why unsafe: the ioctls take pointers to structures of linux/loop.h.
#![allow(unsafe_code)]

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use podium_init::native::is_native;
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};

use crate::error::{DiskError, failed};

const CONTROL: &str = "/dev/loop-control";
const DEVICES: &str = "/sys/block";
const AUTOCLEAR: u32 = 4;
const DIRECT_IO: u32 = 16;
/// Maximum attempts to claim a free loop device, which another caller may claim first. It exceeds the number of
/// concurrent callers.
const ATTEMPTS: usize = 256;
/// The loop device numbers for block volumes, up to the kernel's maximum. The lower numbers suffice for all mounted
/// volumes.
const BLOCK_VOLUME_NUMBERS: std::ops::Range<i32> = 4096..1 << 20;

mod raw {
    #![allow(missing_docs, unreachable_pub, clippy::undocumented_unsafe_blocks)]

    /// The kernel's `struct loop_config`, with the fields of its `struct loop_info64` inlined.
    #[repr(C)]
    pub struct Config {
        pub(super) file: i32,
        pub(super) block_bytes: u32,
        pub(super) before_flags: [u32; 13],
        pub(super) flags: u32,
        pub(super) rest: [u64; 30],
    }

    const _: () = assert!(size_of::<Config>() == 304);

    nix::ioctl_none_bad!(clear, 0x4c01);
    // `struct loop_info64`, which begins with the device and the inode of the file.
    nix::ioctl_read_bad!(status, 0x4c05, [u64; 29]);
    nix::ioctl_none_bad!(set_capacity, 0x4c07);
    nix::ioctl_write_ptr_bad!(configure, 0x4c0a, Config);
    nix::ioctl_write_int_bad!(add, 0x4c80);
    nix::ioctl_write_int_bad!(remove, 0x4c81);
    nix::ioctl_none_bad!(get_free, 0x4c82);
}

/// An open loop device. It stays attached to its file while it is open.
#[derive(Debug)]
pub(crate) struct LoopDevice {
    name: String,
    device: File,
}

/// The time for which a loop device stays attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeviceLifetime {
    /// The device stays attached while it is mounted or open (autoclear), so a crash before the mount leaks nothing.
    WhileUsed,
    /// The device stays attached until [`LoopDevice::detach`] is called.
    UntilDetached,
}

impl LoopDevice {
    /// Finds a file's loop device. It asks the kernel, because the device may be mounted in another mount namespace.
    pub(crate) fn of(file: &Path) -> Result<Option<Self>, DiskError> {
        let real_path = fs::canonicalize(file).map_err(failed("find", file))?;
        let metadata = fs::metadata(&real_path).map_err(failed("stat", file))?;
        // The path of a file that was opened through a detached mount is relative to that mount.
        let detached_path = Path::new("/").join(real_path.file_name().unwrap_or_default());
        let is_backed_by_file = |name: &str| {
            let backing_file = PathBuf::from(read_attribute(name, "backing_file"));
            backing_file == real_path || backing_file == detached_path
        };
        for entry in fs::read_dir(DEVICES).map_err(failed("read", Path::new(DEVICES)))?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with("loop") && is_backed_by_file(&name) {
                let opened = Self::open(name.clone());
                // The device may have been attached to another file before it was opened.
                if is_backed_by_file(&name) {
                    let opened = opened?;
                    if opened.backing_file_id()? == Some((metadata.dev(), metadata.ino())) {
                        return Ok(Some(opened));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Attaches a file that has no loop device. `path` is for error messages.
    pub(crate) fn attach(
        file: &File,
        path: &Path,
        block_bytes: u32,
        lifetime: DeviceLifetime,
    ) -> Result<Self, DiskError> {
        Self::configure(file, path, block_bytes, lifetime, DIRECT_IO)
    }

    /// Attaches an open file while the device is used. It uses direct I/O only if the file does. `path` is for error
    /// messages.
    pub(crate) fn attach_open(
        file: &File,
        path: &Path,
        block_bytes: u32,
    ) -> Result<Self, DiskError> {
        Self::configure(file, path, block_bytes, DeviceLifetime::WhileUsed, 0)
    }

    /// Attaches `file` to an unused loop device. Retries if another process takes the device first.
    fn configure(
        file: &File,
        path: &Path,
        block_bytes: u32,
        lifetime: DeviceLifetime,
        flags: u32,
    ) -> Result<Self, DiskError> {
        let control = File::open(CONTROL).map_err(failed("open", Path::new(CONTROL)))?;
        let config = raw::Config {
            file: file.as_raw_fd(),
            block_bytes,
            before_flags: [0; 13],
            flags: flags | if lifetime == DeviceLifetime::WhileUsed { AUTOCLEAR } else { 0 },
            rest: [0; 30],
        };
        for _ in 0..ATTEMPTS {
            let number = find_unused_number(&control, lifetime);
            let free = Self::open(format!("loop{}", number.map_err(failed("attach", path))?))?;
            // SAFETY: the kernel reads one `Config`, which lives for the call, as does the descriptor in it.
            match unsafe { raw::configure(free.device.as_raw_fd(), &raw const config) } {
                Err(Errno::EBUSY) => {}
                done => return done.map(|_| free).map_err(failed("attach", path)),
            }
        }
        Err(failed("attach", path)(Errno::EBUSY))
    }

    pub(crate) fn path(&self) -> PathBuf {
        Path::new("/dev").join(&self.name)
    }

    /// The device number.
    pub(crate) fn number(&self) -> Result<u64, DiskError> {
        Ok(self.device.metadata().map_err(failed("stat", &self.path()))?.rdev())
    }

    pub(crate) fn lifetime(&self) -> DeviceLifetime {
        if read_attribute(&self.name, "autoclear") == "0" {
            DeviceLifetime::UntilDetached
        } else {
            DeviceLifetime::WhileUsed
        }
    }

    /// Disables discards, which would deallocate the file's reserved blocks.
    pub(crate) fn refuse_discards(&self) -> Result<(), DiskError> {
        if is_native() {
            // The limit would stay on the host's device after the volume is closed.
            return Ok(());
        }
        let limit = Path::new(DEVICES).join(&self.name).join("queue/discard_max_bytes");
        fs::write(&limit, "0").map_err(failed("write", &limit))
    }

    /// Resizes the device to the current size of its file.
    pub(crate) fn follow_size(&self) -> Result<(), DiskError> {
        // SAFETY: the request takes no argument; the descriptor is open for the call.
        let followed = unsafe { raw::set_capacity(self.device.as_raw_fd()) };
        followed.map(drop).map_err(failed("grow", &self.path()))
    }

    /// Flushes the device, and makes it detach at its last close. No pod may still have access, because the device
    /// number can be reused once nothing has it open.
    pub(crate) fn detach(self) -> Result<(), DiskError> {
        // A failing disk must not block the detach. Writers have seen the error from their own fsync.
        let _ = self.device.sync_all();
        // SAFETY: the request takes no argument; the descriptor is open for the call.
        let cleared = unsafe { raw::clear(self.device.as_raw_fd()) };
        cleared.map_err(failed("detach", &self.path()))?;
        let Self { name, device } = self;
        drop(device);
        let number = name.trim_start_matches("loop").parse::<i32>().ok();
        if let Some((number, control)) = number.zip(File::open(CONTROL).ok()) {
            // SAFETY: the request takes a number; the descriptor is open for the call.
            let _still_open = unsafe { raw::remove(control.as_raw_fd(), number) };
        }
        Ok(())
    }

    /// The device and inode numbers of the backing file, if any.
    fn backing_file_id(&self) -> Result<Option<(u64, u64)>, DiskError> {
        let mut info = [0_u64; 29];
        // SAFETY: the kernel writes one `struct loop_info64`, which is as large as `info`; the descriptor is open for
        // the call.
        match unsafe { raw::status(self.device.as_raw_fd(), &raw mut info) } {
            Ok(_) => Ok(Some((info[0], info[1]))),
            Err(Errno::ENXIO) => Ok(None),
            Err(error) => Err(failed("stat", &self.path())(error)),
        }
    }

    /// Opens the device for writing. Configuring it through a read-only descriptor would make it read-only.
    fn open(name: String) -> Result<Self, DiskError> {
        let path = Path::new("/dev").join(&name);
        if !path.exists() {
            create_node(&name, &path).map_err(failed("create", &path))?;
        }
        let device = File::options().read(true).write(true).open(&path);
        Ok(Self { name, device: device.map_err(failed("open", &path))? })
    }
}

/// Returns the number of an unattached loop device that no pod can open. Existing devices in [`BLOCK_VOLUME_NUMBERS`]
/// are skipped, because a pod may have detached one and still have access to it.
fn find_unused_number(control: &File, lifetime: DeviceLifetime) -> nix::Result<i32> {
    if lifetime == DeviceLifetime::WhileUsed {
        // SAFETY: the request takes no argument; the descriptor is open for the call.
        let lowest = unsafe { raw::get_free(control.as_raw_fd()) }?;
        if lowest < BLOCK_VOLUME_NUMBERS.start {
            return Ok(lowest);
        }
    }
    let numbers = if lifetime == DeviceLifetime::WhileUsed {
        0..BLOCK_VOLUME_NUMBERS.start
    } else {
        BLOCK_VOLUME_NUMBERS
    };
    for number in numbers {
        // SAFETY: the request takes a number; the descriptor is open for the call.
        match unsafe { raw::add(control.as_raw_fd(), number) } {
            Err(Errno::EEXIST) => {}
            added => return added.map(|_| number),
        }
    }
    Err(Errno::ENOSPC)
}

/// Creates the device node, for a `/dev` that is not a devtmpfs.
fn create_node(name: &str, path: &Path) -> std::io::Result<()> {
    let numbers = fs::read_to_string(Path::new(DEVICES).join(name).join("dev"))?;
    let parse =
        |(major, minor): (&str, &str)| Some(makedev(major.parse().ok()?, minor.parse().ok()?));
    let device = numbers.trim().split_once(':').and_then(parse).ok_or(Errno::ENODEV)?;
    match mknodat(CWD, path, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, device) {
        Err(rustix::io::Errno::EXIST) => Ok(()),
        result => Ok(result?),
    }
}

/// Reads a sysfs attribute, which is empty for an unattached device.
fn read_attribute(device: &str, name: &str) -> String {
    let text = fs::read_to_string(Path::new(DEVICES).join(device).join("loop").join(name));
    text.unwrap_or_default().trim_end().to_owned()
}
