//! Inventory of the character devices that `machine.devices` can offer to pods, from sysfs.
//!
//! A device node belongs to its nearest ancestor that is a USB device or a PCI function. Block devices are never
//! listed, and the nodes that give other access to disks or to the machine itself are marked as reserved.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use super::{entries, file_name, matches, text};

/// Globs for the reserved paths. Those of block devices serve to reject a config early.
const RESERVED_PATHS: &str = "block/* bsg/* btrfs-control dax* disk/* dm-* loop* mapper/* md* megaraid* mmcblk* mpt* mtd* nbd* \
    ng[0-9]* nvme* rbd* sd* sg[0-9]* sr[0-9]* ubi* ublk* vd* xvd* \
    console cpu/* kmsg mem port ptmx snapshot tty tty[0-9]* vcs* watchdog*";
/// The directory of the nodes for raw access to USB devices, as libusb uses them.
pub const RAW_USB_DIRECTORY: &str = "/dev/bus/usb/";
/// The USB interface classes mass storage and hub. A hub can turn off the port of a disk.
const RESERVED_USB_CLASSES: [u8; 2] = [0x08, 0x09];
const PCI_STORAGE_CLASS: &str = "0x01";

/// A USB device, a PCI function, or a single device node that belongs to neither.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    pub bus: Option<Bus>,
    /// The USB port such as `1-2.4`, the PCI address, or the path of the only node.
    pub address: String,
    /// Vendor and product, such as `10c4:ea60`.
    pub id: String,
    /// The serial number of a USB device that has no reserved node.
    pub serial: String,
    /// The product name of a USB device that has no reserved node.
    pub product: String,
    /// The node that applications usually open comes first.
    pub nodes: Vec<Node>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bus {
    Usb,
    Pci,
}

/// A character device node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    pub path: String,
    pub major: u32,
    pub minor: u32,
    /// Whether it gives access to a disk, or to the machine's memory, console or watchdog.
    pub is_reserved: bool,
}

/// Lists the machine's devices. Blocks while the kernel probes or resets a USB device.
pub fn list() -> Vec<Device> {
    if crate::native::is_native() {
        // sysfs lists the host's devices.
        return Vec::new();
    }
    scan(Path::new("/sys"))
}

/// Whether a path below `/dev`, a glob or a directory may include a reserved path. Only the part before the first
/// wildcard is compared.
pub fn may_include_reserved(pattern: &str) -> bool {
    let name = pattern.strip_prefix("/dev/").unwrap_or(pattern);
    let (start, prefix) = match name.split_once(['*', '?', '[']) {
        Some((start, _)) => (start, start.to_owned()),
        None => (name, format!("{name}/")),
    };
    RESERVED_PATHS.split(' ').any(|glob| matches(glob, start) || glob.starts_with(&prefix))
}

/// Lists the character device nodes in sysfs, grouped by the USB or PCI device that they belong to.
fn scan(sysfs: &Path) -> Vec<Device> {
    let mut devices = BTreeMap::<String, Device>::new();
    for link in entries(sysfs.join("dev/char")) {
        // The removal of a device causes a uevent, and so another scan.
        let Some(mut device) = read_device(&link) else { continue };
        let nodes = std::mem::take(&mut device.nodes);
        devices.entry(device.address.clone()).or_insert(device).nodes.extend(nodes);
    }
    for device in devices.values_mut() {
        device.nodes.sort_by_key(|node| (rank(&node.path), node.path.clone()));
        // These attributes wait for the device's lock, which the kernel holds while it resets a failing disk.
        if device.bus == Some(Bus::Usb) && !device.nodes.iter().any(|node| node.is_reserved) {
            let directory = sysfs.join("bus/usb/devices").join(&device.address);
            device.serial = text(&directory.join("serial"));
            device.product = text(&directory.join("product"));
        }
    }
    devices.into_values().collect()
}

