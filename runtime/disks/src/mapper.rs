//! Device-mapper devices by name, and the tables that several modules use.

use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use podium_init::device_mapper::{DeviceMapper, Status, Target};
use podium_init::replicated_volumes::named;
use rustix::fs::{major, minor};

use crate::error::{DiskError, failed};
use crate::replicated::sysfs::retry_on;

pub(crate) const SECTOR_BYTES: u64 = 512;

/// A handle to a mapped device, which may not exist.
#[derive(Debug, Clone)]
pub(crate) struct MappedDevice(pub(crate) String);

impl MappedDevice {
    pub(crate) fn status(&self) -> Result<Option<Status>, DiskError> {
        self.call("get the status of", DeviceMapper::status)
    }

    /// Creates the device if needed, and loads a table that takes effect at the next resume. Returns the device number.
    pub(crate) fn load(&self, table: &[Target]) -> Result<u64, DiskError> {
        let device = match self.status()? {
            Some(status) => status.device,
            None => self.call("create", DeviceMapper::create_empty)?,
        };
        self.call("load a table into", |mapper, name| mapper.load(name, table))?;
        Ok(device)
    }

    /// Loads and activates a table. Returns the device number.
    pub(crate) fn activate(&self, table: &[Target]) -> Result<u64, DiskError> {
        let device = self.load(table)?;
        self.resume()?;
        Ok(device)
    }

    /// Activates a table, unless the device runs with a first target of the same type and size. Returns the device
    /// number.
    pub(crate) fn activate_if_changed(&self, table: &[Target]) -> Result<u64, DiskError> {
        let is_same = |current: &Target| {
            table
                .first()
                .is_some_and(|new| new.kind == current.kind && new.sectors == current.sectors)
        };
        let current = self.status()?.filter(|status| !status.suspended && is_same(&status.target));
        match current {
            Some(status) => Ok(status.device),
            None => self.activate(table),
        }
    }

    pub(crate) fn suspend(&self) -> Result<(), DiskError> {
        self.call("suspend", DeviceMapper::suspend)
    }

    pub(crate) fn resume(&self) -> Result<(), DiskError> {
        self.call("resume", DeviceMapper::resume)
    }

    /// Removes the device, with retries because its last user may release it asynchronously.
    pub(crate) fn remove(&self) -> Result<(), DiskError> {
        self.call("remove", |mapper, name| {
            retry_on(io::ErrorKind::ResourceBusy, || mapper.remove(name))
        })
    }

    pub(crate) fn remove_if_unused(&self) -> Result<(), DiskError> {
        self.call("remove", |mapper, name| match mapper.remove(name) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(()),
            removed => removed,
        })
    }

    /// Lists the devices directly below this one whose names start with `prefix`.
    pub(crate) fn list_lower_devices(&self, prefix: &str) -> Result<Vec<PathBuf>, DiskError> {
        let Some(status) = self.status()? else { return Ok(Vec::new()) };
        let names = named(&sysfs_directory(status.device).join("slaves"), prefix);
        Ok(names.into_iter().map(|name| crate::private_node::locate(&name)).collect())
    }

    fn call<T>(
        &self,
        action: &'static str,
        request: impl FnOnce(&DeviceMapper, &str) -> io::Result<T>,
    ) -> Result<T, DiskError> {
        let result = DeviceMapper::open().and_then(|mapper| request(&mapper, &self.0));
        result.map_err(failed(action, Path::new(&self.0)))
    }
}

pub(crate) fn target(kind: &str, bytes: u64, parameters: String) -> Target {
    Target { kind: kind.to_owned(), sectors: bytes / SECTOR_BYTES, text: parameters }
}

/// A target that maps `bytes` of a device, starting at `offset`.
pub(crate) fn linear(device: u64, offset: u64, bytes: u64) -> Target {
    target("linear", bytes, format!("{} {}", format_number(device), offset / SECTOR_BYTES))
}

/// Formats a device number as `MAJOR:MINOR`.
pub(crate) fn format_number(device: u64) -> String {
    format!("{}:{}", major(device), minor(device))
}

/// The path of the mapped device with this number.
pub(crate) fn device_path(device: u64) -> PathBuf {
    format!("/dev/dm-{}", minor(device)).into()
}

pub(crate) fn sysfs_directory(device: u64) -> PathBuf {
    Path::new("/sys/dev/block").join(format_number(device))
}

pub(crate) fn read_number(device: &Path) -> Result<u64, DiskError> {
    Ok(fs::metadata(device).map_err(failed("stat", device))?.rdev())
}

pub(crate) fn read_size(device: &Path) -> Result<u64, DiskError> {
    let end = File::open(device).and_then(|mut file| file.seek(io::SeekFrom::End(0)));
    end.map_err(failed("measure", device))
}
