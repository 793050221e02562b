//! Pod user namespaces (`hostUsers: false`, KEP-127), whose root is unprivileged on the node.
//!
//! No file is chowned. The shim prepares ID-mapped mounts (mount_setattr(2)) of layers and volumes for libcontainer.
//! Containers join the namespace, and the shim does not.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;

use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use podium_shim_protocol::POD_IDS;
use rustix::mount::MountAttrFlags;
use rustix::thread::{capabilities, set_capabilities};

use crate::pause_process::Namespace;
use crate::staging;

/// A user namespace whose ID maps have been written.
#[derive(Debug)]
pub(crate) struct UserNamespace {
    pub(crate) namespace: Namespace,
    /// The ID on the node that the pod's root user maps to.
    pub(crate) first_host_id: u32,
}

impl UserNamespace {
    /// Writes the ID maps of a process's new user namespace.
    pub(crate) fn map(pid: i32, first_host_id: u32) -> io::Result<Self> {
        for file in ["uid_map", "gid_map"] {
            fs::write(format!("/proc/{pid}/{file}"), format!("0 {first_host_id} {POD_IDS}"))?;
        }
        Ok(Self { namespace: Namespace::open(pid, "user")?, first_host_id })
    }

    /// ID-maps a detached mount tree, so that the pod sees the on-disk owners. A read-only flag set here cannot be
    /// cleared from inside the namespace.
    pub(crate) fn shift(&self, tree: &OwnedFd, read_only: bool) -> io::Result<()> {
        let mut flags = MountAttrFlags::MOUNT_ATTR_IDMAP;
        flags.set(MountAttrFlags::MOUNT_ATTR_RDONLY, read_only);
        staging::set_attributes(tree, flags, true, Some(&self.namespace))
    }

    /// Runs `make` so that new files belong to the pod's root user.
    pub(crate) fn as_root<T>(&self, make: impl FnOnce() -> T) -> io::Result<T> {
        let held = capabilities(None)?;
        let group = setfsgid(Gid::from_raw(self.first_host_id));
        let user = setfsuid(Uid::from_raw(self.first_host_id));
        // Changing the fsuid has cleared the file capabilities.
        let made = set_capabilities(None, held).map(|()| make());
        setfsuid(user);
        setfsgid(group);
        Ok(made?)
    }
}
