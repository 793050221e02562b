//! The network namespaces of the servers and the mounts of shared volumes. A bind mount keeps each alive.
//!
//! The kernel shares a connection between all mounts of one server in a namespace, and follows any server's referrals.
//! Only a namespace of their own therefore keeps a pod's `nfs` volume from using the connections of shared volumes.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Mutex;
use std::thread;

use nix::sched::{CloneFlags, unshare};
use podium_std_ext::MutexExt as _;
use rustix::mount::mount_bind;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::error::{DiskError, failed};

/// The namespace in which this node mounts all shared volumes.
const MOUNTS: &str = "/run/podium/nfs/mounts-namespace";
/// `NSFS_MAGIC`.
const NAMESPACE_FILE_SYSTEM: u64 = 0x6e73_6673;

/// Opens the namespace of this node's mounts, and creates it if needed. A new one has no interface.
pub fn open_mounts_namespace() -> Result<File, DiskError> {
    static CREATION: Mutex<()> = Mutex::new(());
    let _guard = CREATION.lock_unpoisoned();
    let path = Path::new(MOUNTS);
    let exists = rustix::fs::statfs(path)
        .is_ok_and(|status| u64::try_from(status.f_type) == Ok(NAMESPACE_FILE_SYSTEM));
    if !exists {
        on_own_thread(|| create_and_enter(path)).map_err(failed("create", path))?;
    }
    File::open(path).map_err(failed("open", path))
}

/// Moves the calling thread into a new namespace, which is kept at `path`.
pub(super) fn create_and_enter(path: &Path) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    fs::create_dir_all(path.with_file_name(""))?;
    File::create(path)?;
    Ok(mount_bind("/proc/thread-self/ns/net", path)?)
}

/// Moves the calling thread into the namespace of this node's mounts.
pub(super) fn enter_mounts_namespace() -> io::Result<()> {
    let namespace = File::open(MOUNTS)?;
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}

/// Runs `work`, which changes its thread's namespaces, on a new thread.
pub(super) fn on_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let result = thread::Builder::new().spawn_scoped(scope, work)?.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
