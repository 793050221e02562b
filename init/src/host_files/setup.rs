//! Creation of the host files at boot.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::symlink;
use std::path::Path;

use rustix::mount::{MountFlags, mount_bind, mount_remount};
use rustix::rand::{GetRandomFlags, getrandom};

use super::{WRITABLE, WRITABLE_ROOT};

const MACHINE_ID: &str = "/var/lib/podium/machine/machine-id";
const INITIATOR_NAME: &str = "etc/iscsi/initiatorname.iscsi";

/// Creates the writable directories, `/etc/machine-id` and the iSCSI initiator name. STATE must be mounted.
pub fn create() -> io::Result<()> {
    ["/run/lock", "/run/udev"].into_iter().try_for_each(fs::create_dir_all)?;
    for (target, link) in [("../run", "/var/run"), ("../run/lock", "/var/lock")] {
        // A hostPath volume may have created a directory here under an earlier release. It is kept unless it is empty.
        let _ = fs::remove_dir(link);
        if fs::symlink_metadata(link).is_err() {
            symlink(target, link)?;
        }
    }
    let machine_id = machine_id(MACHINE_ID.as_ref())?;
    publish("machine-id", &machine_id)?;
    let root = Path::new("/").join(WRITABLE_ROOT);
    WRITABLE.into_iter().try_for_each(|path| fs::create_dir_all(root.join(path)))?;
    name_initiator(&root.join(INITIATOR_NAME), &machine_id)
}

/// Gives the machine an iSCSI qualified name (RFC 7143, 4.2.7.4), unless the file already has one. Targets grant access
/// by that name. The write needs no sync, because the next boot would derive the same name.
fn name_initiator(path: &Path, machine_id: &str) -> io::Result<()> {
    let stored = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        stored => stored?,
    };
    if stored.iter().any(|byte| *byte != 0) {
        return Ok(());
    }
    fs::write(path, format!("InitiatorName=iqn.2026-12.dev.podium:{machine_id}\n"))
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
    fn initiator_name_derives_from_the_machine_id_unless_one_is_set() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("name");
        name_initiator(&path, "1f")?;
        assert_eq!(fs::read_to_string(&path)?, "InitiatorName=iqn.2026-12.dev.podium:1f\n");
        fs::write(&path, "InitiatorName=iqn.2026-01.org.example:n1\n")?;
        name_initiator(&path, "1f")?;
        assert_eq!(fs::read_to_string(&path)?, "InitiatorName=iqn.2026-01.org.example:n1\n");
        Ok(())
    }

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
