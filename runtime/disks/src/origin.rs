//! The block device of a volume file. With copy-on-write support it is a mapped device above the loop device, the
//! *origin*. Its table is `linear`, or `snapshot-origin` while the file has snapshots. It stores nothing, so the file's
//! format is unaffected.
//!
//! While a file has an origin, every write to the file goes through it. Users keep the origin open, and the last one
//! removes it.
//!
//! The device mapper splits ext4's commit block into a flush and a write, and leaves the write's `REQ_FUA` flag on the
//! flush for the last device of the table. A loop device would flush twice for it. The table of a local file system
//! volume therefore ends in one unused block of a device that has no cache to flush, the *flush sink*.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use podium_init::device_mapper::{ORIGIN, SNAPSHOT, Target, list_devices};
use podium_init::ext4::BLOCK_BYTES;
use sha2::{Digest as _, Sha256};

use crate::disk::{FileKind, Purpose, VolumeFile, create_directory};
use crate::error::{DiskError, failed, ignore_not_found};
use crate::files::Disks;
use crate::locks::{VolumeGuard, VolumeLocks};
use crate::loop_device::{DeviceLifetime, LoopDevice};
use crate::mapper::{self, MappedDevice, SECTOR_BYTES};
use crate::{journal, timestamps};

/// The kernel modules for copy-on-write snapshots.
pub const SNAPSHOT_MODULES: [&str; 3] = ["loop", "dm_snapshot", "dm_zero"];
/// The name of the dm-zero device that all origins share.
const FLUSH_SINK: &str = "podium-flush-sink";

/// Loads [`SNAPSHOT_MODULES`] unless they are loaded.
pub type ModuleLoader = fn() -> io::Result<()>;

/// Serializes the changes to each origin. A snapshot ends without the volume's lock.
static LOCKS: VolumeLocks = VolumeLocks::new();

/// A handle to a volume file's origin, which may not exist.
#[derive(Debug)]
pub(crate) struct Origin {
    pub(crate) device: MappedDevice,
    /// The name prefix of the file's snapshots.
    pub(crate) snapshot_prefix: String,
    /// Exists while pods have access to a block volume, which they need not keep open.
    pin: PathBuf,
}

/// The open block device of a volume file.
#[derive(Debug)]
pub(crate) struct VolumeDevice {
    pub(crate) path: PathBuf,
    pub(crate) loop_device: LoopDevice,
    _file: File,
}

impl Disks {
    /// Opens a file's device at the file's current size, and creates it if needed. The caller must hold the volume's
    /// lock.
    ///
    /// With the device mapper, the result is the `origin` device on top of the loop device, to which snapshots attach.
    /// Otherwise it is the loop device itself.
    pub(crate) fn open_device(
        &self,
        name: &str,
        file: &VolumeFile,
    ) -> Result<VolumeDevice, DiskError> {
        let origin = self.origin(name)?;
        let _guard = origin.as_ref().map(Origin::lock);
        // Pods access a raw block volume's device directly.
        let is_raw = file.kind.block && file.kind.purpose == Purpose::Volume;
        // All software supports 512-byte sectors.
        let sector_bytes = if is_raw { SECTOR_BYTES } else { BLOCK_BYTES };
        let lifetime = match origin {
            None if is_raw => DeviceLifetime::UntilDetached,
            None | Some(_) => DeviceLifetime::WhileUsed,
        };
        let is_local_file_system = file.kind == FileKind { block: false, purpose: Purpose::Volume };
        let loop_device = match LoopDevice::of(&file.path)? {
            Some(device) => device.follow_size().map(|()| device)?,
            None => {
                if is_local_file_system && let Err(error) = journal::write_unwritten_blocks(file) {
                    tracing::warn!(volume = name, ?error, "cannot initialize the journal's blocks");
                }
                let backing_file = self.open_backing_file(name, &file.path)?;
                LoopDevice::attach(&backing_file, &file.path, sector_bytes as u32, lifetime)?
            }
        };
        let path = match &origin {
            Some(origin) => origin.map_with(&loop_device.path(), is_local_file_system)?,
            None => loop_device.refuse_discards().map(|()| loop_device.path())?,
        };
        let opened = File::open(&path).map_err(failed("open", &path))?;
        Ok(VolumeDevice { path, loop_device, _file: opened })
    }

    /// Opens a file for its loop device. A machine without the device mapper shares its kernel, and remounts nothing.
    fn open_backing_file(&self, name: &str, path: &Path) -> Result<File, DiskError> {
        if self.copy_on_write.is_some() {
            match timestamps::open_without_time_updates(path, &self.runtime_file(name, "mount")) {
                Ok(file) => return Ok(file),
                Err(error) => tracing::warn!(
                    volume = name,
                    ?error,
                    "each synced write to the volume will also commit the disk's journal"
                ),
            }
        }
        File::options().read(true).write(true).open(path).map_err(failed("open", path))
    }

