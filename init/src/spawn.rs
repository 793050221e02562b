//! Child process setup for PID 1: spawning with an empty signal mask, and dropping capabilities.
//!
//! PID 1 blocks the signals that it reads from a signalfd, and children would inherit that mask and never see SIGCHLD
//! or SIGTERM. The mask can be reset only between fork and exec, which requires unsafe code.
#![allow(unsafe_code)]

use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};

use nix::sys::signal::SigSet;
use nix::unistd::{Gid, Uid, setgid, setuid};
use rustix::thread::{CapabilitySet, CapabilitySets};

/// Spawns a process with no signals blocked.
pub(crate) fn spawn(command: &mut Command) -> io::Result<Child> {
    let unblock = || SigSet::empty().thread_set_mask().map_err(io::Error::from);
    // SAFETY: between fork and exec only async-signal-safe calls are allowed; this is one sigprocmask on a set that
    // lives on the stack, and it neither allocates nor takes a lock.
    unsafe { command.pre_exec(unblock) };
    command.spawn()
}

/// Permanently becomes the user `nobody`, without capabilities. As root, a process could use PID 1's control socket.
pub(crate) fn drop_privileges() -> io::Result<()> {
    const NOBODY: u32 = 65_534;
    setgid(Gid::from_raw(NOBODY))?;
    setuid(Uid::from_raw(NOBODY))?;
    keep_capabilities(CapabilitySet::empty())
}

/// Permanently drops all capabilities of this process except the given ones.
pub(crate) fn keep_capabilities(kept: CapabilitySet) -> io::Result<()> {
    let kept = kept & rustix::thread::capabilities(None)?.permitted;
    for capability in CapabilitySet::all().difference(kept).iter() {
        // Ignore errors: a capability that the kernel does not know cannot be acquired.
        let _ = rustix::thread::remove_capability_from_bounding_set(capability);
    }
    rustix::thread::set_no_new_privs(true)?;
    let sets =
        CapabilitySets { effective: kept, permitted: kept, inheritable: CapabilitySet::empty() };
    rustix::thread::set_capabilities(None, sets)?;
    Ok(())
}
