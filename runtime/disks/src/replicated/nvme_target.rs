//! NVMe/TCP target (nvmet, in configfs), which exports a replica file to the one node that may write to the volume (the
//! primary).
//!
//! An export is reachable while its port links to it. Linking is the last step of creation, and unlinking the first
//! step of fencing, which cuts the primary off from the replica.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use podium_init::replicated_volumes::{TARGET, close_export, named, namespace};
use podium_std_ext::MutexExt as _;
use rustix::mount::{MountFlags, mount};

use super::PORT;
use super::nvme_initiator::Nqns;
use super::sysfs::{self, write};
use crate::error::{DiskError, failed, ignore_not_found};

const CONFIGFS: &str = "/sys/kernel/config";

/// The paths under which a replica can be exported: its file, and a link to its device.
pub(super) type ReplicaPaths = [PathBuf; 2];

pub(super) fn make(names: &Nqns, file: &Path, address: Ipv4Addr) -> Result<(), DiskError> {
    let port = find_or_create_port(address)?;
    let subsystem = subsystem_path(&names.subsystem);
    let host = Path::new(TARGET).join("hosts").join(&names.host);
    let device = namespace(&names.subsystem);
    for folder in [&subsystem, &device, &host] {
        fs::create_dir(folder).map_err(failed("export", file))?;
    }
    write(&device.join("device_path"), &file.to_string_lossy())?;
    sysfs::put(&device.join("enable"), "1")
        .and_then(|()| symlink(&host, subsystem.join("allowed_hosts").join(&names.host)))
        .and_then(|()| symlink(&subsystem, port.join("subsystems").join(&names.subsystem)))
        .map_err(failed("offer", file))
}

/// The name of the file's active export.
pub(super) fn active_export(volume: &str, file: &ReplicaPaths) -> Option<String> {
    let ports = Path::new(TARGET).join("ports");
    let is_linked = |name: &String| {
        named(&ports, "").iter().any(|port| ports.join(port).join("subsystems").join(name).exists())
    };
    let name = list_exports(volume, Some(file)).find(is_linked)?;
    name.strip_prefix(&Nqns::prefix(volume)).map(str::to_owned)
}

/// Removes the file's exports, including partly created ones. Without a file, removes all exports of the volume.
pub(super) fn fence(volume: &str, file: Option<&ReplicaPaths>) -> Result<(), DiskError> {
    for Nqns { subsystem: name, host } in list_exports(volume, file).map(Nqns::of) {
        let subsystem = subsystem_path(&name);
        close_export(&name)
            .and_then(|()| {
                ignore_not_found(fs::remove_file(subsystem.join("allowed_hosts").join(&host)))
            })
            .and_then(|()| {
                ignore_not_found(fs::remove_dir(Path::new(TARGET).join("hosts").join(&host)))
            })
            .and_then(|()| ignore_not_found(fs::remove_dir(namespace(&name))))
            .and_then(|()| ignore_not_found(fs::remove_dir(&subsystem)))
            .map_err(failed("fence", Path::new(volume)))?;
    }
    Ok(())
}

pub(super) fn follow_size(volume: &str, file: &ReplicaPaths) -> Result<(), DiskError> {
    let Some(offer) = active_export(volume, file) else { return Ok(()) };
    write(&namespace(&Nqns::new(volume, &offer)?.subsystem).join("revalidate_size"), "1")
}

fn list_exports(volume: &str, file: Option<&ReplicaPaths>) -> impl Iterator<Item = String> {
    let names = named(&subsystem_path(""), &Nqns::prefix(volume));
    names.into_iter().filter(move |name| {
        let path = sysfs::read(&namespace(name).join("device_path"));
        file.is_none_or(|paths| paths.contains(&PathBuf::from(&path))) || !path.starts_with('/')
    })
}

fn subsystem_path(name: &str) -> PathBuf {
    Path::new(TARGET).join("subsystems").join(name)
}

/// Finds or creates the NVMe target (nvmet) port for an address. The port listens while it is linked to an export.
fn find_or_create_port(address: Ipv4Addr) -> Result<PathBuf, DiskError> {
    static PORTS_LOCK: Mutex<()> = Mutex::new(());
    let _guard = PORTS_LOCK.lock_unpoisoned();
    if !Path::new(TARGET).exists() {
        let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        mount("configfs", CONFIGFS, "configfs", flags, None)
            .map_err(failed("mount", Path::new(CONFIGFS)))?;
    }
    let ports = Path::new(TARGET).join("ports");
    let address = address.to_string();
    let present = named(&ports, "");
    let listens = |port: &PathBuf| sysfs::read(&port.join("addr_traddr")) == address;
    if let Some(port) = present.iter().map(|name| ports.join(name)).find(listens) {
        return Ok(port);
    }
    let unused =
        (1..=u16::MAX).map(|number| number.to_string()).find(|name| !present.contains(name));
    let port =
        ports.join(unused.ok_or(io::ErrorKind::QuotaExceeded).map_err(failed("add to", &ports))?);
    fs::create_dir(&port).map_err(failed("create", &port))?;
    // The address is written last, because it marks the port as complete.
    let number = PORT.to_string();
    let settings =
        [("trtype", "tcp"), ("adrfam", "ipv4"), ("trsvcid", &number), ("traddr", &address)];
    for (name, value) in settings {
        write(&port.join(format!("addr_{name}")), value)?;
    }
    Ok(port)
}
