//! Validated `machine.devices:` section of the config, and assignment of the machine's devices to its extended
//! resources; pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::hardware::devices::{Bus, Device, Node};
use crate::hardware::matches;

/// An extended resource whose devices are interchangeable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceResource {
    /// The resource name, such as `example.com/zigbee`.
    pub name: String,
    /// A device must match one of them. Never empty.
    pub selectors: Vec<DeviceSelector>,
    /// The number of containers that may use each device at once.
    pub shares: u32,
    /// The path of a device's first node in containers, if it is not the same as on the machine.
    pub container_path: Option<String>,
}

/// Device selector. IDs have the form `10c4:ea60`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceSelector {
    /// Each USB device with this ID and, if it is set, serial number.
    Usb { id: String, serial: Option<String> },
    /// Each PCI function with this ID or address.
    Pci(String),
    /// Each node that matches this glob, or all nodes in this directory as one device.
    Path(String),
}

/// Devices by their [address](Device::address) or path, each with its nodes.
pub type Selection<'a> = BTreeMap<&'a str, Vec<&'a Node>>;

impl DeviceSelector {
    fn select<'a>(&'a self, devices: &'a [Device]) -> Selection<'a> {
        let mut selection = Selection::new();
        for device in devices {
            for node in &device.nodes {
                if let Some(key) = self.find_key(device, node) {
                    selection.entry(key).or_default().push(node);
                }
            }
        }
        selection
    }

    /// Returns `None` if this selector does not match the device node. Otherwise returns the key that groups matching
    /// nodes into one allocatable device: a bus address, the node's path, or its directory.
    fn find_key<'a>(&'a self, device: &'a Device, node: &'a Node) -> Option<&'a str> {
        match self {
            Self::Usb { id, serial } => {
                // The serial number of a disk is not read, and the selector must still be reported.
                let has_serial = node.is_reserved
                    || serial
                        .as_ref()
                        .is_none_or(|serial| serial.eq_ignore_ascii_case(&device.serial));
                let is_selected = device.bus == Some(Bus::Usb) && device.id == *id && has_serial;
                is_selected.then_some(device.address.as_str())
            }
            Self::Pci(id) => {
                let has_id = device.id == *id || device.address == *id;
                (device.bus == Some(Bus::Pci) && has_id).then_some(device.address.as_str())
            }
            Self::Path(glob) if matches(glob, &node.path) => Some(&node.path),
            Self::Path(directory) => {
                let is_inside = node.path.strip_prefix(directory)?.starts_with('/');
                is_inside.then_some(directory.as_str())
            }
        }
    }
}

/// Returns the devices of each resource. A node goes to the first selector that matches it, and a device with a
/// reserved node to none.
pub fn assign<'a>(resources: &'a [DeviceResource], devices: &'a [Device]) -> Vec<Selection<'a>> {
    let mut taken = BTreeSet::new();
    let mut assigned = Vec::new();
    for resource in resources {
        let mut selection = Selection::new();
        for (key, nodes) in resource.selectors.iter().flat_map(|selector| selector.select(devices))
        {
            if nodes.iter().all(|node| !node.is_reserved && !taken.contains(&node.path)) {
                taken.extend(nodes.iter().map(|node| &node.path));
                selection.insert(key, nodes);
            }
        }
        assigned.push(selection);
    }
    assigned
}

/// A selector matches a device that pods must not get.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "machine.devices[{resource}].selectors[{selector}]: matches {path}, which belongs to a disk, a USB hub or the machine itself"
)]
pub struct ReservedDeviceError {
    resource: usize,
    selector: usize,
    path: String,
}

/// Checks that no selector matches a device that [`assign`] withholds because it is reserved.
pub fn check(resources: &[DeviceResource], devices: &[Device]) -> Result<(), ReservedDeviceError> {
    for (resource, DeviceResource { selectors, .. }) in resources.iter().enumerate() {
        for (index, selector) in selectors.iter().enumerate() {
            let mut nodes = selector.select(devices).into_values().flatten();
            if let Some(node) = nodes.find(|node| node.is_reserved) {
                return Err(ReservedDeviceError {
                    resource,
                    selector: index,
                    path: node.path.clone(),
                });
            }
        }
    }
    Ok(())
}
