//! A pod's user namespace (KEP-127): its root is nobody on the node.
//!
//! No file changes its owner for that. Layers and volumes are shown through ID-mapped mounts (mount_setattr(2)), which the shim makes
//! before libcontainer sees them. The shim stays outside; containers join.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;

use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use podium_shim_protocol::POD_IDS;
use rustix::mount::MountAttrFlags;
use rustix::thread::{capabilities, set_capabilities};

use crate::pause_process::Namespace;
use crate::staging;

/// A user namespace with its ids mapped.
#[derive(Debug)]
pub(crate) struct UserNamespace {
    pub(crate) namespace: Namespace,
    /// Who the pod's root is on the node.
    pub(crate) first_host_id: u32,
}

impl UserNamespace {
    /// Gives ids to the new user namespace of a process.
    pub(crate) fn map(pid: i32, first_host_id: u32) -> io::Result<Self> {
        for file in ["uid_map", "gid_map"] {
            fs::write(format!("/proc/{pid}/{file}"), format!("0 {first_host_id} {POD_IDS}"))?;
        }
        Ok(Self { namespace: Namespace::of(pid, "user")?, first_host_id })
    }

    /// Makes mounts that are not attached yet show the pod the owners that are on disk. What is made read-only here, outside of the
    /// namespace, no capability inside can make writable again.
    pub(crate) fn shift(&self, tree: &OwnedFd, read_only: bool) -> io::Result<()> {
        let mut flags = MountAttrFlags::MOUNT_ATTR_IDMAP;
        flags.set(MountAttrFlags::MOUNT_ATTR_RDONLY, read_only);
        staging::set_attributes(tree, flags, true, Some(&self.namespace))
    }

    /// Makes files that belong to the pod's root.
    pub(crate) fn as_root<T>(&self, make: impl FnOnce() -> T) -> io::Result<T> {
        let held = capabilities(None)?;
        let group = setfsgid(Gid::from_raw(self.first_host_id));
        let user = setfsuid(Uid::from_raw(self.first_host_id));
        // The change has taken away the capabilities that are about files.
        let made = set_capabilities(None, held).map(|()| make());
        setfsuid(user);
        setfsgid(group);
        Ok(made?)
    }
}
