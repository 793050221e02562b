//! The node's own numbers: what it has, what it offers to pods, and how it is.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use podium_pod_lifecycle::resources::Resources;
use podium_types::k8s::apimachinery::pkg::api::resource::Quantity as Text;
use podium_types::quantity::Quantity;

use crate::cgroup::{self, CgroupError, PodCgroupLimits};
use crate::config::AgentConfig;

/// Below this much free, pods are told to stay away: the kernel needs room to reclaim. Kubelet's threshold, scaled down on
/// machines for which it would be most of what there is.
const MEMORY_LOW_BYTES: u64 = 100 << 20;

/// How many processes and threads a pod may have. Kubelet sets no limit by itself; this one is what distributions of Kubernetes
/// choose, and above what large Java and database servers use. A pod that forks without end then stops at it.
const POD_PIDS_MAX: u64 = 4096;

/// What the machine has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Capacity {
    pub(crate) cpus: u64,
    pub(crate) memory_bytes: u64,
    pub(crate) storage_bytes: u64,
    /// Processes and threads; zero if the kernel cannot limit them by group.
    pub(crate) pids: u64,
}

/// What a node's status says of the machine, in the forms of the API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeFacts {
    /// `status.capacity`.
    pub capacity: BTreeMap<String, String>,
    /// `status.allocatable`.
    pub allocatable: BTreeMap<String, String>,
    /// `status.nodeInfo.kernelVersion`.
    pub kernel_version: String,
    /// `status.nodeInfo.bootID`.
    pub boot_id: String,
    /// Since the machine booted.
    pub uptime: Duration,
    /// `status.nodeInfo.architecture`, as Go names it.
    pub architecture: String,
    /// `status.images`: names and bytes.
    pub images: Vec<(Vec<String>, u64)>,
    /// What the pressure conditions are made from.
    pub pressure: NodePressure,
}

/// What the node is short of.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodePressure {
    /// Memory.
    pub memory: bool,
    /// Room on the file system of pods and images.
    pub disk: bool,
    /// Process ids.
    pub pids: bool,
}

impl Capacity {
    /// Looks at the machine.
    pub(crate) fn observe(state_dir: &Path) -> Self {
        Self {
            cpus: std::thread::available_parallelism().map_or(1, |count| count.get() as u64),
            memory_bytes: memory_field("MemTotal:").unwrap_or(0),
            storage_bytes: rustix::fs::statvfs(state_dir)
                .map_or(0, |stat| stat.f_blocks.saturating_mul(stat.f_frsize)),
            pids: pids_max().unwrap_or(0),
        }
    }

    /// Prepares the control groups of pods, and sets what all of them together may take.
    pub(crate) fn limit_pods(&mut self, config: &AgentConfig) -> Result<(), CgroupError> {
        let (root, parent) = (&config.cgroup_root, &config.cgroup_parent);
        let lacks = cgroup::delegate(root, parent)?;
        if !lacks.is_empty() {
            tracing::warn!(controllers = ?lacks, "the kernel lacks controllers, so their limits do not hold");
        }
        if lacks.contains(&"pids") {
            self.pids = 0;
        }
        cgroup::limit(root, parent, self.ceiling(config), &lacks)
    }

    /// What all pods together may have. A tenth of the processes is left to the system.
    fn ceiling(&self, config: &AgentConfig) -> PodCgroupLimits {
        let memory_bytes = self.allocatable_memory_bytes(config);
        PodCgroupLimits { memory_bytes, pids: (self.pids / 10).saturating_mul(9) }
    }

    /// How many processes and threads one pod may have: on a small machine half of what there is for all, so that no pod keeps
    /// all others from starting.
    pub(crate) fn pod_pids(&self) -> Option<u64> {
        let all = (self.pids / 10).saturating_mul(9);
        (all > 0).then_some(POD_PIDS_MAX.min(all / 2))
    }

    pub(crate) fn allocatable_cpu_milli(&self, config: &AgentConfig) -> u64 {
        self.cpus.saturating_mul(1000).saturating_sub(config.reserved.cpu_milli)
    }

    pub(crate) fn allocatable_memory_bytes(&self, config: &AgentConfig) -> u64 {
        self.memory_bytes.saturating_sub(config.reserved.memory_bytes)
    }