fn rank(path: &str) -> u8 {
    if path.starts_with("/dev/tty") || path.starts_with("/dev/dri/render") {
        0
    } else if path.starts_with(RAW_USB_DIRECTORY) {
        2
    } else {
        1
    }
}

/// Reads an entry of `/sys/dev/char`, and returns the device that it belongs to with only this node.
fn read_device(link: &Path) -> Option<Device> {
    let directory = link.canonicalize().ok()?;
    let variables = fs::read_to_string(directory.join("uevent")).ok()?;
    let find = |prefix: &str| variables.lines().find_map(|line| line.strip_prefix(prefix));
    let path = format!("/dev/{}", find("DEVNAME=")?);
    let mut node = Node {
        major: find("MAJOR=")?.parse().ok()?,
        minor: find("MINOR=")?.parse().ok()?,
        is_reserved: may_include_reserved(&path),
        path,
    };
    let owner = directory.ancestors().find_map(|ancestor| Some((ancestor, find_bus(ancestor)?)));
    let Some((owner, bus)) = owner else {
        return Some(Device { address: node.path.clone(), nodes: vec![node], ..Device::default() });
    };
    let id_files = match bus {
        Bus::Usb => ["idVendor", "idProduct"],
        Bus::Pci => ["vendor", "device"],
    };
    node.is_reserved |= match bus {
        Bus::Usb if owner == directory => {
            has_reserved_interface(&fs::read(owner.join("descriptors")).ok()?)
        }
        Bus::Usb => false,
        Bus::Pci => text(&owner.join("class")).starts_with(PCI_STORAGE_CLASS),
    };
    let id = id_files.map(|file| text(&owner.join(file)).replace("0x", "")).join(":");
    Some(Device {
        bus: Some(bus),
        address: file_name(owner),
        id,
        nodes: vec![node],
        ..Device::default()
    })
}

fn find_bus(directory: &Path) -> Option<Bus> {
    if matches("????:??:??.?", &file_name(directory)) {
        return Some(Bus::Pci);
    }
    directory.join("idVendor").exists().then_some(Bus::Usb)
}

