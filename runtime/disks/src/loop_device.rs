//! A file as a block device: loop(4).
//!
//! It reads and writes the file directly, so nothing is cached twice, and a flush of the device is an fsync of the file.
//!
//! Whoever may open a device may also part it from its file, and give it one of their own, without any capability. A pod is given
//! its device by the number. So the number of a block volume is no other volume's until that volume is closed, and a device is known by
//! the inode of its file: a path can be had a second time in a container.
//!
//! Why unsafe: the kernel reads memory that we point to, with a layout that only linux/loop.h knows.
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
/// Another may take the free device first; so many others do not try at once.
const ATTEMPTS: usize = 256;
/// The numbers of devices that pods are given, up to the last that the kernel has. No machine mounts as many volumes as there are below.
const LENT: std::ops::Range<i32> = 4096..1 << 20;

mod raw {
    #![allow(missing_docs, unreachable_pub, clippy::undocumented_unsafe_blocks)]

    /// `struct loop_config`, with its `struct loop_info64` spelled out.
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

/// One that is open, and so stays its file's.
#[derive(Debug)]
pub(crate) struct LoopDevice {
    name: String,
    device: File,
}

/// For how long a device is its file's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeviceLifetime {
    /// While it is mounted or open. Whoever is killed before it is mounted leaves nothing behind.
    WhileUsed,
    /// Until [`LoopDevice::detach`].
    UntilDetached,
}

impl LoopDevice {
    /// The one that a file has. Only the kernel knows: it may be mounted in a namespace that nobody here sees.
    pub(crate) fn of(file: &Path) -> Result<Option<Self>, DiskError> {
        let real = fs::canonicalize(file).map_err(failed("find", file))?;
        let own = fs::metadata(&real).map_err(failed("look at", file))?;
        let serves = |name: &str| Path::new(&attribute(name, "backing_file")) == real;
        for entry in fs::read_dir(DEVICES).map_err(failed("read", Path::new(DEVICES)))?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with("loop") && serves(&name) {
                let opened = Self::open(name.clone());
                // It may have been let go, and given to another file, before it was open.
                if serves(&name) {
                    let opened = opened?;
                    if opened.file()? == Some((own.dev(), own.ino())) {
                        return Ok(Some(opened));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Gives one to a file that has none.
    pub(crate) fn attach(
        path: &Path,
        block_bytes: u32,
        life: DeviceLifetime,
    ) -> Result<Self, DiskError> {
        let file = File::options().read(true).write(true).open(path);
        let file = file.map_err(failed("open", path))?;
        let control = File::open(CONTROL).map_err(failed("open", Path::new(CONTROL)))?;
        let config = raw::Config {
            file: file.as_raw_fd(),
            block_bytes,
            before_flags: [0; 13],
            flags: DIRECT_IO | if life == DeviceLifetime::WhileUsed { AUTOCLEAR } else { 0 },
            rest: [0; 30],
        };
        for _ in 0..ATTEMPTS {
            let number = unused(&control, life);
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

    /// Its major and minor.
    pub(crate) fn number(&self) -> Result<u64, DiskError> {
        Ok(self.device.metadata().map_err(failed("look at", &self.path()))?.rdev())
    }

    pub(crate) fn life(&self) -> DeviceLifetime {
        if attribute(&self.name, "autoclear") == "0" {
            DeviceLifetime::UntilDetached
        } else {
            DeviceLifetime::WhileUsed
        }
    }

    /// A discard would give the file's reserved blocks away.
    pub(crate) fn refuse_discards(&self) -> Result<(), DiskError> {
        if is_native() {
            // The limit would stay on the host's device after the volume is closed.
            return Ok(());
        }
        let limit = Path::new(DEVICES).join(&self.name).join("queue/discard_max_bytes");
        fs::write(&limit, "0").map_err(failed("write", &limit))
    }

    /// Makes it as large as its file is now.
    pub(crate) fn follow_size(&self) -> Result<(), DiskError> {
        // SAFETY: the request takes no argument; the descriptor is open for the call.
        let followed = unsafe { raw::set_capacity(self.device.as_raw_fd()) };
        followed.map(drop).map_err(failed("grow", &self.path()))
    }

    /// Writes what it holds, and lets the file go as soon as nobody else has the device open. No pod may have its number
    /// any more: that is free again, unless the device is still open.
    pub(crate) fn detach(self) -> Result<(), DiskError> {
        // A disk that fails must not keep the device for ever; who has written has heard of it by their own fsync.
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

    /// The device and the inode of its file, if it has one.
    fn file(&self) -> Result<Option<(u64, u64)>, DiskError> {
        let mut info = [0_u64; 29];
        // SAFETY: the kernel writes one `struct loop_info64`, which is as large as `info`; the descriptor is open for the call.
        match unsafe { raw::status(self.device.as_raw_fd(), &raw mut info) } {
            Ok(_) => Ok(Some((info[0], info[1]))),
            Err(Errno::ENXIO) => Ok(None),
            Err(error) => Err(failed("look at", &self.path())(error)),
        }
    }

    /// For writing: one that is configured through a descriptor for reading is read-only.
    fn open(name: String) -> Result<Self, DiskError> {
        let path = Path::new("/dev").join(&name);
        if !path.exists() {
            create_node(&name, &path).map_err(failed("create", &path))?;
        }
        let device = File::options().read(true).write(true).open(&path);
        Ok(Self { name, device: device.map_err(failed("open", &path))? })
    }
}

/// The number of a device without a file that no pod may open. One of [`LENT`] that is there already may have been left by a pod.
fn unused(control: &File, life: DeviceLifetime) -> nix::Result<i32> {
    if life == DeviceLifetime::WhileUsed {
        // SAFETY: the request takes no argument; the descriptor is open for the call.
        let lowest = unsafe { raw::get_free(control.as_raw_fd()) }?;
        if lowest < LENT.start {
            return Ok(lowest);
        }
    }
    let numbers = if life == DeviceLifetime::WhileUsed { 0..LENT.start } else { LENT };
    for number in numbers {
        // SAFETY: the request takes a number; the descriptor is open for the call.
        match unsafe { raw::add(control.as_raw_fd(), number) } {
            Err(Errno::EEXIST) => {}
            added => return added.map(|_| number),
        }
    }
    Err(Errno::ENOSPC)
}

/// For a `/dev` that is not a devtmpfs.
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

/// Empty for a device without a file.
fn attribute(device: &str, name: &str) -> String {
    let text = fs::read_to_string(Path::new(DEVICES).join(device).join("loop").join(name));
    text.unwrap_or_default().trim_end().to_owned()
}
