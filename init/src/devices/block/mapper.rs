//! The links and properties of device-mapper devices, as the udev rules of dmsetup and LVM form them.
//!
//! A tool in a pod creates a node only in that pod's `/dev`. These links make the device visible to the host and to
//! other pods.

use std::fs;
use std::path::Path;

use super::description::{Description, is_file_name};
use super::sysfs::{self, Access};

/// Name prefix of the devices of Podium's volumes.
const PODIUM_PREFIX: &str = "podium-";
/// The length of `LVM-`, a volume group's ID and a logical volume's. LVM adds a suffix for its internal volumes.
const LVM_UUID_BYTES: usize = 68;
/// UUID prefixes of cryptsetup's internal devices.
const CRYPTSETUP_INTERNAL: [&str; 2] = ["CRYPT-TEMP-", "CRYPT-SUBDEV-"];

pub(super) struct MappedDevice {
    name: String,
    uuid: String,
    is_suspended: bool,
}

/// The parts of a name `GROUP-VOLUME[-LAYER]`, in which LVM doubles the hyphens of each part.
struct LogicalVolume {
    group: String,
    name: String,
    layer: String,
}

impl MappedDevice {
    /// Returns `None` for any other device, for one without a table, and for one that is being removed.
    pub(super) fn read(device: &Path) -> Option<Self> {
        let read_line = |attribute: &str| {
            let text = fs::read_to_string(device.join(attribute)).ok()?;
            Some(text.trim_end_matches('\n').to_owned())
        };
        let name = read_line("dm/name")?;
        let uuid = read_line("dm/uuid").unwrap_or_default();
        let is_suspended = sysfs::read(device, "dm/suspended") == "1";
        (sysfs::read_bytes(device) > 0).then_some(Self { name, uuid, is_suspended })
    }

    pub(super) fn access(&self) -> Access {
        if self.is_internal() {
            Access::Private
        } else if self.is_suspended {
            Access::Suspended
        } else {
            Access::Readable
        }
    }

    fn is_internal(&self) -> bool {
        self.name.starts_with(PODIUM_PREFIX) && self.uuid.is_empty()
            || self.uuid.starts_with("LVM-") && self.uuid.len() > LVM_UUID_BYTES
            || CRYPTSETUP_INTERNAL.iter().any(|prefix| self.uuid.starts_with(prefix))
            || self.parse_logical_volume().is_some_and(|volume| volume.is_internal())
    }

    pub(super) fn describe(&self) -> Description {
        let mut description = Description::default();
        description.add_link("mapper", &self.name);
        description.set("DM_NAME", &self.name);
        description.set("DM_UUID", &self.uuid);
        let is_public = !self.is_internal();
        if is_public {
            description.add_link("disk/by-id", &format!("dm-name-{}", self.name));
        }
        if is_public && !self.uuid.is_empty() {
            description.add_link("disk/by-id", &format!("dm-uuid-{}", self.uuid));
        }
        if let Some(volume) = self.parse_logical_volume() {
            if is_public && is_file_name(&volume.group) {
                description.add_link(&volume.group, &volume.name);
            }
            description.set("DM_VG_NAME", volume.group);
            description.set("DM_LV_NAME", volume.name);
            description.set("DM_LV_LAYER", volume.layer);
        }
        description
    }

    fn parse_logical_volume(&self) -> Option<LogicalVolume> {
        self.uuid.strip_prefix("LVM-")?;
        // No name contains a slash.
        let name = self.name.replace("--", "/");
        let mut parts = name.splitn(3, '-').map(|part| part.replace('/', "-"));
        let group = parts.next()?;
        let name = parts.next()?;
        Some(LogicalVolume { group, name, layer: parts.next().unwrap_or_default() })
    }
}

impl LogicalVolume {
    /// The parts of a RAID or mirror volume have reserved names (lvm(8), "Valid names"), but no UUID suffix.
    fn is_internal(&self) -> bool {
        let is_part = ["_rimage", "_rmeta", "_mimage", "_mlog", "_vorigin"]
            .iter()
            .any(|reserved| self.name.contains(reserved));
        is_part || !self.layer.is_empty() || self.name.starts_with("pvmove")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe(name: &str, uuid: &str) -> (Description, Access) {
        let device = MappedDevice { name: name.into(), uuid: uuid.into(), is_suspended: false };
        (device.describe(), device.access())
    }

    #[test]
    fn logical_volume_has_the_links_of_lvm() {
        let uuid = format!("LVM-{}", "a".repeat(64));
        let (description, access) = describe("podium--data-osd--block", &uuid);
        let expected = [
            "disk/by-id/dm-name-podium--data-osd--block",
            &format!("disk/by-id/dm-uuid-{uuid}"),
            "mapper/podium--data-osd--block",
            "podium-data/osd-block",
        ];
        assert_eq!(Vec::from_iter(&description.links), expected);
        assert_eq!(description.properties["DM_VG_NAME"], "podium-data");
        assert_eq!(access, Access::Readable);
    }

    #[test]
    fn internal_device_has_only_its_mapper_link() {
        let uuid = format!("LVM-{}", "a".repeat(64));
        for (name, uuid) in [
            ("vg-pool_tdata", format!("{uuid}-tdata").as_str()),
            ("vg-lv-real", &uuid),
            ("vg-lv_rimage_0", &uuid),
            ("temporary-cryptsetup-7", "CRYPT-TEMP-temporary-cryptsetup-7"),
            ("podium-origin-a", ""),
        ] {
            let (description, access) = describe(name, uuid);
            assert_eq!(description.links, [format!("mapper/{name}")].into());
            assert_eq!(access, Access::Private);
        }
    }
}
