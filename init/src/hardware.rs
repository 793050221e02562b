//! Read-only hardware inventory from `/sys` and `/proc`: NICs, disks and CPU features, including Node Feature Discovery
//! labels.

pub mod devices;
mod hidden_disks;

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub use hidden_disks::list_hidden_disks;

/// Node Feature Discovery's label prefix, so that existing node selectors work.
const LABELS: &str = "feature.node.kubernetes.io";
/// CPU features relevant to workloads: the kernel's flag and the label name.
const FEATURES: [(&str, &str); 12] = [
    ("aes", "AESNI"),
    ("amx_tile", "AMXTILE"),
    ("avx", "AVX"),
    ("avx2", "AVX2"),
    ("avx512_vnni", "AVX512VNNI"),
    ("avx512bw", "AVX512BW"),
    ("avx512f", "AVX512F"),
    ("fma", "FMA3"),
    ("hypervisor", "HYPERVISOR"),
    ("sha_ni", "SHA"),
    ("svm", "SVM"),
    ("vmx", "VMX"),
];
/// The same for arm64, where the label name is the kernel's in upper case.
const ARM_FEATURES: [&str; 13] = [
    "aes", "asimd", "asimddp", "atomics", "bf16", "crc32", "i8mm", "pmull", "sha2", "sha3",
    "sha512", "sve", "sve2",
];
/// PCI device classes relevant to scheduling: network, display, coprocessors and accelerators.
const CLASSES: [&str; 4] = ["02", "03", "0b40", "12"];
/// The drivers of RAID controllers that mark their arrays as removable.
const REMOVABLE_ARRAY_DRIVERS: [&str; 1] = ["aacraid"];
/// The SCSI peripheral device type of a disk, as opposed to a CD drive.
const SCSI_DISK: &str = "0";

/// A physical network interface (NIC port).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkPort {
    /// Interface name, such as `eth0`. May change between boots.
    pub name: String,
    /// Permanent MAC address, even when bonded, such as `52:54:00:12:34:56`.
    pub mac: String,
    /// Kernel driver, such as `e1000e`.
    pub driver: String,
    /// PCI address, such as `0000:03:00.1`.
    pub pci: String,
    pub is_bonded: bool,
}

/// A whole disk or a removable media drive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    /// Device path, such as `/dev/sda`. May change between boots.
    pub path: String,
    /// Capacity.
    pub bytes: u64,
    pub model: String,
    pub serial: String,
    pub kind: DriveKind,
    /// True if the drive is writable and its medium is not removable. Only such a drive is ever partitioned.
    pub is_fixed: bool,
}

/// Storage technology of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DriveKind {
    /// Rotational or unknown.
    #[default]
    Hdd,
    /// SATA or SAS flash.
    Ssd,
    /// PCI-attached flash.
    Nvme,
}

impl NetworkPort {
    /// Looks up an interface by name. Returns `None` for virtual interfaces and [those of another
    /// NIC](is_part_of_another_nic).
    pub fn named(name: &str) -> Option<Self> {
        if is_part_of_another_nic(name) {
            return None;
        }
        let folder = Path::new("/sys/class/net").join(name);
        let device = match text(&folder.join("ifalias")).as_str() {
            podium_link::netlink::NIC_ALIAS => folder.clone(),
            _ => fs::canonicalize(folder.join("device")).ok()?,
        };
        let permanent_mac = text(&folder.join("bonding_slave/perm_hwaddr"));
        let is_pci = |name: &String| matches("????:??:??.?", name);
        Some(Self {
            name: name.to_owned(),
            is_bonded: !permanent_mac.is_empty(),
            mac: if permanent_mac.is_empty() {
                text(&folder.join("address"))
            } else {
                permanent_mac
            },
            driver: fs::read_link(device.join("driver"))
                .map(|driver| file_name(&driver))
                .unwrap_or_default(),
            pci: device.ancestors().map(file_name).find(is_pci).unwrap_or_default(),
        })
    }
}

impl Drive {
    /// Logical sector size, the unit of the partition table.
    pub fn sector_bytes(&self) -> Option<u64> {
        text(&self.sysfs_directory().join("queue/logical_block_size")).parse().ok()
    }

    /// Whether this is a writable disk that is not [fixed](Self::is_fixed): a USB stick, or a card in a USB reader.
    pub fn is_removable_disk(&self) -> bool {
        let folder = self.sysfs_directory();
        !self.is_fixed && is_scsi_disk(&folder) && text(&folder.join("ro")) == "0"
    }

