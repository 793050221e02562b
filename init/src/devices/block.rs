//! The part of udev's rules for disks that CSI drivers rely on: the links in `/dev/disk`, and the I/O timeout of NVMe.
//!
//! A failing disk must not block PID 1. Most links therefore come from sysfs, and a thread reads the partition tables for `by-partuuid`.
//! There is no `by-uuid` or `by-label`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::mpsc::{self, SyncSender};
use std::{fs, io, thread};

use podium_init::os_image::hex;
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

/// Brings the links and timeouts up to date with the machine's disks.
pub(crate) fn refresh() {
    static UUID_THREAD: LazyLock<SyncSender<()>> = LazyLock::new(start_uuid_thread);
    if native::is_native() {
        return;
    }
    report(update(Path::new(BLOCK), Path::new(ROOT)));
    // If the queue is full, the waiting request covers this one.
    let _ = UUID_THREAD.try_send(());
}

fn report(result: io::Result<()>) {
    if let Err(error) = result {
        warn(&format!("cannot update {ROOT}: {error}"));
    }
}

fn start_uuid_thread() -> SyncSender<()> {
    let (sender, requests) = mpsc::sync_channel(1);
    let serve = move || requests.iter().for_each(|()| report(update_uuids(Path::new(ROOT))));
    report(thread::Builder::new().name("partuuid".to_owned()).spawn(serve).map(drop));
    sender
}

/// As with udev, a drive that cannot be read has no links by UUID.
fn update_uuids(root: &Path) -> io::Result<()> {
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
    replace_links(root, &[UUID_DIRECTORY], links)
}

fn update(sysfs: &Path, root: &Path) -> io::Result<()> {
    let mut links = BTreeMap::<PathBuf, PathBuf>::new();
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
    replace_links(root, &SYSFS_DIRECTORIES, links)
}

/// Makes `links` the only content of the directories.
fn replace_links(
    root: &Path,
    directories: &[&str],
    mut links: BTreeMap<PathBuf, PathBuf>,
) -> io::Result<()> {
    for directory in directories.iter().map(|name| root.join(name)) {
        fs::create_dir_all(&directory)?;
        for entry in fs::read_dir(directory)? {
            let link = entry?.path();
            if links.get(&link) == fs::read_link(&link).ok().as_ref() {
                links.remove(&link);
            } else {
                fs::remove_file(link)?;
            }
        }
    }
    links.iter().try_for_each(|(link, target)| std::os::unix::fs::symlink(target, link))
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
    let number = read(device, "partition");
    if let Some(disk) = device.parent().filter(|_| !number.is_empty()) {
        let mut names: Vec<_> = list_names(disk)
            .into_iter()
            .map(|(directory, name)| (directory, format!("{name}-part{number}")))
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
    let ids = list_ids(device).into_iter().map(|id| ("by-id", id));
    ids.chain(find_path(device).map(|path| ("by-path", path))).collect()
}

fn list_ids(disk: &Path) -> Vec<String> {
    let [vendor, model, serial, namespace, wwid, virtio_serial] =
        ["device/vendor", "device/model", "device/serial", "nsid", "wwid", "serial"]
            .map(|file| read(disk, file));
    if !namespace.is_empty() {
        let mut ids = vec![format!("nvme-{wwid}"), format!("nvme-{model}_{serial}_{namespace}")];
        ids.extend((namespace == "1").then(|| format!("nvme-{model}_{serial}")));
        return ids;
    }
    let mut ids =
        Vec::from_iter((!virtio_serial.is_empty()).then(|| format!("virtio-{virtio_serial}")));
    // SCSI's pages of vital product data (SPC-4) have a four-byte header, as does each designator.
    let page = |name: &str| {
        fs::read(disk.join(name)).unwrap_or_default().into_iter().skip(4).collect::<Vec<u8>>()
    };
    let serial = escape(&page("device/vpd_pg80"));
    ids.extend((!serial.is_empty()).then(|| format!("scsi-S{vendor}_{model}_{serial}")));
    let designators = page("device/vpd_pg83");
    let mut rest = designators.as_slice();
    while let [_, kind, _, length, tail @ ..] = rest
        && let Some((id, tail)) = tail.split_at_checked(usize::from(*length))
    {
        match kind & 0x3f {
            0 => ids.push(format!("scsi-0{vendor}_{model}_{}", escape(id))),
            1 => ids.push(format!("scsi-1{}", escape(id))),
            2 if id.len() <= 16 => ids.push(format!("scsi-2{}", hex(id))),
            3 if id.len() <= 16 => {
                ids.extend([format!("scsi-3{}", hex(id)), format!("wwn-0x{}", hex(id))]);
            }
            _ => {}
        }
        rest = tail;
    }
    ids
}

/// Names a disk by its PCI address, and its address on that controller.
fn find_path(disk: &Path) -> Option<String> {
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
        (None, Some((_, address)), _) => format!("pci-{pci}-scsi-0:{address}"),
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
        update(&sysfs, &root)?;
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
        update(&sysfs, &root)?;
        assert!(!root.join("by-id/scsi-0HC_Volume_4711").is_symlink());
        Ok(())
    }
}
