//! Applies the machine config's capacity settings to the agent.

use podium_agent::AgentConfig;
use podium_init::config::MachineConfig;
use podium_limits::{MachineSize, sizing};

/// Sets the agent's pod limits and reserved resources. Without a configured memory reserve, a voter adds the store's
/// share.
pub(super) fn apply(agent: &mut AgentConfig, config: &MachineConfig, is_voter: bool) {
    let machine = &config.machine;
    agent.pods_max = if machine.witness { 0 } else { machine.max_pods.unwrap_or(agent.pods_max) };
    agent.pod_pids_max = machine.pod_pids_limit.map(u64::from);
    let reserved = &mut agent.reserved;
    if let Some(millicores) = machine.system_reserved.cpu_millicores {
        reserved.cpu_milli = millicores.into();
    }
    let fits = |mebibytes: &u32| check_reserve(*mebibytes, MachineSize::current());
    if let Some(mebibytes) = machine.system_reserved.memory_mib.filter(fits) {
        reserved.memory_bytes = u64::from(mebibytes) << 20;
    } else if is_voter {
        let quota_bytes = config.cluster.store_mib.map(|mebibytes| (mebibytes as usize) << 20);
        let store_bytes = sizing::reserve_for_store(MachineSize::current(), quota_bytes);
        reserved.memory_bytes = reserved.memory_bytes.saturating_add(store_bytes as u64);
    }
}

/// Machines of different sizes may share a config, and a reserve of all memory would evict every pod.
fn check_reserve(mebibytes: u32, machine: MachineSize) -> bool {
    let total_mebibytes = machine.memory_bytes >> 20;
    let fits = (mebibytes as usize) < total_mebibytes;
    if !fits {
        tracing::error!(
            "machine.systemReserved.memoryMiB is {mebibytes}, but the machine has {total_mebibytes} MiB; using the default"
        );
    }
    fits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_must_leave_memory_for_pods() {
        assert_eq!(
            [255, 256].map(|mebibytes| check_reserve(mebibytes, MachineSize::SMALLEST)),
            [true, false]
        );
    }
}
