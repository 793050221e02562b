//! Kernel object names and teardown helpers for replicated volumes. `podium_disks::replicated` creates these objects;
//! PID 1 must be able to remove them if the node has not.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Name prefix of the dm-multipath devices that hold I/O.
pub const GATE: &str = "podium-gate-";
/// Name prefix of the MD RAID arrays, in `/dev` and `/sys/block`.
pub const ARRAY: &str = "md_podium-";
/// Prefix of the NVMe Qualified Names of exported replicas.
pub const EXPORT_PREFIX: &str = "nqn.2026-12.dev.podium:";
/// The kernel's NVMe target, in configfs.
pub const TARGET: &str = "/sys/kernel/config/nvmet";

/// Closes the connections to an exported replica and waits for its last write. Ignores parts that are already removed.
pub fn close_export(name: &str) -> io::Result<()> {
    let ignore_not_found = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    };
    for port in fs::read_dir(Path::new(TARGET).join("ports"))? {
        ignore_not_found(fs::remove_file(port?.path().join("subsystems").join(name)))?;
    }
    let switch = fs::File::options().write(true).open(namespace(name).join("enable"));
    ignore_not_found(switch.and_then(|mut file| io::Write::write_all(&mut file, b"0")))
}

/// Returns the configfs directory of an export's only NVMe namespace.
pub fn namespace(export: &str) -> PathBuf {
    Path::new(TARGET).join("subsystems").join(export).join("namespaces/1")
}

/// Lists the directory entries with the given prefix. Returns nothing if the directory is unreadable.
pub fn named(folder: &Path, prefix: &str) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.starts_with(prefix)).collect()
}
