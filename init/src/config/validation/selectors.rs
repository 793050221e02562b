//! Validation of disk and NIC selectors in the machine config.

use super::Validator;
use crate::config::{DriveMatch, PortMatch, document, notation};
use crate::hardware::DriveKind;

/// The size units that releases before level 6 accept, and only after an integer.
const LEVEL_3_UNITS: [&str; 6] = ["MB", "GB", "TB", "MiB", "GiB", "TiB"];

impl Validator<'_> {
    /// Validates the disk selector at the field path `at`.
    pub(super) fn drives(&mut self, at: &str, disk: document::Disk) -> DriveMatch {
        if self.report_empty_values(at, &disk) {
            // Every disk has a path, so in a stored config this selects none.
            return DriveMatch { path: Some(String::new()), ..DriveMatch::default() };
        }
        if let Some(path) = &disk.path {
            self.device_path(&format!("{at}.path"), path);
        }
        let kind = disk.kind.and_then(|kind| self.drive_kind(&format!("{at}.kind"), &kind));
        let bytes_min = disk.min_size.and_then(|size| self.size(&format!("{at}.minSize"), &size));
        let bytes_max = disk.max_size.and_then(|size| self.size(&format!("{at}.maxSize"), &size));
        if bytes_min.zip(bytes_max).is_some_and(|(min, max)| min > max) {
            self.problem_if_new(format!("{at}.minSize"), "is larger than maxSize");
        }
        let document::Disk { path, model, serial, .. } = disk;
        DriveMatch { path, model, serial, kind, bytes_min, bytes_max }
    }

    /// Reports a disk selector that is empty, and each of its fields that is. Returns whether there was any.
    fn report_empty_values(&mut self, at: &str, disk: &document::Disk) -> bool {
        if self.source_map.empty_fields().any(|field| field == at) {
            let reason = "has no value; write `disk: {path: /dev/sda}`, or `disk: {}` for any disk";
            self.problem_if_new(at, reason);
            return true;
        }
        let document::Disk { path, model, serial, kind, min_size, max_size } = disk;
        let keys = ["path", "model", "serial", "kind", "minSize", "maxSize"];
        let mut has_empty = false;
        for (key, value) in keys.iter().zip([path, model, serial, kind, min_size, max_size]) {
            if value.as_ref().is_some_and(|text| text.trim().is_empty()) {
                self.problem_if_new(format!("{at}.{key}"), super::NO_VALUE);
                has_empty = true;
            }
        }
        has_empty
    }

    /// There is no udev, so links such as `/dev/disk/by-id/…` do not exist.
    pub(super) fn device_path(&mut self, at: &str, path: &str) {
        let is_kernel_name = path
            .strip_prefix("/dev/")
            .is_some_and(|name| !name.is_empty() && !name.contains(['/', ' ']));
        if !is_kernel_name && !path.starts_with('*') {
            let reason = format!("must be a kernel device name such as /dev/sda, found {path:?}");
            self.problem_if_new(at, reason);
        }
    }

    fn drive_kind(&mut self, at: &str, text: &str) -> Option<DriveKind> {
        match self.normalized(text, text.to_ascii_lowercase()).as_str() {
            "hdd" => Some(DriveKind::Hdd),
            "ssd" => Some(DriveKind::Ssd),
            "nvme" => Some(DriveKind::Nvme),
            _ => {
                self.problem(at, format!("must be hdd, ssd or nvme, found {text:?}"));
                None
            }
        }
    }

    fn size(&mut self, at: &str, text: &str) -> Option<u64> {
        let number = LEVEL_3_UNITS.iter().find_map(|unit| text.strip_suffix(unit));
        self.has_level_6_notation |=
            number.is_none_or(|number| number.trim().parse::<u64>().is_err());
        let bytes = notation::size_bytes(text);
        if bytes.is_none() {
            let rule = "must be a number with a unit, such as 200GB, 200Gi or 1.5TB";
            self.problem(at, format!("{rule}, found {text:?}"));
        }
        bytes
    }

    pub(super) fn port(&mut self, at: &str, port: document::Port) -> PortMatch {
        let document::Port { name, mac, driver, pci } = port;
        let mac_rule = "a MAC address such as 52:54:00:ab:cd:ef";
        let mac = mac.map(|text| {
            self.check_address(format!("{at}.mac"), text.to_lowercase(), notation::mac, mac_rule)
        });
        let pci_rule = "a PCI address such as 0000:03:00.1";
        let pci =
            pci.map(|text| self.check_address(format!("{at}.pci"), text, notation::pci, pci_rule));
        PortMatch { name, mac, driver, pci }
    }

    /// Returns a hardware address in the kernel's notation, or the text itself if it is invalid.
    fn check_address(
        &mut self,
        field: String,
        text: String,
        parse: fn(&str) -> Option<String>,
        rule: &str,
    ) -> String {
        if let Some(address) = parse(&text) {
            return self.normalized(&text, address);
        }
        // An empty value is reported with the other empty fields.
        if !text.trim().is_empty() {
            self.problem_if_new(field, format!("must be {rule}, found {text:?}"));
        }
        text
    }
}
