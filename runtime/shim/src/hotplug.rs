//! Character devices that are added to and removed from a running container.
//!
//! The cgroup's device filter decides what the container can open, so it changes first. The container controls the
//! contents of its `/dev`, and may have volumes there. Nodes are therefore created relative to a descriptor that was
//! opened before it started, through no symlink and in no other mount.

use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Component, Path};
use std::{fs, io};

use podium_shim_protocol::CharDevice;
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, ResolveFlags, makedev, mkdirat, mknodat, open, openat2,
    unlinkat,
};
use rustix::io::Errno;
use thiserror::Error;

use crate::devices::{DeviceError, Filter};
use crate::uevents::DeviceNumber;

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
const CONFINED: ResolveFlags = ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS);

#[derive(Debug, Error)]
pub(crate) enum HotplugError {
    #[error("a pod with hostUsers: false or a runtime handler cannot use devices")]
    Unsupported,
    #[error("the container was started without devices")]
    AlreadyStarted,
    #[error("cannot open the container's /dev")]
    Directory(#[source] io::Error),
    #[error(transparent)]
    Filter(#[from] DeviceError),
    #[error("cannot update the device node {0:?} in the container")]
    Node(String, #[source] io::Error),
}

/// The changeable devices of one container.
pub(crate) struct Hotplug {
    /// `None` for a privileged container.
    filter: Option<Filter>,
    /// False if a volume covers `/dev`. It may be the machine's, so only the filter changes.
    has_own_dev: bool,
    /// The container's `/dev`.
    directory: Option<OwnedFd>,
    /// The devices that the filter allows.
    allowed: Vec<CharDevice>,
    /// The devices whose nodes exist.
    created: Vec<CharDevice>,
}

impl Hotplug {
    pub(crate) fn new(filter: Option<Filter>, has_own_dev: bool) -> Self {
        Self { filter, has_own_dev, directory: None, allowed: Vec::new(), created: Vec::new() }
    }

    /// Opens the `/dev` of a container that has not been started.
    pub(crate) fn open(&mut self, pid: i32) -> Result<(), HotplugError> {
        let directory = open(format!("/proc/{pid}/root"), DIRECTORY, Mode::empty())
            .and_then(|root| openat2(root, "dev", DIRECTORY, Mode::empty(), CONFINED));
        self.directory = Some(directory.map_err(|error| HotplugError::Directory(error.into()))?);
        Ok(())
    }

    /// Lists the devices that remain without `removed`. Returns `None` if all do.
    pub(crate) fn list_without(&self, removed: DeviceNumber) -> Option<Vec<CharDevice>> {
        let is_removed =
            |device: &CharDevice| device.major == removed.major && device.minor == removed.minor;
        if !self.allowed.iter().any(is_removed) {
            return None;
        }
        Some(self.allowed.iter().filter(|device| !is_removed(device)).cloned().collect())
    }

    /// Makes `devices` the container's hot-plugged devices: updates its cgroup's device filter, then the nodes in its
    /// `/dev`. A node that fails does not affect the others, and is tried again by the next call.
    pub(crate) fn set(
        &mut self,
        cgroup: &Path,
        devices: &[CharDevice],
    ) -> Result<(), HotplugError> {
        if self.allowed == devices && self.created == devices {
            return Ok(());
        }
        let directory = self.directory.as_ref().ok_or(HotplugError::AlreadyStarted)?;
        if self.allowed != devices
            && let Some(filter) = &self.filter
        {
            filter.attach(cgroup, devices)?;
        }
        self.allowed = devices.to_vec();
        // A volume covers `/dev`. It may be the machine's, so its nodes are left alone.
        if !self.has_own_dev {
            return Ok(());
        }
        let previous = std::mem::take(&mut self.created);
        for removed in previous.iter().filter(|device| !devices.contains(device)) {
            // The filter denies access through a node that stays.
            let _ = remove_node(directory, removed);
        }
        // A later chmod could follow a symlink. The shim has only one thread, so its umask can change.
        let umask = rustix::process::umask(Mode::empty());
        let mut result = Ok(());
        for device in devices {
            let created =
                if previous.contains(device) { Ok(()) } else { create_node(directory, device) };
            match created {
                // A volume at the path or above it takes precedence.
                Ok(()) | Err(Errno::XDEV | Errno::BUSY) => self.created.push(device.clone()),
                Err(error) => result = Err(HotplugError::Node(device.path.clone(), error.into())),
            }
        }
        rustix::process::umask(umask);
        result
    }
}

/// Whether a process of the cgroup has this character device open.
pub(crate) fn is_open_in(cgroup: &Path, device: DeviceNumber) -> bool {
    // A cgroup, process or descriptor that cannot be read has ended.
    let pids = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    let directories = pids.lines().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok());
    let mut files = directories.flatten().filter_map(|entry| fs::metadata(entry.ok()?.path()).ok());
    let number = makedev(device.major, device.minor);
    files.any(|file| file.file_type().is_char_device() && file.rdev() == number)
}

/// Every user of the container has access, because entrypoints often start as root and then switch to another user.
fn create_node(directory: &OwnedFd, device: &CharDevice) -> Result<(), Errno> {
    let (parent, name) = open_parent(directory, &device.path)?;
    match unlinkat(&parent, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => {}
        Err(error) => return Err(error),
    }
    let number = makedev(device.major, device.minor);
    mknodat(parent, name, FileType::CharacterDevice, Mode::from_raw_mode(0o666), number)
}

fn remove_node(directory: &OwnedFd, device: &CharDevice) -> Result<(), Errno> {
    let (parent, name) = open_parent(directory, &device.path)?;
    unlinkat(parent, name, AtFlags::empty())
}

/// Opens or creates the parent directory of a path below `/dev`, and returns it with the file name.
fn open_parent<'a>(directory: &OwnedFd, path: &'a str) -> Result<(OwnedFd, &'a Path), Errno> {
    let relative = Path::new(path.strip_prefix("/dev/").ok_or(Errno::INVAL)?);
    if !relative.components().all(|component| matches!(component, Component::Normal(_))) {
        return Err(Errno::INVAL);
    }
    let mut names = relative.iter();
    let file_name = names.next_back().ok_or(Errno::INVAL)?;
    let mut parent = rustix::io::fcntl_dupfd_cloexec(directory, 0)?;
    for name in names {
        match mkdirat(&parent, name, Mode::from_raw_mode(0o755)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error),
        }
        parent = openat2(parent, name, DIRECTORY, Mode::empty(), CONFINED | ResolveFlags::NO_XDEV)?;
    }
    Ok((parent, Path::new(file_name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_device_is_found_among_the_descriptors_of_a_cgroup() {
        let cgroup = tempfile::tempdir().unwrap();
        fs::write(cgroup.path().join("cgroup.procs"), format!("{}\n", std::process::id())).unwrap();
        let full = DeviceNumber { major: 1, minor: 7 };
        assert!(!is_open_in(cgroup.path(), full));
        let _file = fs::File::open("/dev/full").unwrap();
        assert!(is_open_in(cgroup.path(), full));
    }
}
