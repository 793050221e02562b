//! The pause process, the counterpart of Kubernetes' pause container. It creates the pod namespaces that the shim (the
//! pod's supervisor) cannot enter itself: a user namespace, where the shim would lose its privileges, and a PID
//! namespace, which lives as long as its first process.
//!
//! The shim starts it, writes its ID maps and opens its namespaces. On `finish`, the process does its setup, drops its
//! privileges, and waits until the shim releases it or exits.
//!
//! With `shareProcessNamespace` it is the containers' PID 1, and a container with ptrace can control it. So before any
//! container exists it has no capabilities, no descriptor except its socket to the shim, an empty root and the
//! strictest seccomp filter.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use nix::libc;
use nix::sched::CloneFlags;
use nix::sys::signal::{SigHandler, Signal, signal};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

use crate::seccomp::Filter;

/// The pause process's success message. Anything else is an error message.
const DONE: &str = "done";
/// The ID of a user and group that owns nothing and is mapped in every pod's user namespace.
const NOBODY: u32 = 65_534;

/// A namespace, kept alive by an open descriptor.
#[derive(Debug)]
pub(crate) struct Namespace(pub(crate) File);

impl Namespace {
    /// Opens a namespace (`pid`, `net`) of a child of the shim. The PID cannot be reused before the shim reaps it.
    pub(crate) fn open(pid: i32, kind: &str) -> io::Result<Self> {
        File::open(format!("/proc/{pid}/ns/{kind}")).map(Self)
    }

    /// Returns a path to the namespace that works in the shim's children, even after they have lost access to other
    /// processes.
    pub(crate) fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.0.as_raw_fd()))
    }
}

/// The pause process, which exits when this is dropped.
#[derive(Debug)]
pub(crate) struct PauseProcess {
    pub(crate) pid: i32,
    socket: UnixStream,
}

impl PauseProcess {
    /// Starts the process in new namespaces, where it will run `work` as root. The shim must have only its standard
    /// streams open.
    pub(crate) fn start(
        namespaces: CloneFlags,
        filter: &Filter,
        work: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<Self> {
        let (socket, other_end) = UnixStream::pair()?;
        let Some(pid) = fork(namespaces)? else {
            drop(socket);
            std::process::exit(run_pause(other_end, filter, work).is_err().into())
        };
        Ok(Self { pid, socket })
    }

    /// Lets the process run its setup, and waits until it has dropped its privileges.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        self.socket.write_all(&[0])?;
        match io::read_to_string(&self.socket)?.as_str() {
            DONE => Ok(()),
            "" => Err(io::ErrorKind::UnexpectedEof.into()),
            reason => Err(io::Error::other(reason)),
        }
    }
}

/// Like fork(2), but with clone(2) flags, which must not share memory. Returns the child's PID, or `None` in the child.
pub(crate) fn fork(flags: CloneFlags) -> io::Result<Option<i32>> {
    assert!(!flags.contains(CloneFlags::CLONE_VM));
    let flags = libc::c_long::from(flags.bits() | libc::SIGCHLD);
    // SAFETY: the child has a copy of all memory, in which no lock is held, since the shim has one thread.
    match unsafe { libc::syscall(libc::SYS_clone, flags, 0usize, 0usize, 0usize, 0usize) } {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(None),
        pid => i32::try_from(pid).map(Some).map_err(io::Error::other),
    }
}

/// The body of the pause process: waits for `finish`, runs `work`, drops its privileges, reports, and waits for the
/// shim to close the socket.
fn run_pause(
    mut socket: UnixStream,
    filter: &Filter,
    work: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    socket.read_exact(&mut [0])?;
    let done = become_user(0).and_then(|()| work()).and_then(|()| drop_privileges(filter));
    let message = done.map_or_else(|error| crate::failure::chain(&error), |()| DONE.to_owned());
    socket.write_all(message.as_bytes())?;
    socket.shutdown(Shutdown::Write)?;
    socket.read_to_end(&mut Vec::new()).map(drop)
}

fn become_user(id: u32) -> io::Result<()> {
    let user = Uid::from_raw(id);
    let group = Gid::from_raw(id);
    setgroups(&[])?;
    setresgid(group, group, group)?;
    Ok(setresuid(user, user, user)?)
}

/// Leaves the pause process with an empty root, no standard streams, no privileges and the seccomp filter.
fn drop_privileges(filter: &Filter) -> io::Result<()> {
    // SAFETY: ignoring runs no code of ours. The kernel then reaps the containers' orphans by itself.
    unsafe { signal(Signal::SIGCHLD, SigHandler::SigIgn) }?;
    // Use a detached file system: with a plain directory, `/proc/1/root/..` would escape.
    let empty = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&empty)?;
    let root = fsmount(&empty, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_RDONLY)?;
    rustix::process::fchdir(&root)?;
    rustix::process::chroot(".")?;
    (0..=2).try_for_each(nix::unistd::close)?;
    become_user(NOBODY)?;
    nix::sys::prctl::set_name(c"pause")?;
    nix::sys::prctl::set_dumpable(false)?;
    nix::sys::prctl::set_no_new_privs()?;
    filter.load()
}
