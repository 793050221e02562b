//! The part of udev's rules for disks that CSI drivers rely on: the links in `/dev/disk`, and the I/O timeout of NVMe.
//!
//! A failing disk must not block PID 1, so two threads do the work. One reads sysfs, which blocks only while a USB
//! device is reset. The other reads the partition tables for `by-partuuid`. There is no `by-uuid` or `by-label`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::mpsc::{self, SyncSender};
use std::{fs, io, thread};

use podium_init::{hardware, native};

use crate::console::warn;
use crate::disk::scan;

const BLOCK: &str = "/sys/class/block";
const ROOT: &str = "/dev/disk";
const SYSFS_DIRECTORIES: [&str; 3] = ["by-id", "by-partlabel", "by-path"];
const UUID_DIRECTORY: &str = "by-partuuid";
/// The kernel's 30 s would turn a stall of a cloud disk into an I/O error, and STATE read-only.
const NVME_TIMEOUT_MILLISECONDS: &str = "300000";
/// Amazon recommends never giving up on an EBS volume.
const EBS_TIMEOUT_MILLISECONDS: &str = "2000000000";

/// The targets of links, by path.
type Links = BTreeMap<PathBuf, PathBuf>;

/// Asks two background threads to update the `/dev/disk/by-*` symlinks and the disks' I/O timeouts.
pub(crate) fn refresh() {
    static THREADS: LazyLock<[SyncSender<()>; 2]> = LazyLock::new(|| {
        [
            start_thread("disk-links", |created| {
                update(Path::new(BLOCK), Path::new(ROOT), created)
            }),
            start_thread("partuuid", |created| update_uuids(Path::new(ROOT), created)),
        ]
    });
    if native::is_native() {
        return;
    }
    for thread in THREADS.iter() {
        // If the queue is full, the waiting request covers this one.
        let _ = thread.try_send(());
    }
}

fn report(result: io::Result<()>) {
    if let Err(error) = result {
        warn(&format!("cannot update {ROOT}: {error}"));
    }
}

/// Starts a thread that calls `update` for each request, with the links that it has created.
fn start_thread(name: &str, update: fn(&mut Links) -> io::Result<()>) -> SyncSender<()> {
    let (sender, requests) = mpsc::sync_channel(1);
    let mut created = Links::new();
    let serve = move || requests.iter().for_each(|()| report(update(&mut created)));
    report(thread::Builder::new().name(name.to_owned()).spawn(serve).map(drop));
    sender
}

/// As with udev, a drive that cannot be read has no links by UUID.
fn update_uuids(root: &Path, created: &mut Links) -> io::Result<()> {
    let mut links = BTreeMap::new();
    for drive in hardware::drives() {
        let partitions = scan::read_partition_ids(&drive).unwrap_or_else(|error| {
            warn(&format!("cannot read the partition table of {}: {error}", drive.path));
            Vec::new()
        });
        for (device, id) in partitions.into_iter().filter(|(device, _)| device.exists()) {
            let target = Path::new("../..").join(device.file_name().unwrap_or_default());
            links.entry(root.join(UUID_DIRECTORY).join(id.to_string())).or_insert(target);
        }
    }
    replace_links(root, &[UUID_DIRECTORY], created, links)
}

/// Sets the I/O timeout of each block device in `sysfs`, and updates the symlinks to them below `root`. `created` holds
/// the symlinks of the previous call.
fn update(sysfs: &Path, root: &Path, created: &mut Links) -> io::Result<()> {
    let mut links = Links::new();
    for entry in fs::read_dir(sysfs)? {
        let entry = entry?;
        // A device that is being removed causes another event.
        let Ok(device) = entry.path().canonicalize() else { continue };
        set_timeout(&device);
        for (directory, name) in list_names(&device) {
            links
                .entry(root.join(directory).join(name))
                .or_insert(Path::new("../..").join(entry.file_name()));
        }
    }
    replace_links(root, &SYSFS_DIRECTORIES, created, links)
}

