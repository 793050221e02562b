//! Direct access to native machines, so that measured traffic bypasses the local cluster's port forwarding.

use std::fs::{self, File};

use anyhow::Context as _;
use nix::sched::{CloneFlags, setns};
use podium_qemu_tests::scenario::Rig;

/// Returns the host's PID of a machine's `node` process.
pub(crate) fn node_process(rig: &mut Rig, machine: u16) -> anyhow::Result<u32> {
    let init = rig.cluster.machine(machine).process_id().context("the machine is off")?;
    let is_node = |pid: &u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        status.starts_with("Name:\tnode\n") && status.contains(&format!("\nPPid:\t{init}\n"))
    };
    let mut all =
        fs::read_dir("/proc")?.filter_map(|it| it.ok()?.file_name().to_str()?.parse().ok());
    all.find(is_node).context("the machine has no node process")
}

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
