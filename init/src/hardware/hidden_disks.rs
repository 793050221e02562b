//! Detection of storage controllers that hide NVMe disks from Linux, which Intel's do if the firmware's SATA mode is
//! RAID.

use std::path::Path;

use super::{entries, file_name, text};

const INTEL: &str = "0x8086";
/// The PCI class and subclass of RAID controllers.
const RAID_CLASS: &str = "0x0104";
const REMEDY: &str =
    "in the firmware setup, change the SATA mode from RAID (\"RAID On\", Intel RST or VMD) to AHCI";

/// Returns one sentence for each controller that hides disks. It names the remedy, starts in lower case and has no
/// final period, like an error message.
pub fn list_hidden_disks() -> Vec<String> {
    if crate::native::is_native() {
        // sysfs lists the host's controllers.
        return Vec::new();
    }
    list_in(Path::new("/sys/bus/pci/devices"))
}

fn list_in(pci_devices: &Path) -> Vec<String> {
    entries(pci_devices).iter().filter_map(|controller| describe(controller)).collect()
}

fn describe(controller: &Path) -> Option<String> {
    let read = |file: &str| text(&controller.join(file));
    // Only the `ahci` driver has this attribute.
    let remapped: u32 = read("remapped_nvme").parse().unwrap_or_default();
    let is_intel_raid = || read("class").starts_with(RAID_CLASS) && read("vendor") == INTEL;
    let problem = match remapped {
        0 if is_intel_raid() && !controller.join("driver").exists() => {
            "has no driver in this image, and may hide disks".to_owned()
        }
        0 => return None,
        1 => "hides an NVMe disk".to_owned(),
        count => format!("hides {count} NVMe disks"),
    };
    Some(format!("the storage controller {} {problem}: {REMEDY}", file_name(controller)))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn controllers_that_hide_disks_are_named_with_the_remedy() {
        let devices = tempfile::tempdir().expect("a directory");
        for (address, vendor, class, has_driver, remapped) in [
            ("0000:00:0e.0", INTEL, "0x010400", false, None),
            ("0000:00:0f.0", INTEL, "0x010400", true, None),
            ("0000:00:16.0", INTEL, "0x078000", false, None),
            ("0000:00:17.0", INTEL, "0x010400", true, Some("1\n")),
            ("0000:00:18.0", INTEL, "0x010400", true, Some("2\n")),
            ("0000:00:1f.2", INTEL, "0x010601", true, Some("0\n")),
            ("0000:03:00.0", "0x1000", "0x010400", false, None),
        ] {
            let controller = devices.path().join(address);
            fs::create_dir(&controller).expect("created");
            fs::write(controller.join("vendor"), format!("{vendor}\n")).expect("written");
            fs::write(controller.join("class"), format!("{class}\n")).expect("written");
            if has_driver {
                fs::create_dir(controller.join("driver")).expect("created");
            }
            if let Some(count) = remapped {
                fs::write(controller.join("remapped_nvme"), count).expect("written");
            }
        }
        let problems = [
            "0000:00:0e.0 has no driver in this image, and may hide disks",
            "0000:00:17.0 hides an NVMe disk",
            "0000:00:18.0 hides 2 NVMe disks",
        ];
        let expected =
            problems.map(|problem| format!("the storage controller {problem}: {REMEDY}"));
        assert_eq!(list_in(devices.path()), expected);
        assert!(list_in(&devices.path().join("absent")).is_empty());
    }
}
