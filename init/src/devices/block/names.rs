//! The identity of a block device according to sysfs: its links in `/dev/disk/by-id`, `by-path` and `by-partlabel`, and
//! the `ID_` properties, as udev's rules form them.

use std::fs;
use std::path::Path;

use super::description::{Description, escape};
use super::mapper::MappedDevice;
use super::sysfs::{kernel_name, read, read_partition_number};

const BY_ID: &str = "disk/by-id";

/// Describes a disk or partition without reading it.
pub(super) fn describe(device: &Path) -> Description {
    if let Some((number, disk)) = read_partition_number(device).zip(device.parent()) {
        return describe_partition(device, number, describe(disk));
    }
    if let Some(mapped) = MappedDevice::read(device) {
        return mapped.describe();
    }
    let mut description = Description::default();
    if !device.join("device").exists() {
        return description;
    }
    // Later sources override the properties of earlier ones: ATA and USB disks are also SCSI disks.
    for describe_bus in
        [describe_virtio, describe_nvme, describe_scsi, describe_ata, describe_usb, describe_mmc]
    {
        description.merge(describe_bus(device).unwrap_or_default());
    }
    if let Some(path) = find_path(device) {
        description.add_link("disk/by-path", &path);
        description.set("ID_PATH", path);
    }
    description
}

fn describe_partition(partition: &Path, number: u32, disk: Description) -> Description {
    let mut description = Description { properties: disk.properties, ..Description::default() };
    for (directory, name) in disk.links.iter().filter_map(|link| link.rsplit_once('/')) {
        description.add_link(directory, &format!("{name}-part{number}"));
    }
    let variables = fs::read_to_string(partition.join("uevent")).unwrap_or_default();
    if let Some(label) = variables.lines().find_map(|line| line.strip_prefix("PARTNAME=")) {
        description.add_link("disk/by-partlabel", &escape(label.as_bytes()));
    }
    description
}

/// Describes a disk whose link is `PREFIX-SERIAL`.
fn describe_serial(prefix: &str, serial: &str) -> Description {
    let mut description = Description::default();
    description.add_link(BY_ID, &format!("{prefix}-{serial}"));
    description.set("ID_SERIAL", serial);
    description
}

fn describe_virtio(disk: &Path) -> Option<Description> {
    let serial = read(disk, "serial");
    (!serial.is_empty()).then(|| describe_serial("virtio", &serial))
}

fn describe_nvme(disk: &Path) -> Option<Description> {
    let namespace: u32 = read(disk, "nsid").parse().ok()?;
    let [model, serial, wwid] =
        ["device/model", "device/serial", "wwid"].map(|file| read(disk, file));
    let mut description = describe_serial("nvme", &format!("{model}_{serial}_{namespace}"));
    description.add_link(BY_ID, &format!("nvme-{wwid}"));
    if namespace == 1 {
        description.add_link(BY_ID, &format!("nvme-{model}_{serial}"));
    }
    description.set("ID_MODEL", model);
    description.set("ID_SERIAL_SHORT", serial);
    description.set("ID_WWN", wwid);
    Some(description)
}

fn describe_scsi(disk: &Path) -> Option<Description> {
    // SCSI's pages of vital product data (SPC-4) have a four-byte header, as does each designator.
    let page = |name: &str| {
        fs::read(disk.join(name)).unwrap_or_default().into_iter().skip(4).collect::<Vec<u8>>()
    };
    let model = escape(&fs::read(disk.join("device/model")).ok()?);
    let vendor = escape(&fs::read(disk.join("device/vendor")).ok()?);
    let mut description = Description::default();
    let serial = escape(&page("device/vpd_pg80"));
    if !serial.is_empty() {
        description.add_link(BY_ID, &format!("scsi-S{vendor}_{model}_{serial}"));
    }
    // The highest type identifies the disk best, so it comes last.
    let mut designators = parse_designators(&page("device/vpd_pg83"));
    designators.sort_by_key(|(kind, id)| (*kind, id.len()));
    for (kind, id) in designators {
        let qualifier = if kind == 0 { format!("{vendor}_{model}_") } else { String::new() };
        description.merge(describe_serial("scsi", &format!("{kind}{qualifier}{id}")));
        if kind == 3 {
            description.add_link(BY_ID, &format!("wwn-0x{id}"));
            description.set("ID_WWN", format!("0x{id:.16}"));
            description.set("ID_WWN_WITH_EXTENSION", format!("0x{id}"));
        }
        description.set("ID_SERIAL_SHORT", id);
    }
    description.set("ID_BUS", "scsi");
    description.set("ID_VENDOR", vendor);
    description.set("ID_MODEL", model);
    description.set("ID_SCSI_SERIAL", serial);
    Some(description)
}

/// Returns the type and text of the logical unit's designators: 0 is vendor specific, 1 a T10 vendor ID, 2 EUI-64 and
/// 3 NAA.
fn parse_designators(mut page: &[u8]) -> Vec<(u8, String)> {
    let mut designators = Vec::new();
    while let [_, flags, _, length, tail @ ..] = page
        && let Some((id, rest)) = tail.split_at_checked(usize::from(*length))
    {
        match flags & 0x3f {
            kind @ (0 | 1) => designators.push((kind, escape(id))),
            kind @ (2 | 3) if id.len() <= 16 => designators.push((kind, hex::encode(id))),
            _ => {}
        }
        page = rest;
    }
    designators
}

