//! Scan of the devices that are already present (the counterpart of `udevadm trigger`).
//!
//! Every bus is scanned. A device's modalias is read from its `uevent` file, because some buses, such as `mmc` and
//! `auxiliary`, have no `modalias` file.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// A scan that is repeated while drivers add devices. It reads each device once.
#[derive(Debug)]
pub(super) struct DeviceScan {
    sysfs: PathBuf,
    devices: BTreeSet<PathBuf>,
    modaliases: BTreeSet<String>,
}

impl DeviceScan {
    pub(super) fn new(sysfs: &Path) -> Self {
        Self { sysfs: sysfs.to_owned(), devices: BTreeSet::new(), modaliases: BTreeSet::new() }
    }

    /// Returns the modaliases that no earlier call has returned, in sorted order.
    pub(super) fn list_new_modaliases(&mut self) -> Vec<String> {
        let mut found = BTreeSet::new();
        if self.devices.is_empty() {
            // A CPU's modalias can be too long for its `uevent` file.
            let cpu = fs::read_to_string(self.sysfs.join("devices/system/cpu/modalias"));
            found.extend(cpu.map(|text| text.trim().to_owned()));
        }
        let buses = list_directory(&self.sysfs.join("bus"));
        for device in buses.flat_map(|bus| list_directory(&bus.join("devices"))) {
            if !self.devices.contains(&device) {
                found.extend(read_modalias(&device));
                self.devices.insert(device);
            }
        }
        found.into_iter().filter(|modalias| self.modaliases.insert(modalias.clone())).collect()
    }
}

fn list_directory(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn read_modalias(device: &Path) -> Option<String> {
    // Other values come from the device, and need not be UTF-8.
    let bytes = fs::read(device.join("uevent")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    text.lines().find_map(|line| line.strip_prefix("MODALIAS=")).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_covers_every_bus_and_returns_each_modalias_once() {
        let sysfs = tempfile::tempdir().expect("a directory");
        let write = |path: &str, contents: &[u8]| {
            let path = sysfs.path().join(path);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(path, contents).expect("written");
        };
        write("devices/system/cpu/modalias", b"cpu:type:x86\n");
        write("bus/mmc/devices/mmc0:0001/uevent", b"MMC_NAME=\xff\nMODALIAS=mmc:block\n");
        write("bus/memory/devices/memory0/uevent", b"");
        let mut scan = DeviceScan::new(sysfs.path());
        assert_eq!(scan.list_new_modaliases(), ["cpu:type:x86", "mmc:block"]);
        write("bus/mmc/devices/mmc1:0001/uevent", b"MODALIAS=mmc:block\n");
        write(
            "bus/auxiliary/devices/mlx4_core.eth.0/uevent",
            b"MODALIAS=auxiliary:mlx4_core.eth\n",
        );
        assert_eq!(scan.list_new_modaliases(), ["auxiliary:mlx4_core.eth"]);
        assert!(scan.list_new_modaliases().is_empty());
    }
}