    fn sysfs_directory(&self) -> PathBuf {
        Path::new("/sys/block").join(file_name(Path::new(&self.path)))
    }
}

impl fmt::Display for NetworkPort {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} (mac {}, driver {}, pci {})", self.name, self.mac, self.driver, self.pci)
    }
}

impl fmt::Display for Drive {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = format!("{:?}", self.kind).to_lowercase();
        write!(out, "{} ({:.1} GB, {kind}", self.path, self.bytes as f64 / 1e9)?;
        for (what, value) in [("model", &self.model), ("serial", &self.serial)] {
            if !value.is_empty() {
                write!(out, ", {what} {value}")?;
            }
        }
        write!(out, ")")
    }
}

/// Whether the kernel has put this interface under another NIC with the same MAC address, like an SR-IOV function under
/// Azure's `hv_netvsc`. Only the upper NIC may be configured. A bond or bridge, unlike a NIC, has no device.
pub fn is_part_of_another_nic(name: &str) -> bool {
    Path::new("/sys/class/net").join(name).join("master/device").exists()
}

/// Returns all NICs, sorted by name.
pub fn ports() -> Vec<NetworkPort> {
    entries("/sys/class/net")
        .iter()
        .filter_map(|folder| NetworkPort::named(&file_name(folder)))
        .collect()
}

/// Returns all drives of non-zero size, sorted by name.
pub fn drives() -> Vec<Drive> {
    if crate::native::is_native() {
        // sysfs lists the host's drives.
        return Vec::new();
    }
    entries("/sys/block").iter().filter_map(|folder| drive(folder)).collect()
}

/// Returns true for a disk that a volume driver has attached over the network. It may become unresponsive, its
/// partition names are untrusted, and it must not be formatted even if it is blank.
fn is_remote(folder: &Path) -> bool {
    file_name(folder).starts_with("rbd") || is_nvme_over_tcp(folder) || is_iscsi_over_tcp(folder)
}

/// Returns true for a LUN of the kernel's software initiator. A machine can boot from that of an iSCSI adapter.
pub fn is_iscsi_over_tcp(folder: &Path) -> bool {
    let Ok(device) = fs::canonicalize(folder) else { return false };
    let driver_of =
        |host: &Path| text(&host.join("scsi_host").join(file_name(host)).join("proc_name"));
    let mut hosts = device.ancestors().filter(|parent| file_name(parent).starts_with("host"));
    hosts.any(|host| driver_of(host) == "iscsi_tcp")
}

/// `device` is the controller, or a subsystem that links to it.
fn is_nvme_over_tcp(folder: &Path) -> bool {
    let device = folder.join("device");
    let below = fs::read_dir(&device).into_iter().flatten().flatten().map(|entry| entry.path());
    below.chain([device]).any(|directory| text(&directory.join("transport")) == "tcp")
}

/// Whether the medium of the drive with this directory in `/sys/block` can be removed. The attribute `removable` alone
/// does not tell, because some RAID controllers set it for their arrays.
pub fn has_removable_medium(folder: &Path) -> bool {
    text(&folder.join("removable")) != "0" && !is_removable_array(folder)
}

fn is_removable_array(folder: &Path) -> bool {
    let Ok(device) = fs::canonicalize(folder.join("device")) else { return false };
    let mut drivers =
        device.ancestors().filter_map(|parent| fs::read_link(parent.join("driver")).ok());
    is_scsi_disk(folder)
        && drivers.any(|driver| REMOVABLE_ARRAY_DRIVERS.contains(&file_name(&driver).as_str()))
}

fn is_scsi_disk(folder: &Path) -> bool {
    text(&folder.join("device/type")) == SCSI_DISK
}

/// Reads a drive from its directory in `/sys/block`. Returns `None` for empty, virtual, hidden and remote devices.
fn drive(folder: &Path) -> Option<Drive> {
    let name = file_name(folder);
    let read = |file: &str| text(&folder.join(file));
    let sectors: u64 = read("size").parse().ok()?;
    if sectors == 0 || !folder.join("device").exists() || read("hidden") == "1" || is_remote(folder)
    {
        return None;
    }
    // SCSI reports the serial number in VPD page 0x80, after a four-byte header.
    let page = fs::read(folder.join("device/vpd_pg80")).unwrap_or_default();
    let serials =
        [read("serial"), read("device/serial"), printable(page.get(4..).unwrap_or_default())];
    let kind = match read("queue/rotational").as_str() {
        _ if name.starts_with("nvme") => DriveKind::Nvme,
        "0" => DriveKind::Ssd,
        _ => DriveKind::Hdd,
    };
    Some(Drive {
        path: format!("/dev/{name}"),
        bytes: sectors.saturating_mul(512),
        model: read("device/model"),
        serial: serials.into_iter().find(|serial| !serial.is_empty()).unwrap_or_default(),
        kind,
        is_fixed: !has_removable_medium(folder) && read("ro") == "0",
    })
}

