//! Detection of PCI network and storage controllers without a driver.
//!
//! Devices that a server does not need are ignored: wireless cards, floppy controllers, hypervisors' legacy IDE
//! controllers, and virtual functions of a local card.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use super::NodeProblem;

/// Maximum devices listed, so that the message fits on a console line.
const NAMED_MAX: usize = 4;

/// A PCI device that needs a driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Device {
    kind: &'static str,
    /// Vendor and device ID, such as `8086:10d3`.
    id: String,
    /// PCI address, such as `0000:03:00.0`.
    address: String,
}

/// PCI bus scanner. Each device's identity is read once.
pub(super) struct Bus {
    folder: PathBuf,
    known: BTreeMap<OsString, Option<Device>>,
}

impl Bus {
    /// Creates the scanner. `sys` is the sysfs mount point.
    pub(super) fn new(sys: &Path) -> Self {
        Self { folder: sys.join("bus/pci/devices"), known: BTreeMap::new() }
    }

    /// Lists the devices that currently have no driver.
    pub(super) fn without_driver(&mut self) -> Vec<Device> {
        let mut before = std::mem::take(&mut self.known);
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let device = before.remove(&entry.file_name()).unwrap_or_else(|| read(&entry.path()));
            self.known.insert(entry.file_name(), device);
        }
        let lacks_driver =
            |device: &&Device| !self.folder.join(&device.address).join("driver").exists();
        self.known.values().flatten().filter(lacks_driver).cloned().collect()
    }
}

/// Reads a PCI device from its sysfs directory. Returns `None` unless a server needs a driver for it.
fn read(folder: &Path) -> Option<Device> {
    let number = |file: &str| {
        let text = fs::read_to_string(folder.join(file)).ok()?;
        u32::from_str_radix(text.trim().strip_prefix("0x")?, 16).ok()
    };
    // Class and subclass (PCI Code and ID Assignment Specification, 1.2 and 1.3).
    let kind = match number("class")? >> 8 {
        0x0200 => "network card",
        0x0100 | 0x0104..=0x0108 => "storage controller",
        _ => return None,
    };
    let id = format!("{:04x}:{:04x}", number("vendor")?, number("device")?);
    let address = folder.file_name()?.to_string_lossy().into_owned();
    // SR-IOV virtual functions need no driver on the host.
    let is_virtual_function = folder.join("physfn").exists();
    (!is_virtual_function).then_some(Device { kind, id, address })
}

/// Returns the node problem to report for devices without a driver, if there are any.
pub(super) fn to_problem(devices: &[Device]) -> Option<NodeProblem> {
    let name = |device: &Device| format!("the {} {} at {}", device.kind, device.id, device.address);
    let mut names: Vec<String> = devices.iter().take(NAMED_MAX).map(name).collect();
    if devices.len() > NAMED_MAX {
        names.push(format!("{} more", devices.len() - NAMED_MAX));
    }
    (!devices.is_empty()).then(|| NodeProblem {
        condition: "DriverMissing",
        reason: "DeviceWithoutDriver",
        message: format!("it has no driver for {}", names.join(" and ")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_is_reported_until_it_has_a_driver_or_is_removed() {
        let sys = tempfile::tempdir().expect("a folder");
        let at = |address: &str| sys.path().join("bus/pci/devices").join(address);
        let plug = |address: &str, class: &str, more: &str| {
            fs::create_dir_all(at(address).join(more)).expect("made");
            for (file, text) in [("class", class), ("vendor", "0x10ec"), ("device", "0x0139")] {
                fs::write(at(address).join(file), format!("{text}\n")).expect("written");
            }
        };
        let mut bus = Bus::new(sys.path());
        let mut said = || to_problem(&bus.without_driver()).map(|it| it.message);
        plug("0000:00:01.0", "0x020000", "driver");
        plug("0000:00:01.1", "0x020000", "physfn");
        for (address, class) in [("a", "0x010180"), ("b", "0x028000"), ("c", "0x030000"), ("d", "")]
        {
            plug(address, class, "power");
        }
        assert_eq!(said(), None);
        plug("0000:01:00.0", "0x020000", "power");
        plug("0000:02:00.0", "0x010400", "power");
        let both = "it has no driver for the network card 10ec:0139 at 0000:01:00.0 \
            and the storage controller 10ec:0139 at 0000:02:00.0";
        assert_eq!(said().as_deref(), Some(both));
        fs::create_dir(at("0000:01:00.0").join("driver")).expect("made");
        fs::remove_dir_all(at("0000:02:00.0")).expect("removed");
        assert_eq!(said(), None);
    }
}
