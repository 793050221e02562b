//! Direct access to native machines, so that measured traffic bypasses the local cluster's port forwarding.

use std::fs::File;

use nix::sched::{CloneFlags, setns};

/// Runs `work` in the network namespace of a process. Sockets and processes that it creates stay in that namespace.
pub(crate) fn in_network_of<T>(
    process: u32,
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let own = File::open("/proc/thread-self/ns/net")?;
    setns(File::open(format!("/proc/{process}/ns/net"))?, CloneFlags::CLONE_NEWNET)?;
    let result = work();
    setns(own, CloneFlags::CLONE_NEWNET)?;
    result
}