/// Replaces the `created` links with `desired`. As with udev, the links that others have made stay unless their name is
/// wanted.
fn replace_links(
    root: &Path,
    directories: &[&str],
    created: &mut Links,
    desired: Links,
) -> io::Result<()> {
    let points_to =
        |link: &Path, target: &Path| fs::read_link(link).is_ok_and(|current| current == target);
    directories.iter().try_for_each(|name| fs::create_dir_all(root.join(name)))?;
    let mut result = Ok(());
    for (link, target) in std::mem::replace(created, desired) {
        if !created.contains_key(&link) && points_to(&link, &target) {
            result = result.and(fs::remove_file(link));
        }
    }
    for (link, target) in created.iter().filter(|(link, target)| !points_to(link, target)) {
        // If the path exists and cannot be removed, creating the link fails.
        let _ = fs::remove_file(link);
        result = result.and(std::os::unix::fs::symlink(target, link));
    }
    result
}

/// Replicas use NVMe over TCP, and keep their own timeouts.
fn set_timeout(device: &Path) {
    let file = device.join("queue/io_timeout");
    if read(device, "device/transport") == "pcie" && file.exists() {
        let is_ebs = read(device, "device/model") == "Amazon_Elastic_Block_Store";
        if let Err(error) = fs::write(
            &file,
            if is_ebs { EBS_TIMEOUT_MILLISECONDS } else { NVME_TIMEOUT_MILLISECONDS },
        ) {
            warn(&format!("cannot write {}: {error}", file.display()));
        }
    }
}

/// Returns the directory and name of each link to a disk or partition.
fn list_names(device: &Path) -> Vec<(&'static str, String)> {
    // The attribute is absent, and so empty, for a whole disk.
    let partition_number = read(device, "partition");
    if !partition_number.is_empty()
        && let Some(disk) = device.parent()
    {
        let mut names: Vec<_> = list_names(disk)
            .into_iter()
            .map(|(directory, name)| (directory, format!("{name}-part{partition_number}")))
            .collect();
        let variables = fs::read_to_string(device.join("uevent")).unwrap_or_default();
        let label = variables.lines().find_map(|line| line.strip_prefix("PARTNAME="));
        let label = label.map(|label| escape(label.as_bytes()));
        let label = label.filter(|label| !label.trim_matches('.').is_empty());
        names.extend(label.map(|label| ("by-partlabel", label)));
        return names;
    }
    if !device.join("device").exists() || read(device, "hidden") == "1" {
        return Vec::new();
    }
    let bus_ids = [find_ata_id(device), find_usb_id(device), find_mmc_id(device)];
    let ids =
        list_ids(device).into_iter().chain(bus_ids.into_iter().flatten()).map(|id| ("by-id", id));
    ids.chain(find_path(device).map(|path| ("by-path", path))).collect()
}

/// Returns a disk's names in `/dev/disk/by-id` that derive from its NVMe, virtio or SCSI identifiers, as udev forms
/// them.
fn list_ids(disk: &Path) -> Vec<String> {
    let [vendor, model, serial, namespace, wwid, virtio_serial] =
        ["device/vendor", "device/model", "device/serial", "nsid", "wwid", "serial"]
            .map(|file| read(disk, file));
    if !namespace.is_empty() {
        let mut ids = vec![format!("nvme-{wwid}"), format!("nvme-{model}_{serial}_{namespace}")];
        if namespace == "1" {
            ids.push(format!("nvme-{model}_{serial}"));
        }
        return ids;
    }
    let mut ids = Vec::new();
    if !virtio_serial.is_empty() {
        ids.push(format!("virtio-{virtio_serial}"));
    }
    // SCSI's pages of vital product data (SPC-4) have a four-byte header, as does each designator.
    let page = |name: &str| {
        fs::read(disk.join(name)).unwrap_or_default().into_iter().skip(4).collect::<Vec<u8>>()
    };
    let serial = escape(&page("device/vpd_pg80"));
    if !serial.is_empty() {
        ids.push(format!("scsi-S{vendor}_{model}_{serial}"));
    }
    let designators = page("device/vpd_pg83");
    let mut rest = designators.as_slice();
    while let [_, kind, _, length, tail @ ..] = rest
        && let Some((id, tail)) = tail.split_at_checked(usize::from(*length))
    {
        // Designator types of the logical unit: 0 is vendor specific, 1 a T10 vendor ID, 2 EUI-64 and 3 NAA.
        match kind & 0x3f {
            0 => ids.push(format!("scsi-0{vendor}_{model}_{}", escape(id))),
            1 => ids.push(format!("scsi-1{}", escape(id))),
            2 if id.len() <= 16 => ids.push(format!("scsi-2{}", hex::encode(id))),
            3 if id.len() <= 16 => {
                ids.extend([
                    format!("scsi-3{}", hex::encode(id)),
                    format!("wwn-0x{}", hex::encode(id)),
                ]);
            }
            _ => {}
        }
        rest = tail;
    }
    ids
}

