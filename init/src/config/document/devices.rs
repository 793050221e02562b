//! YAML schema of the config's `machine.devices:` section.

use serde::{Deserialize, Serialize};

/// Devices that pods request as one extended resource.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct DeviceResource {
    /// The resource name, with a domain, such as `example.com/zigbee`.
    pub name: String,
    /// The resource has every device that matches one of these.
    pub selectors: Vec<DeviceSelector>,
    /// The number of containers that may use each device at once, from 1 to 1000. Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shares: Option<u32>,
    /// The path of a device's first node in containers, such as `/dev/zigbee`. Defaults to its path on the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container_path: Option<String>,
}

/// Device selector. Set exactly one of `usb`, `pci` and `path`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct DeviceSelector {
    /// A USB vendor and product ID, such as `10c4:ea60`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usb: Option<String>,
    /// The serial number of the USB device. Requires `usb`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// A PCI vendor and device ID, such as `8086:46d1`, or an address, such as `0000:00:02.0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pci: Option<String>,
    /// A glob for character devices, such as `/dev/dri/renderD*`, or a directory that counts as one device, such as `/dev/snd`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
}
