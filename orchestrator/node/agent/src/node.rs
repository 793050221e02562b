//! Node capacity, allocatable resources and pressure conditions (the kubelet's node status inputs).

pub(crate) mod cgroup;
pub(crate) mod evictions;
pub(crate) mod huge_pages;
pub(crate) mod memory_eviction;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use podium_limits::{MachineSize, sizing};
use podium_pod_lifecycle::resources::Resources;
use podium_types::k8s::apimachinery::pkg::api::resource::Quantity as Text;
use podium_types::quantity::Quantity;

use crate::config::AgentConfig;
use cgroup::{CgroupError, PodCgroupLimits};
use huge_pages::HugePages;

/// The machine's resource capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Capacity {
    pub(crate) cpus: u64,
    pub(crate) memory_bytes: u64,
    pub(crate) storage_bytes: u64,
    /// Maximum processes and threads. Zero if the kernel lacks the pids controller.
    pub(crate) pids: u64,
    /// The huge page pools, which are known only once the cgroups are set up.
    pub(crate) huge_pages: HugePages,
}

/// Machine information for the Node status, in API format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MachineInfo {
    /// `status.capacity`.
    pub capacity: BTreeMap<String, String>,
    /// `status.allocatable`.
    pub allocatable: BTreeMap<String, String>,
    /// `status.nodeInfo.kernelVersion`.
    pub kernel_version: String,
    /// `status.nodeInfo.bootID`.
    pub boot_id: String,
    pub uptime: Duration,
    /// `status.nodeInfo.architecture`, as Go names it.
    pub architecture: String,
    /// `status.images`: each image's names and its size in bytes.
    pub images: Vec<(Vec<String>, u64)>,
    /// Inputs of the pressure conditions.
    pub pressure: NodePressure,
}

/// The resources that are low on the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodePressure {
    /// Whether the node has MemoryPressure.
    pub memory: bool,
    /// Whether the node has DiskPressure on the file system that holds pods and images.
    pub disk: bool,
    /// Whether the node has PIDPressure.
    pub pids: bool,
}

impl Capacity {
    /// Detects the machine's capacity.
    pub(crate) fn observe(state_dir: &Path) -> Self {
        Self {
            cpus: std::thread::available_parallelism().map_or(1, |count| count.get() as u64),
            memory_bytes: memory_field("MemTotal:").unwrap_or(0),
            storage_bytes: rustix::fs::statvfs(state_dir)
                .map_or(0, |stat| stat.f_blocks.saturating_mul(stat.f_frsize)),
            pids: pids_max().unwrap_or(0),
            huge_pages: HugePages::default(),
        }
    }

    /// Sets up the parent cgroup of all pods and applies its limits.
    pub(crate) fn limit_pods(&mut self, config: &AgentConfig) -> Result<(), CgroupError> {
        let (root, parent) = (&config.cgroup_root, &config.cgroup_parent);
        let missing = cgroup::delegate(root, parent)?;
        if !missing.is_empty() {
            tracing::warn!(controllers = ?missing, "the kernel lacks cgroup controllers; their limits are not enforced");
        }
        if missing.contains(&"pids") {
            self.pids = 0;
        }
        self.huge_pages = HugePages::observe(root);
        cgroup::limit(root, parent, self.pod_cgroup_limits(config), &missing)
    }

    /// The limits for all pods combined. 10% of the PIDs are reserved for the system.
    pub(crate) fn pod_cgroup_limits(&self, config: &AgentConfig) -> PodCgroupLimits {
        // As with the kubelet, eviction starts at allocatable, and the OOM killer only one threshold later.
        let memory_bytes =
            self.allocatable_memory_bytes(config).saturating_add(self.eviction_threshold_bytes());
        PodCgroupLimits { memory_bytes, pids: (self.pids / 10).saturating_mul(9) }
    }

    pub(crate) fn eviction_threshold_bytes(&self) -> u64 {
        let machine =
            MachineSize { memory_bytes: self.memory_bytes as usize, cpus: self.cpus as usize };
        sizing::EVICTION_THRESHOLD_BYTES.on(machine) as u64
    }

    /// The per-pod PID limit. By default it is half of the limit for all pods, so that one pod cannot starve the
    /// others.
    pub(crate) fn pod_pids(&self, config: &AgentConfig) -> Option<u64> {
        let all = (self.pids / 10).saturating_mul(9);
        (all > 0).then_some(config.pod_pids_max.unwrap_or(all / 2))
    }

    pub(crate) fn allocatable_cpu_milli(&self, config: &AgentConfig) -> u64 {
        self.cpus.saturating_mul(1000).saturating_sub(config.reserved.cpu_milli)
    }

    /// The allocatable memory, rounded down to whole KiB as in the Node's status.
    pub(crate) fn allocatable_memory_bytes(&self, config: &AgentConfig) -> u64 {
        let bytes = self
            .memory_bytes
            .saturating_sub(config.reserved.memory_bytes)
            .saturating_sub(self.huge_pages.total_bytes());
        (bytes / 1024).saturating_mul(1024)
    }