/// Reads a DMI attribute, such as `sys_vendor`.
pub fn dmi_attribute(what: &str) -> String {
    text(&Path::new("/sys/class/dmi/id").join(what))
}

/// Returns a one-line hardware summary.
#[cfg(target_os = "linux")]
pub fn summary() -> String {
    let product = ["sys_vendor", "product_name", "product_serial"].map(dmi_attribute).join(" ");
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let memory = rustix::system::sysinfo();
    let mebibytes = memory.totalram.saturating_mul(u64::from(memory.mem_unit)) >> 20;
    format!("{}, {processors} processors, {mebibytes} MiB", product.trim())
}

/// Returns the Node labels that describe this machine's hardware. Each has the value `true`.
pub fn labels() -> BTreeSet<String> {
    let device = |folder: &PathBuf| ["class", "vendor"].map(|file| text(&folder.join(file)));
    let devices: Vec<_> = entries("/sys/bus/pci/devices").iter().map(device).collect();
    derive_labels(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default(), &drives(), &devices)
}

/// Returns the Node labels for the CPU's features, the kinds of fixed drives, and the PCI devices. Each of
/// `pci_devices` is a class and a vendor as sysfs prints them, such as `0x020000` and `0x8086`.
fn derive_labels(cpuinfo: &str, drives: &[Drive], pci_devices: &[[String; 2]]) -> BTreeSet<String> {
    let has_cpu_flag = |key: &str, flag: &str| {
        let line = cpuinfo.lines().find(|line| line.starts_with(key));
        line.is_some_and(|line| line.split(' ').any(|word| word == flag))
    };
    let x86 =
        FEATURES.iter().filter(|(flag, _)| has_cpu_flag("flags", flag)).map(|(_, name)| *name);
    let arm = ARM_FEATURES.into_iter().filter(|flag| has_cpu_flag("Features", flag));
    let features = x86.chain(arm).map(|name| format!("cpu-cpuid.{}", name.to_uppercase()));
    let kinds = drives.iter().filter(|drive| drive.is_fixed).flat_map(|drive| match drive.kind {
        DriveKind::Hdd => ["rotationaldisk"].as_slice(),
        DriveKind::Ssd => &["nonrotationaldisk"],
        DriveKind::Nvme => &["nonrotationaldisk", "nvme"],
    });
    let pci_labels = pci_devices.iter().filter_map(|[class, vendor]| {
        let class = class.get(2..6)?;
        let vendor = vendor.get(2..)?;
        let is_relevant = CLASSES.iter().any(|prefix| class.starts_with(prefix));
        is_relevant.then(|| format!("pci-{class}_{vendor}.present"))
    });
    let names = features.chain(kinds.map(|kind| format!("storage-{kind}"))).chain(pci_labels);
    names.map(|name| format!("{LABELS}/{name}")).collect()
}

fn entries(folder: impl AsRef<Path>) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect::<BTreeSet<_>>().into_iter().collect()
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn text(file: &Path) -> String {
    printable(&fs::read(file).unwrap_or_default())
}

/// Keeps only printable ASCII, because device-supplied strings are shown on consoles.
fn printable(bytes: &[u8]) -> String {
    let letters = bytes.iter().filter(|byte| byte.is_ascii_graphic() || **byte == b' ');
    letters.map(|byte| char::from(*byte)).collect::<String>().trim().to_owned()
}

