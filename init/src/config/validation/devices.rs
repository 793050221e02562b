//! Validation of the config's `machine.devices:` section. `at` is the path of the field being validated.

use std::collections::BTreeSet;

use super::Validator;
use super::machine::is_qualified_name;
use crate::config::devices::{DeviceResource, DeviceSelector};
use crate::config::{document, notation};
use crate::hardware::devices::{RAW_USB_DIRECTORY, may_include_reserved};

/// Four times the most pods that a node can have.
const SHARES_MAX: u32 = 1000;
/// The directories of udev's links.
const UDEV_DIRECTORIES: [&str; 2] = ["/by-id", "/by-path"];

impl Validator<'_> {
    /// Validates the device resources at the field path `at`. Problems are recorded in `self`.
    pub(super) fn check_devices(
        &mut self,
        at: &str,
        resources: Vec<document::DeviceResource>,
    ) -> Vec<DeviceResource> {
        let mut names = BTreeSet::new();
        let mut checked = Vec::new();
        for (index, resource) in resources.into_iter().enumerate() {
            let at = format!("{at}[{index}]");
            let document::DeviceResource { name, selectors, shares, container_path } = resource;
            if !is_extended_resource(&name) {
                let rule = "must be a name with a domain other than kubernetes.io, such as example.com/zigbee";
                self.problem(format!("{at}.name"), format!("{rule}, found {name:?}"));
            } else if !names.insert(name.clone()) {
                let reason =
                    format!("{name} is already the name of another entry; add a selector there");
                self.problem(format!("{at}.name"), reason);
            }
            if selectors.is_empty() {
                self.problem(
                    format!("{at}.selectors"),
                    "is empty; add `- {usb: 10c4:ea60}`, for example",
                );
            }
            let selectors = selectors.into_iter().enumerate().filter_map(|(index, selector)| {
                self.check_selector(&format!("{at}.selectors[{index}]"), selector)
            });
            let selectors = selectors.collect();
            self.optional_within(&format!("{at}.shares"), shares, [1, SHARES_MAX]);
            let container_path = container_path.and_then(|path| {
                let field = format!("{at}.containerPath");
                if path.contains(notation::WILDCARDS) {
                    self.problem(&field, format!("must not have a wildcard, found {path:?}"));
                }
                self.check_device_path(&field, &path)
            });
            checked.push(DeviceResource {
                name,
                selectors,
                shares: shares.unwrap_or(1),
                container_path,
            });
        }
        checked
    }

    /// Validates the device selector at the field path `at`. Returns `None` after reporting one that is unusable.
    fn check_selector(
        &mut self,
        at: &str,
        selector: document::DeviceSelector,
    ) -> Option<DeviceSelector> {
        let document::DeviceSelector { usb, serial, pci, path } = selector;
        if serial.is_some() && usb.is_none() {
            self.problem(format!("{at}.serial"), "requires usb");
        }
        match (usb, pci, path) {
            (Some(text), None, None) => {
                let id = notation::parse_device_id(&text);
                if id.is_none() {
                    let rule = "must be a vendor and product ID such as 10c4:ea60";
                    self.problem(format!("{at}.usb"), format!("{rule}, found {text:?}"));
                }
                let serial = serial.map(|serial| serial.trim().to_owned());
                Some(DeviceSelector::Usb { id: id?, serial })
            }
            (None, Some(text), None) => {
                let is_glob = text.contains(notation::WILDCARDS);
                let address = if is_glob { None } else { notation::pci(&text) };
                let id = notation::parse_device_id(&text).or(address);
                if id.is_none() {
                    let rule = "must be an ID such as 8086:46d1 or an address such as 0000:00:02.0";
                    self.problem(format!("{at}.pci"), format!("{rule}, found {text:?}"));
                }
                id.map(DeviceSelector::Pci)
            }
            (None, None, Some(path)) => self.check_path_selector(&format!("{at}.path"), &path),
            _ => {
                self.problem(at, "needs exactly one of usb, pci and path");
                None
            }
        }
    }

    /// Validates a device path or glob. Reports it and returns `None` if it could match a reserved or unintended
    /// device.
    fn check_path_selector(&mut self, at: &str, text: &str) -> Option<DeviceSelector> {
        let path = self.check_device_path(at, text)?;
        let literal_prefix = path.split(notation::WILDCARDS).next().unwrap_or_default();
        let reason = if may_include_reserved(&path) {
            "may match a disk, or the machine's memory, console or watchdog; use a narrower path, or a PersistentVolume for a disk"
        } else if path.starts_with(RAW_USB_DIRECTORY)
            || RAW_USB_DIRECTORY.starts_with(literal_prefix)
        {
            "may match any USB device, because their numbers change; select one with `usb`"
        } else if UDEV_DIRECTORIES.iter().any(|directory| path.contains(directory)) {
            "is a link of udev, which the machine lacks; use `usb` with `serial`, or `pci`, and set this path as containerPath"
        } else {
            return Some(DeviceSelector::Path(path));
        };
        self.problem(at, format!("{path} {reason}"));
        None
    }

    /// Returns the path without repeated or trailing slashes, or `None` after reporting that it is not below `/dev`.
    fn check_device_path(&mut self, at: &str, text: &str) -> Option<String> {
        let relative = text.trim().strip_prefix("/dev/").unwrap_or_default();
        let names: Vec<&str> = relative.split('/').filter(|name| !name.is_empty()).collect();
        let is_plain = |name: &&str| {
            !name.starts_with('.')
                && name.len() <= 200
                && name.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if names.is_empty() || !names.iter().all(is_plain) {
            self.problem(
                at,
                format!("must be a path below /dev such as /dev/ttyUSB0, found {text:?}"),
            );
            return None;
        }
        Some(format!("/dev/{}", names.join("/")))
    }
}

/// Kubernetes' rule for the names of extended resources.
fn is_extended_resource(name: &str) -> bool {
    name.contains('/')
        && !name.contains("kubernetes.io/")
        && !name.starts_with("requests.")
        && is_qualified_name(&format!("requests.{name}"))
}