    /// Returns `status.capacity` and `status.allocatable`, in that order.
    pub(crate) fn lists(&self, config: &AgentConfig) -> [BTreeMap<String, String>; 2] {
        let build_list = |cpu_milli: u64, memory: u64, storage: u64| {
            let mut list = BTreeMap::from([
                ("cpu".to_owned(), print_cpu(cpu_milli)),
                ("memory".to_owned(), format!("{}Ki", memory >> 10)),
                ("ephemeral-storage".to_owned(), storage.to_string()),
                ("pods".to_owned(), config.pods_max.to_string()),
            ]);
            let pools = self.huge_pages.pools();
            list.extend(pools.map(|(name, _, size)| (name.to_owned(), print_pool(size))));
            list
        };
        [
            build_list(self.cpus.saturating_mul(1000), self.memory_bytes, self.storage_bytes),
            build_list(
                self.allocatable_cpu_milli(config),
                self.allocatable_memory_bytes(config),
                // 90% of the disk is allocatable.
                (self.storage_bytes / 10).saturating_mul(9),
            ),
        ]
    }

    /// Allocatable resources for pod admission.
    pub(crate) fn allocatable(&self, config: &AgentConfig) -> Resources {
        let [_, list] = self.lists(config);
        let list: BTreeMap<_, _> =
            list.into_iter().map(|(name, amount)| (name, Text(amount))).collect();
        Resources::from(&list)
    }
}

/// Collects current machine information.
pub(crate) fn collect_machine_info(
    capacity: &Capacity,
    config: &AgentConfig,
    images: Vec<(Vec<String>, u64)>,
    pressure: NodePressure,
) -> MachineInfo {
    let [total, allocatable] = capacity.lists(config);
    let read_trimmed = |path: &str| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    let uptime = read_trimmed("/proc/uptime");
    let seconds = uptime.split_whitespace().next().and_then(|seconds| seconds.parse().ok());
    MachineInfo {
        capacity: total,
        allocatable,
        kernel_version: read_trimmed("/proc/sys/kernel/osrelease"),
        boot_id: read_trimmed("/proc/sys/kernel/random/boot_id"),
        uptime: Duration::try_from_secs_f64(seconds.unwrap_or_default()).unwrap_or_default(),
        architecture: podium_types::HOST_ARCHITECTURE.to_owned(),
        images,
        pressure,
    }
}

pub(crate) fn has_pid_pressure() -> Option<bool> {
    let load = fs::read_to_string("/proc/loadavg").ok()?;
    let tasks: u64 = load.split_whitespace().nth(3)?.split_once('/')?.1.parse().ok()?;
    Some(tasks.saturating_mul(10) > pids_max()?.saturating_mul(9))
}

/// The machine's task limit: the lower of `pid_max` and the memory-based `threads-max`.
fn pids_max() -> Option<u64> {
    let number = |path| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let numbers = number("/proc/sys/kernel/pid_max")?;
    Some(number("/proc/sys/kernel/threads-max").map_or(numbers, |threads| threads.min(numbers)))
}

pub(crate) fn memory_field(name: &str) -> Option<u64> {
    let text = fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

/// Formats the size of a huge page pool as a canonical Kubernetes quantity, as the API stores it.
fn print_pool(bytes: u64) -> String {
    Quantity::parse(&format!("{}Mi", bytes >> 20)).unwrap_or_default().to_string()
}

fn print_cpu(milli: u64) -> String {
    Quantity::from_milli(i64::try_from(milli).unwrap_or(i64::MAX)).to_string()
}

#[cfg(test)]
mod tests {
    use super::Capacity;
    use crate::config::AgentConfig;

    #[test]
    fn allocatable_is_capacity_minus_reserved() {
        let config = AgentConfig::production("n".to_owned(), Vec::new(), Vec::new());
        let capacity = Capacity {
            cpus: 2,
            memory_bytes: 1 << 30,
            storage_bytes: 10 << 30,
            pids: 10_000,
            huge_pages: super::HugePages::default(),
        };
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
        let uneven = Capacity { memory_bytes: (1 << 30) + 192, ..capacity };
        assert_eq!(uneven.allocatable_memory_bytes(&config), 950_272 * 1024);
    }

    #[test]
    fn pod_cgroup_limits_match_allocatable_and_reserve_pids() {
        let config = AgentConfig::production("n".to_owned(), Vec::new(), Vec::new());
        let machine = |pids| Capacity {
            cpus: 2,
            memory_bytes: 1 << 30,
            storage_bytes: 10 << 30,
            pids,
            huge_pages: super::HugePages::default(),
        };
        let pod_cgroup_limits = machine(10_000).pod_cgroup_limits(&config);
        assert_eq!(
            (pod_cgroup_limits.memory_bytes, pod_cgroup_limits.pids),
            ((1 << 30) - (96 << 20) + (1 << 30) / 20, 9_000)
        );
        let of_one: Vec<_> = [0, 4_000, 100_000].map(|pids| machine(pids).pod_pids(&config)).into();
        assert_eq!(of_one, [None, Some(1_800), Some(45_000)]);
        let configured = AgentConfig { pod_pids_max: Some(500), ..config };
        assert_eq!(machine(100_000).pod_pids(&configured), Some(500));
    }
}
