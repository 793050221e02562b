//! The dm-linear device above the RAID array, through which file systems and pods use a replicated volume.
//!
//! A write with `REQ_PREFLUSH`, such as ext4's commit block, must not start before the flush has completed. md submits
//! both at once, so a power cut could keep the commit block and lose the journal blocks that it covers. The device
//! mapper sends the flush as a request of its own, and the write after it.

use std::fs;
use std::path::{Path, PathBuf};

use podium_init::replicated_volumes::{ARRAY, LINEAR};
use rustix::fs::{CWD, FileType, Mode, major, mknodat};

use super::raid::RaidArray;
use super::runtime_state::Flag;
use super::{MirroredVolume, sysfs};
use crate::error::{DiskError, failed, ignore_not_found};
use crate::mapper::{self, MappedDevice};

/// The major device number of Linux software RAID (md) devices.
const MD: u32 = 9;

/// A handle to a volume's linear device, which may not exist. Changes need the volume's lock.
#[derive(Debug)]
pub(super) struct LinearDevice {
    device: MappedDevice,
    /// The device file. The kernel's `/dev/dm-N` may belong to another volume as soon as this one is closed.
    path: PathBuf,
}

impl LinearDevice {
    pub(super) fn new(id: [u8; 16]) -> Self {
        let id = hex::encode(id);
        Self {
            device: MappedDevice(format!("{LINEAR}{id}")),
            path: Path::new("/dev").join(format!("{ARRAY}{id}-linear")),
        }
    }

    /// Extends the device to the array's size, if it exists. This waits for in-flight I/O, so the array must not block
    /// writes.
    pub(super) fn follow_size(&self, array: &RaidArray) -> Result<(), DiskError> {
        if self.device.status()?.is_some() {
            self.map(array)?;
        }
        Ok(())
    }

    /// Runs `work` while no request passes the device. Requests are queued meanwhile.
    pub(super) fn while_suspended<T>(
        &self,
        work: impl FnOnce() -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let result = self.device.suspend().and_then(|()| work());
        self.device.resume()?;
        result
    }

    /// Fails while the device is in use.
    pub(super) fn remove(&self) -> Result<(), DiskError> {
        self.device.remove()?;
        self.remove_file()
    }

    /// Creates the device and its file unless they exist. Does not wait for I/O.
    fn create(&self, array: &RaidArray) -> Result<(), DiskError> {
        let number = match self.device.status()? {
            Some(status) if status.target.sectors > 0 => status.device,
            // A device without a table is left by an interrupted creation.
            Some(_) | None => self.map(array)?,
        };
        if mapper::read_number(&self.path).is_ok_and(|current| current == number) {
            return Ok(());
        }
        self.remove_file()?;
        mknodat(CWD, &self.path, FileType::BlockDevice, Mode::RUSR | Mode::WUSR, number)
            .map_err(failed("create", &self.path))
    }

    /// Maps the whole array, and returns the device's number.
    fn map(&self, array: &RaidArray) -> Result<u64, DiskError> {
        let lower = array.device();
        let target = mapper::linear(mapper::read_number(&lower)?, 0, mapper::read_size(&lower)?);
        self.device.activate_if_changed(&[target])
    }

    fn remove_file(&self) -> Result<(), DiskError> {
        ignore_not_found(fs::remove_file(&self.path)).map_err(failed("remove", &self.path))
    }
}

impl MirroredVolume<'_> {
    /// Returns the device for file systems and pods, and creates it if needed. Needs the volume's lock.
    ///
    /// A volume that 0.4.0 has opened keeps using the array until it is closed. A mount has the array exclusively, and
    /// pods on two devices would have separate page caches.
    pub(super) fn prepare_device(&self, array: &RaidArray) -> Result<PathBuf, DiskError> {
        if !self.runtime_state.has(Flag::Linear) {
            return Ok(array.device());
        }
        let linear = self.linear();
        linear.create(array)?;
        Ok(linear.path)
    }

    pub(super) fn linear(&self) -> LinearDevice {
        LinearDevice::new(self.id)
    }
}

/// Whether a device number belongs to a replicated volume.
pub(crate) fn is_replicated_device(number: u64) -> bool {
    let name = sysfs::read(&mapper::sysfs_directory(number).join("dm/name"));
    name.starts_with(LINEAR) || major(number) == MD
}
