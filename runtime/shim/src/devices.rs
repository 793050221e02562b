//! Container device access: the cgroup v2 eBPF device filter, and the device nodes of privileged containers and block
//! volumes.
//!
//! libcontainer's own filter is not used. It raises the memlock limit, which is unnecessary since Linux 5.11 and needs
//! CAP_SYS_RESOURCE. It also allows `/dev/net/tun` to every container, where this filter requires CAP_NET_ADMIN.

use std::fs;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use libcgroups::v2::devices::{bpf, program};
use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceCgroupBuilder, LinuxDeviceType};
use podium_shim_protocol::{CharDevice, Device};
use thiserror::Error;

#[derive(Debug, Error)]
pub(crate) enum DeviceError {
    /// The device filter program is invalid, which is a bug in the shim.
    #[error("cannot build the device filter")]
    Program(#[from] program::ProgramError),
    #[error("the kernel rejected the device filter")]
    Kernel(#[from] bpf::BpfError),
    #[error("cannot open the cgroup for the device filter")]
    Group(#[from] io::Error),
    /// A device rule cannot be expressed in the OCI format, which is a bug in the shim.
    #[error("cannot convert a device rule for the cgroup device filter")]
    Rule(#[from] oci_spec::OciSpecError),
    /// The source is missing or is not a device.
    #[error("{0:?} is not a block or character device")]
    NoDevice(String),
}

/// Character devices that every container may use, by major and minor number: null, zero, full, random, urandom, tty,
/// console, ptmx, and all of its terminals.
const DEFAULT_DEVICES: [(i64, Option<i64>); 9] = [
    (1, Some(3)),
    (1, Some(5)),
    (1, Some(7)),
    (1, Some(8)),
    (1, Some(9)),
    (5, Some(0)),
    (5, Some(1)),
    (5, Some(2)),
    (136, None),
];

/// The device filter of a container. Privileged containers have none.
pub(crate) struct Filter {
    /// The rules that apply for the container's whole life.
    rules: Vec<LinuxDeviceCgroup>,
}

impl Filter {
    /// Allows the default devices and the `requested` ones.
    pub(crate) fn new(requested: &[Node], allow_tun: bool) -> Result<Self, DeviceError> {
        let mut rules = rules(requested)?;
        if allow_tun {
            rules.push(rule(LinuxDeviceType::C, Some(10), Some(200), "rw")?);
        }
        Ok(Self { rules })
    }

    /// Replaces the cgroup's filter with this one, which also allows the `hotplugged` devices. Access needs the consent
    /// of all attached programs, so it is never wider than either filter.
    pub(crate) fn attach(
        &self,
        group: &Path,
        hotplugged: &[CharDevice],
    ) -> Result<(), DeviceError> {
        // The kernel reads the licence up to its NUL, which the binding does not add.
        const LICENSE: &str = "Apache-2.0\0";
        let mut rules = self.rules.clone();
        for CharDevice { major, minor, .. } in hotplugged {
            rules.push(rule(
                LinuxDeviceType::C,
                Some((*major).into()),
                Some((*minor).into()),
                "rw",
            )?);
        }
        let program = program::Program::from_rules(&rules, false)?;
        let group = fs::File::open(group)?;
        let previous = bpf::prog::query(group.as_raw_fd())?;
        let mut result = bpf::prog::load(LICENSE, program.bytecodes()).and_then(|filter| {
            let attached = bpf::prog::attach(filter, group.as_raw_fd());
            // The cgroup holds a reference to the program, so the descriptor can be closed.
            let _ = nix::unistd::close(filter);
            attached
        });
        for filter in previous {
            result = result.and_then(|()| bpf::prog::detach2(filter.fd, group.as_raw_fd()));
            let _ = nix::unistd::close(filter.fd);
        }
        Ok(result?)
    }
}

/// Builds the rules that allow mknod, the default devices and the `requested` nodes.
fn rules(requested: &[Node]) -> Result<Vec<LinuxDeviceCgroup>, oci_spec::OciSpecError> {
    // mknod is harmless without read or write access, and install scripts use it.
    let mut rules = vec![
        rule(LinuxDeviceType::C, None, None, "m")?,
        rule(LinuxDeviceType::B, None, None, "m")?,
    ];
    for (major, minor) in DEFAULT_DEVICES {
        // A machine of the native provider shares the host's kernel, so `/dev/console` would be the host's.
        let is_console = major == 5 && minor == Some(1);
        if is_console && crate::native::is_native() {
            continue;
        }
        rules.push(rule(LinuxDeviceType::C, Some(major), minor, "rwm")?);
    }
    for node in requested {
        let access = if node.mode & WRITABLE == 0 { "r" } else { "rw" };
        let kind = if node.kind == 'b' { LinuxDeviceType::B } else { LinuxDeviceType::C };
        rules.push(rule(kind, Some(node.major.into()), Some(node.minor.into()), access)?);
    }
    Ok(rules)
}

fn rule(
    kind: LinuxDeviceType,
    major: Option<i64>,
    minor: Option<i64>,
    access: &str,
) -> Result<LinuxDeviceCgroup, oci_spec::OciSpecError> {
    let mut builder = LinuxDeviceCgroupBuilder::default().allow(true).typ(kind).access(access);
    if let Some(major) = major {
        builder = builder.major(major);
    }
    if let Some(minor) = minor {
        builder = builder.minor(minor);
    }
    builder.build()
}

/// A device node of the machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) path: PathBuf,
    /// The device type: `b` for block or `c` for character.
    pub(crate) kind: char,
    pub(crate) major: u32,
    pub(crate) minor: u32,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// The mode bits that let the owner and group write.
const WRITABLE: u32 = 0o220;

/// Returns the nodes to create in the container for a device or a directory of devices. This user and group own them
/// and have access. Others have the access that they have on the machine.
pub(crate) fn list_requested(
    device: &Device,
    uid: u32,
    gid: u32,
) -> Result<Vec<Node>, DeviceError> {
    let missing = || DeviceError::NoDevice(device.source.clone());
    let source = fs::canonicalize(&device.source).map_err(|_| missing())?;
    let mut nodes = Vec::from_iter(read_node(&source));
    collect(&source, &mut nodes);
    for node in &mut nodes {
        let relative = node.path.strip_prefix(&source).map_err(|_| missing())?;
        node.path = Path::new(&device.destination).iter().chain(relative).collect();
        node.mode = if device.read_only {
            (node.mode | 0o440) & 0o444
        } else {
            node.mode | 0o440 | WRITABLE
        };
        node.uid = uid;
        node.gid = gid;
    }
    if nodes.is_empty() { Err(missing()) } else { Ok(nodes) }
}

/// Returns `None` unless the path itself is a device node.
fn read_node(path: &Path) -> Option<Node> {
    let metadata = fs::symlink_metadata(path).ok()?;
    let is_block = metadata.file_type().is_block_device();
    (is_block || metadata.file_type().is_char_device()).then(|| Node {
        path: path.to_owned(),
        kind: if is_block { 'b' } else { 'c' },
        major: rustix::fs::major(metadata.rdev()),
        minor: rustix::fs::minor(metadata.rdev()),
        mode: metadata.mode() & 0o777,
        uid: metadata.uid(),
        gid: metadata.gid(),
    })
}

/// The machine's device nodes, except those that each container gets its own copy of. Nodes that vanish during the scan
/// are skipped.
pub(crate) fn machine_nodes() -> Vec<Node> {
    let mut nodes = Vec::new();
    collect(Path::new("/dev"), &mut nodes);
    nodes.sort_by(|left, right| left.path.cmp(&right.path));
    nodes
}

/// Adds the device nodes below `folder`, except those that are private to each container.
fn collect(folder: &Path, nodes: &mut Vec<Node>) {
    const PRIVATE: [&str; 6] =
        ["/dev/pts", "/dev/shm", "/dev/mqueue", "/dev/fd", "/dev/console", "/dev/ptmx"];
    let Ok(entries) = fs::read_dir(folder) else { return };
    for entry in entries.flatten() {
        let path = entry.path();
        if PRIVATE.iter().any(|private| path == Path::new(private)) {
            continue;
        }
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            collect(&path, nodes);
        }
        nodes.extend(read_node(&path));
    }
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};

    use super::*;

    #[test]
    fn block_volume_rule_has_its_numbers_and_access_mode() {
        let folder = tempfile::tempdir().unwrap();
        let disk = folder.path().join("disk");
        mknodat(CWD, &disk, FileType::BlockDevice, Mode::RUSR, makedev(7, 300)).unwrap();
        let device = |source: &Path, read_only| Device {
            source: source.display().to_string(),
            destination: "/dev/data".to_owned(),
            read_only,
        };
        for (read_only, access) in [(false, "rw"), (true, "r")] {
            let node = list_requested(&device(&disk, read_only), 1, 2).unwrap();
            let wanted = rule(LinuxDeviceType::B, Some(7), Some(300), access).unwrap();
            assert_eq!(rules(&node).unwrap().last(), Some(&wanted));
        }
        let listed = list_requested(&device(folder.path(), false), 0, 0).unwrap();
        assert_eq!((listed.len(), &*listed[0].path), (1, Path::new("/dev/data/disk")));
        let refused = list_requested(&device(Path::new("/etc/passwd"), false), 0, 0).unwrap_err();
        assert_eq!(refused.to_string(), "\"/etc/passwd\" is not a block or character device");
        let null = list_requested(&device(Path::new("/dev/null"), false), 0, 0).unwrap();
        let expected = rule(LinuxDeviceType::C, Some(1), Some(3), "rw").unwrap();
        assert_eq!(null[0].mode, 0o666);
        assert_eq!(rules(&null).unwrap().last(), Some(&expected));
    }
}