    /// Removes a file's origin, and with it the loop device, if nothing uses it.
    pub(crate) fn release_device(&self, name: &str) -> Result<(), DiskError> {
        self.origin(name)?.map_or(Ok(()), |origin| origin.release())
    }

    /// Returns `None` without copy-on-write support.
    pub(crate) fn origin(&self, name: &str) -> Result<Option<Origin>, DiskError> {
        let Some(load_modules) = self.copy_on_write else { return Ok(None) };
        load_modules().map_err(failed("load the kernel modules for", Path::new(name)))?;
        let pin = self.runtime_file(name, "attached");
        let id = hex::encode(&Sha256::digest(pin.as_os_str().as_encoded_bytes())[..16]);
        let device = MappedDevice(format!("{ORIGIN}{id}"));
        Ok(Some(Origin { device, snapshot_prefix: format!("{SNAPSHOT}{id}-"), pin }))
    }

    /// The path of a file on tmpfs that belongs to a volume.
    pub(crate) fn runtime_file(&self, name: &str, extension: &str) -> PathBuf {
        self.layout.run.with_extension("devices").join(name).with_extension(extension)
    }
}

impl Origin {
    pub(crate) fn lock(&self) -> VolumeGuard<'_> {
        LOCKS.wait_for(&self.device.0)
    }

    /// Keeps the origin until [`Self::unpin`], even while it is not open.
    pub(crate) fn pin(&self) -> Result<(), DiskError> {
        create_directory(&self.pin.with_file_name(""))?;
        fs::write(&self.pin, "").map_err(failed("create", &self.pin))
    }

    /// Also flushes the device, whose cache would otherwise stay dirty while a snapshot keeps it open.
    pub(crate) fn unpin(&self) -> Result<(), DiskError> {
        if let Some(status) = self.device.status()? {
            // A failing disk must not block the detach. Writers have seen the error from their own fsync.
            let _ =
                File::open(mapper::device_path(status.device)).and_then(|device| device.sync_all());
        }
        ignore_not_found(fs::remove_file(&self.pin)).map_err(failed("remove", &self.pin))
    }

    /// Removes the origin if it is unused. Otherwise makes it linear if its last snapshot has ended.
    pub(crate) fn release(&self) -> Result<(), DiskError> {
        let _guard = self.lock();
        if !self.pin.exists() {
            self.device.remove_if_unused()?;
        }
        if let Some(loop_device) = self.find_loop_device()? {
            self.map(&loop_device)?;
        }
        Ok(())
    }

    pub(crate) fn has_snapshots(&self) -> bool {
        !list_devices(&self.snapshot_prefix).is_empty()
    }

    /// Brings the table up to date with the loop device's size and the snapshots, and returns the origin's path. Needs
    /// [`Self::lock`].
    pub(crate) fn map(&self, loop_device: &Path) -> Result<PathBuf, DiskError> {
        let has_flush_sink = self.device.list_lower_devices("dm-")?.pop().is_some();
        self.map_with(loop_device, has_flush_sink)
    }

    fn map_with(&self, loop_device: &Path, has_flush_sink: bool) -> Result<PathBuf, DiskError> {
        if self.find_loop_device()?.is_some_and(|lower| lower != loop_device) {
            // It belongs to a lost file of the same name.
            self.device.remove()?;
        }
        let mut table = vec![self.build_target(loop_device)?];
        if has_flush_sink {
            table.push(mapper::linear(create_flush_sink()?, 0, BLOCK_BYTES));
        }
        let number = self.device.activate_if_changed(&table)?;
        // A discard would deallocate reserved blocks. On the loop device, this limit would also disable Write Zeroes,
        // until a reboot.
        let limit = mapper::sysfs_directory(number).join("queue/discard_max_bytes");
        fs::write(&limit, "0").map_err(failed("write", &limit))?;
        Ok(mapper::device_path(number))
    }

    fn find_loop_device(&self) -> Result<Option<PathBuf>, DiskError> {
        Ok(self.device.list_lower_devices("loop")?.pop())
    }

    fn build_target(&self, loop_device: &Path) -> Result<Target, DiskError> {
        let number = mapper::read_number(loop_device)?;
        let bytes = mapper::read_size(loop_device)?;
        if !self.has_snapshots() {
            return Ok(mapper::linear(number, 0, bytes));
        }
        Ok(mapper::target("snapshot-origin", bytes, mapper::format_number(number)))
    }
}

/// Creates the flush sink unless it exists, and returns its device number.
fn create_flush_sink() -> Result<u64, DiskError> {
    let _guard = LOCKS.wait_for(FLUSH_SINK);
    let table = [mapper::target("zero", BLOCK_BYTES, String::new())];
    MappedDevice(FLUSH_SINK.to_owned()).activate_if_changed(&table)
}