/// Matches a shell glob with `*`, `?` and `[…]`, as used in kernel module aliases.
pub fn matches(pattern: &str, text: &str) -> bool {
    /// The rest of the pattern, if its first element matches the byte.
    fn step(pattern: &[u8], byte: u8) -> Option<&[u8]> {
        match pattern.split_first()? {
            (b'[', rest) => {
                let (set, rest) = rest.split_at(rest.iter().position(|next| *next == b']')?);
                if in_set(set, byte) { rest.get(1..) } else { None }
            }
            (expected, rest) => (*expected == b'?' || *expected == byte).then_some(rest),
        }
    }
    fn in_set(set: &[u8], byte: u8) -> bool {
        let range = set
            .windows(3)
            .any(|window| matches!(window, [from, b'-', to] if (*from..=*to).contains(&byte)));
        range || set.contains(&byte)
    }
    let mut pattern = pattern.as_bytes();
    let mut text = text.as_bytes();
    // Backtracking only to the last `*` is enough, and keeps the time from growing exponentially.
    let mut last_star = None;
    loop {
        while let [b'*', rest @ ..] = pattern {
            pattern = rest;
            last_star = Some((rest, text));
        }
        let [byte, later @ ..] = text else { return pattern.is_empty() };
        if let Some(rest) = step(pattern, *byte) {
            pattern = rest;
            text = later;
        } else if let Some((after_star, [_, unmatched @ ..])) = last_star {
            // Let the last `*` match one more byte, and retry from there.
            pattern = after_star;
            text = unmatched;
            last_star = Some((pattern, text));
        } else {
            return false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glob_with_many_stars_terminates() {
        let (pattern, text) = ("*a".repeat(40), "a".repeat(80));
        assert!(matches(&pattern, &text) && !matches(&format!("{pattern}b"), &text));
        assert!(matches(&"*".repeat(1 << 20), "") && matches("*ab*[b-d]?", "aabxcbx"));
    }

    #[test]
    fn disks_that_volume_drivers_attach_are_no_drives() -> std::io::Result<()> {
        let sysfs = tempfile::tempdir()?;
        for (disk, attribute, value, is_drive) in [
            ("host0/session1/sda", "host0/scsi_host/host0/proc_name", "iscsi_tcp", false),
            ("host1/session2/sdb", "host1/scsi_host/host1/proc_name", "qla4xxx", true),
            ("nvme0n1", "nvme0n1/device/transport", "pcie", true),
            ("nvme1n1", "nvme1n1/device/transport", "tcp", false),
            ("rbd0", "rbd0/device/pool", "rbd", false),
        ] {
            let (disk, attribute) = (sysfs.path().join(disk), sysfs.path().join(attribute));
            fs::create_dir_all(disk.join("device"))?;
            fs::write(disk.join("size"), "8")?;
            fs::create_dir_all(attribute.with_file_name(""))?;
            fs::write(attribute, value)?;
            assert_eq!(drive(&disk).is_some(), is_drive, "{}", disk.display());
        }
        Ok(())
    }

    #[test]
    fn labels_cover_cpu_features_disk_types_and_pci_devices() {
        let drive = |kind, is_fixed| Drive { kind, is_fixed, ..Drive::default() };
        let drives = [drive(DriveKind::Nvme, true), drive(DriveKind::Hdd, false)];
        let devices = [["0x030200", "0x10de"], ["0x060100", "0x8086"]].map(|it| it.map(From::from));
        let labels = derive_labels("model\t: 1\nflags\t\t: fpu avx2 avx512fp\n", &drives, &devices);
        let names: Vec<_> = labels.iter().filter_map(|it| it.strip_prefix(LABELS)).collect();
        let expected = [
            "/cpu-cpuid.AVX2",
            "/pci-0302_10de.present",
            "/storage-nonrotationaldisk",
            "/storage-nvme",
        ];
        assert_eq!(names, expected);
        let arm = derive_labels("Features\t: fp aes sve2\n", &[], &[]);
        assert_eq!(arm, ["AES", "SVE2"].map(|name| format!("{LABELS}/cpu-cpuid.{name}")).into());
    }

    #[test]
    fn removable_drive_is_fixed_only_if_it_is_a_raid_array() {
        use std::os::unix::fs::symlink;
        for (driver, scsi_type, removable, read_only, is_fixed) in [
            ("ahci", "0", "0", "0", true),
            ("aacraid", "0", "1", "0", true),
            ("aacraid", "0", "1", "1", false),
            ("aacraid", "5", "1", "0", false),
            ("usb-storage", "0", "1", "0", false),
        ] {
            let controller = tempfile::tempdir().expect("a directory");
            let device = controller.path().join("host0/target0:0:0/0:0:0:0");
            let folder = device.join("block/sda");
            fs::create_dir_all(&folder).expect("created");
            symlink("../..", folder.join("device")).expect("linked");
            symlink("../drivers/sd", device.join("driver")).expect("linked");
            symlink(format!("../drivers/{driver}"), controller.path().join("driver"))
                .expect("linked");
            let files = [
                ("size", "8"),
                ("device/type", scsi_type),
                ("removable", removable),
                ("ro", read_only),
            ];
            for (file, value) in files {
                fs::write(folder.join(file), format!("{value}\n")).expect("written");
            }
            assert_eq!(drive(&folder).expect("a drive").is_fixed, is_fixed, "{driver} {files:?}");
        }
    }
}