    /// `status.capacity` and `status.allocatable`.
    pub(crate) fn lists(&self, config: &AgentConfig) -> [BTreeMap<String, String>; 2] {
        let bytes = |amount: u64| amount.to_string();
        let list = |cpu_milli: u64, memory: u64, storage: u64| {
            BTreeMap::from([
                ("cpu".to_owned(), print_cpu(cpu_milli)),
                ("memory".to_owned(), format!("{}Ki", memory >> 10)),
                ("ephemeral-storage".to_owned(), bytes(storage)),
                ("pods".to_owned(), config.pods_max.to_string()),
            ])
        };
        [
            list(self.cpus.saturating_mul(1000), self.memory_bytes, self.storage_bytes),
            list(
                self.allocatable_cpu_milli(config),
                self.allocatable_memory_bytes(config),
                (self.storage_bytes / 10).saturating_mul(9),
            ),
        ]
    }

    /// What admission counts with.
    pub(crate) fn allocatable(&self, config: &AgentConfig) -> Resources {
        let [_, list] = self.lists(config);
        let list: BTreeMap<_, _> =
            list.into_iter().map(|(name, amount)| (name, Text(amount))).collect();
        Resources::from(&list)
    }
}

/// Looks at the machine as it is now.
pub(crate) fn facts(
    capacity: &Capacity,
    config: &AgentConfig,
    images: Vec<(Vec<String>, u64)>,
    disk_is_short: bool,
) -> NodeFacts {
    let [all, allocatable] = capacity.lists(config);
    let line = |path: &str| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    let uptime = line("/proc/uptime");
    let seconds = uptime.split_whitespace().next().and_then(|seconds| seconds.parse().ok());
    NodeFacts {
        capacity: all,
        allocatable,
        kernel_version: line("/proc/sys/kernel/osrelease"),
        boot_id: line("/proc/sys/kernel/random/boot_id"),
        uptime: Duration::try_from_secs_f64(seconds.unwrap_or_default()).unwrap_or_default(),
        architecture: architecture().to_owned(),
        images,
        pressure: pressure(capacity, disk_is_short),
    }
}

fn pressure(capacity: &Capacity, disk_is_short: bool) -> NodePressure {
    let low = MEMORY_LOW_BYTES.min(capacity.memory_bytes / 20);
    let pids = || -> Option<bool> {
        let load = fs::read_to_string("/proc/loadavg").ok()?;
        let now: u64 = load.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()?;
        Some(now.saturating_mul(10) > pids_max()?.saturating_mul(9))
    };
    NodePressure {
        memory: memory_field("MemAvailable:").is_some_and(|available| available < low),
        disk: disk_is_short,
        pids: pids().unwrap_or(false),
    }
}

/// How many processes and threads the machine can have: there are numbers for so many, and memory.
fn pids_max() -> Option<u64> {
    let number = |path| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let numbers = number("/proc/sys/kernel/pid_max")?;
    Some(number("/proc/sys/kernel/threads-max").map_or(numbers, |threads| threads.min(numbers)))
}

fn memory_field(name: &str) -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

fn print_cpu(milli: u64) -> String {
    Quantity::from_milli(i64::try_from(milli).unwrap_or(i64::MAX)).to_string()
}

/// The architecture by the name that images and Go use.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::Capacity;
    use crate::config::AgentConfig;

    #[test]
    fn allocatable_is_capacity_less_the_reserve() {
        let config = AgentConfig::shipped("n".to_owned(), Vec::new(), Vec::new());
        let capacity =
            Capacity { cpus: 2, memory_bytes: 1 << 30, storage_bytes: 10 << 30, pids: 10_000 };
        let [all, allocatable] = capacity.lists(&config);
        assert_eq!(
            (all["cpu"].as_str(), all["memory"].as_str(), all["pods"].as_str()),
            ("2", "1048576Ki", "110")
        );
        assert_eq!(
            (allocatable["cpu"].as_str(), allocatable["memory"].as_str()),
            ("1900m", "950272Ki")
        );
        assert_eq!(capacity.allocatable(&config).get("cpu"), 1900);
    }

    #[test]
    fn ceiling_of_all_pods_is_what_the_node_offers_and_leaves_room_for_the_system() {
        let config = AgentConfig::shipped("n".to_owned(), Vec::new(), Vec::new());
        let machine =
            |pids| Capacity { cpus: 2, memory_bytes: 1 << 30, storage_bytes: 10 << 30, pids };
        let ceiling = machine(10_000).ceiling(&config);
        assert_eq!((ceiling.memory_bytes, ceiling.pids), ((1 << 30) - (96 << 20), 9_000));
        let of_one: Vec<_> = [0, 4_000, 100_000].map(|pids| machine(pids).pod_pids()).into();
        assert_eq!(of_one, [None, Some(1_800), Some(4_096)]);
    }
}