/// The ATA Information page (SAT-4) has the disk's IDENTIFY DEVICE data, in which each pair of characters is swapped.
fn find_ata_id(disk: &Path) -> Option<String> {
    let page = fs::read(disk.join("device/vpd_pg89")).ok()?;
    let (words, _) = page.get(60..)?.as_chunks::<2>();
    let decode = |words: &[[u8; 2]]| {
        escape(&Vec::from_iter(words.iter().flat_map(|[low, high]| [*high, *low])))
    };
    let serial = decode(words.get(10..20)?);
    let model = decode(words.get(27..47)?);
    (!model.is_empty()).then(|| format!("ata-{}", append_serial(model, &serial)))
}

/// Names a disk by its SCSI vendor and model, the USB device's serial number, and its target and LUN.
fn find_usb_id(disk: &Path) -> Option<String> {
    let usb = disk.ancestors().find(|directory| directory.join("idVendor").exists())?;
    let scsi_address = disk
        .iter()
        .rev()
        .filter_map(|part| part.to_str())
        .find(|part| part.matches(':').count() == 3)?;
    let target_and_lun = scsi_address.splitn(3, ':').last()?;
    let read_first = |scsi_attribute, usb_attributes: [&str; 2]| {
        let fallbacks = usb_attributes.into_iter().map(|attribute| read(usb, attribute));
        let mut values = std::iter::once(read(disk, scsi_attribute)).chain(fallbacks);
        values.find(|value| !value.is_empty()).unwrap_or_default()
    };
    let vendor = read_first("device/vendor", ["manufacturer", "idVendor"]);
    let model = read_first("device/model", ["product", "idProduct"]);
    Some(format!("usb-{vendor}_{}-{target_and_lun}", append_serial(model, &read(usb, "serial"))))
}

/// The boot areas of an eMMC, such as `mmcblk0boot0`, have no link.
fn find_mmc_id(disk: &Path) -> Option<String> {
    disk.file_name()?.to_str()?.strip_prefix("mmcblk")?.parse::<u32>().ok()?;
    let [name, serial] = ["device/name", "device/serial"].map(|file| read(disk, file));
    (!name.is_empty() && !serial.is_empty()).then(|| format!("mmc-{name}_{serial}"))
}

fn append_serial(model: String, serial: &str) -> String {
    if serial.is_empty() { model } else { format!("{model}_{serial}") }
}

