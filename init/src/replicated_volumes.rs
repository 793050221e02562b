//! What mirrored volumes are called in the kernel, and how they end. `podium_disks::replicated` makes them; PID 1 must be able to end them
//! when the node has not.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// How the names of their gates begin: devices of the device mapper.
pub const GATE: &str = "podium-gate-";
/// And those of their arrays, in `/dev` and `/sys/block`.
pub const ARRAY: &str = "md_podium-";
/// And those of their offers: NVMe Qualified Names.
pub const OFFER: &str = "nqn.2026-12.dev.podium:";
/// The kernel's NVMe target, in configfs.
pub const TARGET: &str = "/sys/kernel/config/nvmet";

/// Closes the connections to an offer, and returns when its last write has ended. What is gone of it is no error.
///
/// # Errors
/// The kernel's.
pub fn shut_offer(name: &str) -> io::Result<()> {
    let unless_gone = |done: io::Result<()>| match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    };
    for port in fs::read_dir(Path::new(TARGET).join("ports"))? {
        unless_gone(fs::remove_file(port?.path().join("subsystems").join(name)))?;
    }
    let switch = fs::File::options().write(true).open(namespace(name).join("enable"));
    unless_gone(switch.and_then(|mut it| io::Write::write_all(&mut it, b"0")))
}

/// The folder of an offer's one device.
pub fn namespace(offer: &str) -> PathBuf {
    Path::new(TARGET).join("subsystems").join(offer).join("namespaces/1")
}

/// The names in a folder that begin so; none if it cannot be read.
pub fn named(folder: &Path, beginning: &str) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.starts_with(beginning)).collect()
}
