//! Kernel object names and teardown helpers for replicated volumes. `podium_disks::replicated` creates these objects;
//! PID 1 must be able to remove them if the node has not.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub use podium_link::NFS_MOUNTS_ADDRESS;

#[cfg(target_os = "linux")]
use crate::device_mapper::{DeviceMapper, list_devices};

/// Name prefix of the dm-multipath devices that hold I/O.
pub const GATE: &str = "podium-gate-";
/// Name prefix of the MD RAID arrays, in `/dev` and `/sys/block`. The files of their [`LINEAR`] devices in `/dev` have
/// it too, so the mount source of every replicated volume starts with it.
pub const ARRAY: &str = "md_podium-";
/// Name prefix of the dm-linear devices above the arrays.
pub const LINEAR: &str = "podium-linear-";
/// Prefix of the NVMe Qualified Names of exported replicas.
pub const EXPORT_PREFIX: &str = "nqn.2026-12.dev.podium:";
/// The kernel's NVMe target, in configfs.
pub const TARGET: &str = "/sys/kernel/config/nvmet";
/// The directory that has a subdirectory for the NFS server of each shared volume.
pub const NFS_SERVERS: &str = "/run/podium/nfs/servers";

/// Stops the threads of the NFS server in a subdirectory of [`NFS_SERVERS`], if it has any, which releases its volume.
pub fn stop_nfs_threads(server: &Path) -> io::Result<()> {
    match fs::File::options().write(true).open(server.join("control/threads")) {
        Ok(mut threads) => io::Write::write_all(&mut threads, b"0\n"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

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

/// Stops the arrays that are not in use, after removing the linear devices that keep them open.
#[cfg(target_os = "linux")]
pub fn stop_unused_arrays() {
    if let Ok(mapper) = DeviceMapper::open() {
        for device in list_devices(LINEAR) {
            // This fails for a volume that is still mounted, and so does stopping its array.
            let _ = mapper.remove(&device);
        }
    }
    let devices = Path::new("/sys/block");
    for array in named(devices, ARRAY) {
        let _ = fs::write(devices.join(array).join("md/array_state"), "clear");
    }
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