/// Names a disk by its PCI address, and its address on that controller.
fn find_path(disk: &Path) -> Option<String> {
    // In the sysfs path, a SCSI address is `host:channel:target:lun` and a PCI address `domain:bus:device.function`.
    let mut parts = disk.iter().rev().filter_map(|part| part.to_str());
    let scsi = parts
        .clone()
        .find(|part| part.matches(':').count() == 3)
        .and_then(|address| address.split_once(':'));
    let ata = parts.clone().find(|part| part.starts_with("ata"));
    let pci = parts.find(|part| part.matches(':').count() == 2 && part.contains('.'))?;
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

fn read(device: &Path, attribute: &str) -> String {
    escape(&fs::read(device.join(attribute)).unwrap_or_default())
}

/// Makes a device's text safe for a file name, as udev does.
fn escape(text: &[u8]) -> String {
    const CHARS_MAX: usize = 180;
    let words: Vec<&[u8]> = text
        .split(|byte| byte.is_ascii_whitespace() || *byte == 0)
        .filter(|word| !word.is_empty())
        .collect();
    let keep = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"#+-.:=@".contains(&byte) {
            char::from(byte)
        } else {
            '_'
        }
    };
    words.join(&b'_').into_iter().take(CHARS_MAX).map(keep).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_have_the_names_that_cloud_drivers_expect() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let (sysfs, root) = (directory.path().join("block"), directory.path().join("disk"));
        for (file, content) in [
            ("nvme1n1/nsid", "1\n"),
            ("nvme1n1/wwid", "eui.01\n"),
            ("nvme1n1/queue/io_timeout", "30000"),
            ("nvme1n1/device/model", "Amazon Elastic Block Store      \n"),
            ("nvme1n1/device/serial", "vol0abc\n"),
            ("nvme1n1/device/transport", "pcie\n"),
            ("sdb/device/vendor", "HC      \n"),
            ("sdb/device/model", "Volume  \n"),
            ("sdb/device/vpd_pg83", "\0\0\0\x08\x02\0\0\x044711"),
            ("vdb/device/vendor", "0x1af4"),
            ("vdb/serial", "../a b"),
        ] {
            let path = sysfs.join(file);
            fs::create_dir_all(path.with_file_name(""))?;
            fs::write(path, content)?;
        }
        let mut own = Links::new();
        update(&sysfs, &root, &mut own)?;
        for (name, device) in [
            ("nvme-Amazon_Elastic_Block_Store_vol0abc", "nvme1n1"),
            ("scsi-0HC_Volume_4711", "sdb"),
            ("virtio-.._a_b", "vdb"),
        ] {
            assert_eq!(
                fs::read_link(root.join("by-id").join(name))?,
                Path::new("../..").join(device)
            );
        }
        assert_eq!(
            fs::read_to_string(sysfs.join("nvme1n1/queue/io_timeout"))?,
            EBS_TIMEOUT_MILLISECONDS
        );
        fs::remove_dir_all(sysfs.join("sdb"))?;
        update(&sysfs, &root, &mut own)?;
        assert!(!root.join("by-id/scsi-0HC_Volume_4711").is_symlink());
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
        for (file, content) in [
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
        ] {
            let path = directory.path().join(file);
            fs::create_dir_all(path.with_file_name(""))?;
            fs::write(path, content)?;
        }
        for (device, expected) in [
            ("sda", "ata-Samsung_SSD_860_EVO_1TB_S3Z9NB0K"),
            ("sda/sda1", "ata-Samsung_SSD_860_EVO_1TB_S3Z9NB0K-part1"),
            (usb_disk, "usb-USB_SD_MMC_Reader_4C53-0:1"),
            ("mmcblk0", "mmc-SC32G_0x1a2b3c4d"),
            ("mmcblk0boot0", ""),
            ("sdc", ""),
        ] {
            let names = list_names(&directory.path().join(device));
            assert_eq!(String::from_iter(names.into_iter().map(|(_, name)| name)), expected);
        }
        Ok(())
    }

    #[test]
    fn links_of_others_are_kept() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let find_path = |name: &str| directory.path().join("by-id").join(name);
        let mut own = Links::new();
        let mut replace = |links: &[(&str, &str)]| {
            let wanted = links.iter().map(|(name, target)| (find_path(name), target.into()));
            replace_links(directory.path(), &["by-id"], &mut own, wanted.collect())
        };
        replace(&[("moved", "sda"), ("removed", "sdb"), ("taken", "sdc")])?;
        fs::remove_file(find_path("taken"))?;
        for name in ["google-data", "taken"] {
            std::os::unix::fs::symlink("sdx", find_path(name))?;
        }
        replace(&[("moved", "sdd")])?;
        let targets = ["moved", "removed", "taken", "google-data"]
            .map(|name| fs::read_link(find_path(name)).ok());
        assert_eq!(targets, [Some("sdd".into()), None, Some("sdx".into()), Some("sdx".into())]);
        Ok(())
    }
}