/// The ATA Information page (SAT-4) has the disk's IDENTIFY DEVICE data, in which each pair of characters is swapped.
fn describe_ata(disk: &Path) -> Option<Description> {
    let page = fs::read(disk.join("device/vpd_pg89")).ok()?;
    let (words, _) = page.get(60..)?.as_chunks::<2>();
    let decode = |words: &[[u8; 2]]| {
        escape(&Vec::from_iter(words.iter().flat_map(|[low, high]| [*high, *low])))
    };
    let serial = decode(words.get(10..20)?);
    let model = Some(decode(words.get(27..47)?)).filter(|model| !model.is_empty())?;
    let mut description = describe_serial("ata", &append_serial(&model, &serial));
    description.set("ID_BUS", "ata");
    description.set("ID_MODEL", model);
    description.set("ID_SERIAL_SHORT", serial);
    Some(description)
}

/// Names a disk by its SCSI vendor and model, the USB device's serial number, and its target and LUN.
fn describe_usb(disk: &Path) -> Option<Description> {
    let usb = disk.ancestors().find(|directory| directory.join("idVendor").exists())?;
    let target_and_lun = find_scsi_address(disk)?.splitn(3, ':').last()?;
    let read_first = |scsi_attribute, usb_attributes: [&str; 2]| {
        let fallbacks = usb_attributes.into_iter().map(|attribute| read(usb, attribute));
        let mut values = std::iter::once(read(disk, scsi_attribute)).chain(fallbacks);
        values.find(|value| !value.is_empty()).unwrap_or_default()
    };
    let vendor = read_first("device/vendor", ["manufacturer", "idVendor"]);
    let model = read_first("device/model", ["product", "idProduct"]);
    let serial = read(usb, "serial");
    let id = format!("{vendor}_{}-{target_and_lun}", append_serial(&model, &serial));
    let mut description = describe_serial("usb", &id);
    description.set("ID_BUS", "usb");
    description.set("ID_SERIAL_SHORT", serial);
    Some(description)
}

/// The boot areas of an eMMC, such as `mmcblk0boot0`, have no link.
fn describe_mmc(disk: &Path) -> Option<Description> {
    kernel_name(disk).strip_prefix("mmcblk")?.parse::<u32>().ok()?;
    let [name, serial] = ["device/name", "device/serial"].map(|file| read(disk, file));
    (!name.is_empty() && !serial.is_empty())
        .then(|| describe_serial("mmc", &format!("{name}_{serial}")))
}

fn append_serial(model: &str, serial: &str) -> String {
    if serial.is_empty() { model.to_owned() } else { format!("{model}_{serial}") }
}

/// Returns the `host:channel:target:lun` in a sysfs path.
fn find_scsi_address(disk: &Path) -> Option<&str> {
    disk.iter().rev().filter_map(|part| part.to_str()).find(|part| part.matches(':').count() == 3)
}

/// Names a disk by its PCI address and its address on that controller, or by its iSCSI target.
fn find_path(disk: &Path) -> Option<String> {
    let mut parts = disk.iter().rev().filter_map(|part| part.to_str());
    let scsi = find_scsi_address(disk).and_then(|address| address.split_once(':'));
    let ata = parts.clone().find(|part| part.starts_with("ata"));
    // A PCI address is `domain:bus:device.function`.
    let pci = parts.find(|part| part.matches(':').count() == 2 && part.contains('.'));
    if let Some(target) = find_iscsi_path(disk) {
        return Some(pci.map_or_else(|| target.clone(), |pci| format!("pci-{pci}-{target}")));
    }
    let pci = pci?;
    Some(match (ata, scsi, read(disk, "nsid")) {
        (Some(port), ..) => format!(
            "pci-{pci}-ata-{}",
            read(Path::new("/sys/class/ata_port"), &format!("{port}/port_no"))
        ),
        (None, Some((_host, address)), _) => format!("pci-{pci}-scsi-0:{address}"),
        (None, None, namespace) if !namespace.is_empty() => format!("pci-{pci}-nvme-{namespace}"),
        (None, None, _) => format!("pci-{pci}"),
    })
}

