//! The directories that the hypervisor of a local cluster shares with a machine by virtiofs.

use std::fs;
use std::io;

use rustix::mount::{MountFlags, mount};

/// Each line has a virtiofs tag, `ro` or `rw`, and the mount point.
const LIST: &str = "/sys/firmware/qemu_fw_cfg/by_name/opt/podium/mounts/raw";

/// Mounts the listed directories. STATE must be mounted.
pub(crate) fn mount_all() -> io::Result<()> {
    let list = match fs::read_to_string(LIST) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        list => list?,
    };
    for line in list.lines() {
        let (tag, rest) = line.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
        let (access, target) = rest.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
        let mut flags = MountFlags::NOSUID | MountFlags::NODEV;
        flags.set(MountFlags::RDONLY, access != "rw");
        fs::create_dir_all(target)?;
        match mount(tag, target, "virtiofs", flags, c"") {
            // An earlier attempt at this boot phase has mounted it.
            Err(rustix::io::Errno::BUSY) => {}
            mounted => mounted?,
        }
    }
    Ok(())
}
