//! Creation of the host files at boot.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::symlink;
use std::path::Path;

use rustix::mount::{MountFlags, mount_bind, mount_remount};
use rustix::rand::{GetRandomFlags, getrandom};

use super::{WRITABLE, WRITABLE_ROOT};

const MACHINE_ID: &str = "/var/lib/podium/machine/machine-id";

/// Creates the writable directories and `/etc/machine-id`. STATE must be mounted.
pub fn create() -> io::Result<()> {
    ["/run/lock", "/run/udev"].into_iter().try_for_each(fs::create_dir_all)?;
    for (target, link) in [("../run", "/var/run"), ("../run/lock", "/var/lock")] {
        // A hostPath volume may have created a directory here under an earlier release. It is kept unless it is empty.
        let _ = fs::remove_dir(link);
        if fs::symlink_metadata(link).is_err() {
            symlink(target, link)?;
        }
    }
    publish("machine-id", &machine_id(MACHINE_ID.as_ref())?)?;
    let root = Path::new("/").join(WRITABLE_ROOT);
    WRITABLE.into_iter().try_for_each(|path| fs::create_dir_all(root.join(path)))
}

/// Makes `line` the content of the read-only file `/etc/<name>`.
pub fn publish(name: &str, line: &str) -> io::Result<()> {
    let source = format!("/run/{name}");
    let target = format!("/etc/{name}");
    let is_mounted = Path::new(&source).exists();
    fs::write(&source, format!("{line}\n"))?;
    if !is_mounted {
        mount_bind(&source, &target)?;
        mount_remount(&target, MountFlags::BIND | MountFlags::RDONLY, c"")?;
    }
    Ok(())
}

/// Reads the ID of machine-id(5) from `path`, or generates and stores one.
fn machine_id(path: &Path) -> io::Result<String> {
    let stored = fs::read_to_string(path).unwrap_or_default();
    if stored.len() == 32 && stored.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(stored);
    }
    let mut random = [0_u8; 16];
    getrandom(&mut random, GetRandomFlags::empty())?;
    let id = format!("{:032x}", u128::from_le_bytes(random));
    let mut file = File::create(path)?;
    file.write_all(id.as_bytes())?;
    file.sync_all()?;
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_id_persists_unless_its_file_is_damaged() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("id");
        let first = machine_id(&path).expect("an ID");
        assert_eq!(machine_id(&path).expect("an ID"), first);
        fs::write(&path, [0; 32]).expect("written");
        let second = machine_id(&path).expect("an ID");
        assert!(second != first && u128::from_str_radix(&second, 16).is_ok());
    }
}