/// Names a LUN by the portal that the initiator was given, even if the target has redirected it.
fn find_iscsi_path(disk: &Path) -> Option<String> {
    let session = disk.ancestors().find(|directory| directory.join("iscsi_session").exists())?;
    let session_name = kernel_name(session);
    let target = read(session, &format!("iscsi_session/{session_name}/targetname"));
    let connection = format!("connection{}:0", session_name.strip_prefix("session")?);
    let connection = session.join(&connection).join("iscsi_connection").join(&connection);
    let address = read(&connection, "persistent_address");
    let port = read(&connection, "persistent_port");
    let lun: u64 = find_scsi_address(disk)?.rsplit(':').next()?.parse().ok()?;
    // Higher LUNs are written as the eight bytes of their SCSI address.
    let lun = match lun {
        0..256 => lun.to_string(),
        _ => format!("0x{:04x}{:04x}00000000", lun & 0xffff, (lun >> 16) & 0xffff),
    };
    Some(format!("ip-{address}:{port}-iscsi-{target}-lun-{lun}"))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::super::sysfs::write_files;
    use super::*;

    /// The names of a device's links, separated by spaces.
    fn list_names(device: &Path) -> String {
        let links = describe(device).links;
        Vec::from_iter(links.iter().filter_map(|link| link.rsplit('/').next())).join(" ")
    }

    #[test]
    fn links_have_the_names_that_cloud_drivers_expect() -> io::Result<()> {
        let sysfs = tempfile::tempdir()?;
        write_files(
            sysfs.path(),
            &[
                ("nvme1n1/nsid", "1\n"),
                ("nvme1n1/wwid", "eui.01\n"),
                ("nvme1n1/device/model", "Amazon Elastic Block Store      \n"),
                ("nvme1n1/device/serial", "vol0abc\n"),
                ("sdb/device/vendor", "HC      \n"),
                ("sdb/device/model", "Volume  \n"),
                ("sdb/device/vpd_pg83", "\0\0\0\x08\x02\0\0\x044711"),
                ("vdb/device/vendor", "0x1af4"),
                ("vdb/serial", "../a b"),
            ],
        );
        for (name, device) in [
            ("nvme-Amazon_Elastic_Block_Store_vol0abc", "nvme1n1"),
            ("scsi-0HC_Volume_4711", "sdb"),
            ("virtio-.._a_b", "vdb"),
        ] {
            let links = describe(&sysfs.path().join(device)).links;
            assert!(links.contains(&format!("{BY_ID}/{name}")), "{links:?}");
        }
        Ok(())
    }

    #[test]
    fn iscsi_lun_is_named_by_portal_and_target() -> io::Result<()> {
        let sysfs = tempfile::tempdir()?;
        let session = sysfs.path().join("platform/host2/session7");
        let connection = "connection7:0/iscsi_connection/connection7:0";
        write_files(
            &session,
            &[
                ("iscsi_session/session7/targetname", "iqn.2026-01.org.example:data\n"),
                (&format!("{connection}/persistent_address"), "192.0.2.1\n"),
                (&format!("{connection}/persistent_port"), "3260\n"),
                ("target2:0:0/2:0:0:1/block/sda/device/type", "0\n"),
                ("target2:0:0/2:0:0:1/block/sda/sda2/partition", "2\n"),
                ("target2:0:0/2:0:0:256/block/sdb/device/type", "0\n"),
            ],
        );
        for (device, suffix) in [
            ("2:0:0:1/block/sda", "1"),
            ("2:0:0:1/block/sda/sda2", "1-part2"),
            ("2:0:0:256/block/sdb", "0x0100000000000000"),
        ] {
            let expected =
                format!("ip-192.0.2.1:3260-iscsi-iqn.2026-01.org.example:data-lun-{suffix}");
            assert_eq!(list_names(&session.join("target2:0:0").join(device)), expected);
        }
        Ok(())
    }

    #[test]
    fn ata_usb_and_mmc_disks_have_the_names_of_udev() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let identity =
            format!("{:80}{:>20}{:14}{:40}", "", "S3Z9NB0K", "", "Samsung SSD 860  EVO 1TB");
        let page: Vec<u8> =
            identity.as_bytes().chunks(2).flat_map(|pair| [pair[1], pair[0]]).collect();
        let usb_disk = "2-1/2-1:1.0/host6/6:0:0:1/block/sdb";
        write_files(
            directory.path(),
            &[
                ("sda/device/vpd_pg89", page.as_slice()),
                ("sda/sda1/partition", b"1\n"),
                ("2-1/idVendor", b"0781\n"),
                ("2-1/manufacturer", b" USB\n"),
                ("2-1/serial", b"4C53\n"),
                (&format!("{usb_disk}/device/vendor"), b"        \n"),
                (&format!("{usb_disk}/device/model"), b"SD/MMC Reader   \n"),
                ("mmcblk0/device/name", b"SC32G\n"),
                ("mmcblk0/device/serial", b"0x1a2b3c4d\n"),
                ("mmcblk0boot0/device/name", b"SC32G\n"),
                ("mmcblk0boot0/device/serial", b"0x1a2b3c4d\n"),
                ("sdc/device/vpd_pg89", b"\0\x89\0\0"),
            ],
        );
        for (device, expected) in [
            ("sda", "ata-Samsung_SSD_860_EVO_1TB_S3Z9NB0K"),
            ("sda/sda1", "ata-Samsung_SSD_860_EVO_1TB_S3Z9NB0K-part1"),
            (usb_disk, "usb-USB_SD_MMC_Reader_4C53-0:1"),
            ("mmcblk0", "mmc-SC32G_0x1a2b3c4d"),
            ("mmcblk0boot0", ""),
            ("sdc", ""),
        ] {
            assert_eq!(list_names(&directory.path().join(device)), expected);
        }
        Ok(())
    }
}
