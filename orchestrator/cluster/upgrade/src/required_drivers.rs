//! Detection of required kernel drivers from sysfs: those of fixed disks, of network interfaces with a carrier, and of
//! their parent devices.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use podium_init::hardware::has_removable_medium;

/// The line by which a partition's `uevent` file identifies STATE.
const STATE_PARTITION: &str = "PARTNAME=PODIUM-STATE";

/// Returns the loaded or built-in modules that drive disks and interfaces, each with one device that needs it. Skips
/// removable disks without STATE. `sys` is the sysfs root.
pub(crate) fn in_use(sys: &Path) -> BTreeMap<String, String> {
    let mut drivers = BTreeMap::new();
    for (class, is_needed) in [
        ("block", is_fixed_or_has_state as fn(&Path) -> bool),
        ("net", has_carrier as fn(&Path) -> bool),
    ] {
        for entry in fs::read_dir(sys.join("class").join(class)).into_iter().flatten().flatten() {
            let directory = entry.path();
            let device = entry.file_name().to_string_lossy().into_owned();
            if !is_needed(&directory) {
                continue;
            }
            // Virtual devices such as partitions, loop devices and bridges have no device link.
            let Ok(device_path) = fs::canonicalize(directory.join("device")) else { continue };
            for driver in device_path.ancestors().filter_map(find_module) {
                drivers.entry(driver).or_insert_with(|| device.clone());
            }
        }
    }
    drivers
}

fn has_contents(file: &Path, expected: &str) -> bool {
    fs::read_to_string(file).is_ok_and(|text| text.trim() == expected)
}

fn is_fixed_or_has_state(disk: &Path) -> bool {
    !has_removable_medium(disk) || has_state(disk)
}

fn has_state(disk: &Path) -> bool {
    let entries = fs::read_dir(disk).into_iter().flatten().flatten();
    let mut uevents = entries.filter_map(|it| fs::read_to_string(it.path().join("uevent")).ok());
    uevents.any(|uevent| uevent.lines().any(|line| line == STATE_PARTITION))
}

fn has_carrier(link: &Path) -> bool {
    // Reading fails for an interface that is down.
    has_contents(&link.join("carrier"), "1")
}

/// Returns the kernel module that drives a device. `None` for a driver without a module, which every kernel includes.
fn find_module(device: &Path) -> Option<String> {
    let module = fs::canonicalize(device.join("driver").join("module")).ok()?;
    Some(module.file_name()?.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn drivers_of_used_devices_and_their_parents_are_found() {
        let folder = tempfile::tempdir().expect("a folder");
        let sys = folder.path();
        let make = |path: &str| {
            let path = sys.join(path);
            fs::create_dir_all(&path).expect("made");
            path
        };
        // Binds a driver, with or without a module, to a device.
        let drive = |device: &str, driver: &str, module: Option<&str>| {
            let (device, driver) = (make(device), make(&format!("bus/drivers/{driver}")));
            symlink(&driver, device.join("driver")).expect("linked");
            if let Some(module) = module {
                symlink(make(&format!("module/{module}")), driver.join("module")).expect("linked");
            }
        };
        drive("devices/pci0", "pcieport", None);
        drive("devices/pci0/4", "virtio-pci", Some("virtio_pci"));
        drive("devices/pci0/4/virtio1", "virtio_blk", Some("virtio_blk"));
        drive("devices/pci0/5", "e1000e", Some("e1000e"));
        drive("devices/pci0/6", "ixgbe", Some("ixgbe"));
        drive("devices/pci0/7", "usb-storage", Some("usb_storage"));
        for (device, device_path, file, says) in [
            ("class/block/vda", Some("pci0/4/virtio1"), "removable", "0\n"),
            ("class/block/sda", Some("pci0/7"), "removable", "1\n"),
            ("class/block/loop0", None, "removable", "0\n"),
            ("class/net/eth0", Some("pci0/5"), "carrier", "1\n"),
            ("class/net/eth1", Some("pci0/6"), "carrier", "0\n"),
        ] {
            let device = make(device);
            fs::write(device.join(file), says).expect("written");
            if let Some(device_path) = device_path {
                symlink(sys.join("devices").join(device_path), device.join("device"))
                    .expect("linked");
            }
        }
        let found = in_use(sys);
        let found: Vec<_> =
            found.iter().map(|(driver, device)| (driver.as_str(), device.as_str())).collect();
        assert_eq!(found, [("e1000e", "eth0"), ("virtio_blk", "vda"), ("virtio_pci", "vda")]);

        let state = make("class/block/sda/sda2").join("uevent");
        fs::write(state, "PARTN=2\nPARTNAME=PODIUM-STATE\n").expect("written");
        assert_eq!(in_use(sys)["usb_storage"], "sda", "the machine runs from the USB drive");
        assert!(in_use(&sys.join("nothing")).is_empty());
    }
}