/// Searches the descriptors of all configurations (USB 2.0, section 9.6.5). Unlike the interfaces in sysfs, they exist
/// before the node does.
fn has_reserved_interface(mut descriptors: &[u8]) -> bool {
    const INTERFACE: u8 = 4;
    while let Some(length @ 2..) = descriptors.first()
        && let Some((descriptor, rest)) = descriptors.split_at_checked(usize::from(*length))
    {
        if let [_, INTERFACE, _, _, _, class, ..] = descriptor
            && RESERVED_USB_CLASSES.contains(class)
        {
            return true;
        }
        descriptors = rest;
    }
    false
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const XHCI: &str = "devices/pci0000:00/0000:00:14.0";

    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        fn write(&self, path: &str, content: impl AsRef<[u8]>) {
            let path = self.0.path().join(path);
            fs::create_dir_all(path.with_file_name("")).expect("a directory");
            fs::write(path, content).expect("a file");
        }

        fn link(&self, path: &str, target: &str) {
            let path = self.0.path().join(path);
            fs::create_dir_all(path.with_file_name("")).expect("a directory");
            symlink(self.0.path().join(target), path).expect("a link");
        }

        fn add_node(&self, directory: &str, name: &str, major: u32, minor: u32) {
            let variables = format!("MAJOR={major}\nMINOR={minor}\nDEVNAME={name}\n");
            self.write(&format!("{directory}/uevent"), variables);
            self.link(&format!("dev/char/{major}:{minor}"), directory);
        }

        fn add_usb(&self, port: u32, [vendor, product]: [&str; 2], class: u8) -> String {
            let directory = format!("{XHCI}/usb1/1-{port}");
            let configuration = [9, 2, 18, 0, 1, 1, 0, 0x80, 50];
            let interface = [9, 4, 0, 0, 2, class, 0, 0, 0];
            self.write(&format!("{directory}/descriptors"), [configuration, interface].concat());
            self.write(&format!("{directory}/idVendor"), vendor);
            self.write(&format!("{directory}/idProduct"), product);
            self.write(&format!("{directory}/serial"), "A1\n");
            self.link(&format!("bus/usb/devices/1-{port}"), &directory);
            self.add_node(&directory, &format!("bus/usb/001/00{port}"), 189, port);
            directory
        }

        fn add_pci(&self, address: &str, values: [&str; 3]) -> String {
            let directory = format!("devices/pci0000:00/{address}");
            for (file, value) in ["vendor", "device", "class"].into_iter().zip(values) {
                self.write(&format!("{directory}/{file}"), value);
            }
            directory
        }
    }

    #[test]
    fn nodes_are_grouped_by_device_and_those_of_disks_are_reserved() {
        let sysfs = Sysfs(tempfile::tempdir().expect("a directory"));
        let stick = sysfs.add_usb(2, ["10c4", "ea60"], 0xff);
        sysfs.add_node(&format!("{stick}/1-2:1.0/gpiochip0"), "gpiochip0", 254, 0);
        sysfs.add_node(&format!("{stick}/1-2:1.0/ttyUSB0/tty/ttyUSB0"), "ttyUSB0", 188, 0);
        sysfs.add_usb(3, ["0781", "5581"], 0x08);
        sysfs.add_usb(4, ["05e3", "0610"], 0x09);
        let gpu = sysfs.add_pci("0000:00:02.0", ["0x8086", "0x46d1", "0x030000"]);
        sysfs.add_node(&format!("{gpu}/drm/card0"), "dri/card0", 226, 0);
        sysfs.add_node(&format!("{gpu}/drm/renderD128"), "dri/renderD128", 226, 128);
        let raid = sysfs.add_pci("0000:03:00.0", ["0x9005", "0x028f", "0x010400"]);
        sysfs.add_node(&format!("{raid}/misc/aac"), "aac0", 10, 120);
        sysfs.add_node("devices/virtual/misc/kvm", "kvm", 10, 232);
        sysfs.add_node("devices/virtual/nvme-subsystem/nvme-subsys0/ng0n1", "ng0n1", 240, 0);
        sysfs.link("dev/char/1:1", "devices/removed");
        let describe = |device: &Device| {
            let mark = |node: &Node| if node.is_reserved { "!" } else { "" };
            let nodes = device.nodes.iter().map(|node| format!(" {}{}", mark(node), node.path));
            let Device { address, id, serial, .. } = device;
            format!("{address} [{id}] [{serial}]{}", String::from_iter(nodes))
        };
        let devices = scan(sysfs.0.path());
        assert_eq!(
            Vec::from_iter(devices.iter().map(describe)),
            [
                "/dev/kvm [] [] /dev/kvm",
                "/dev/ng0n1 [] [] !/dev/ng0n1",
                "0000:00:02.0 [8086:46d1] [] /dev/dri/renderD128 /dev/dri/card0",
                "0000:03:00.0 [9005:028f] [] !/dev/aac0",
                "1-2 [10c4:ea60] [A1] /dev/ttyUSB0 /dev/gpiochip0 /dev/bus/usb/001/002",
                "1-3 [0781:5581] [] !/dev/bus/usb/001/003",
                "1-4 [05e3:0610] [] !/dev/bus/usb/001/004",
            ]
        );
        assert_eq!((devices[0].nodes[0].major, devices[0].nodes[0].minor), (10, 232));
    }

    #[test]
    fn malformed_descriptors_end_the_search() {
        for descriptors in [&[][..], &[0, 4, 0, 0, 0, 8], &[9, 4, 0], &[2, 4]] {
            assert!(!has_reserved_interface(descriptors), "{descriptors:?}");
        }
    }
}
