//! Disk eviction policy (the kubelet's node-pressure and ephemeral storage eviction).
//!
//! A pod is evicted when it exceeds an emptyDir, container or pod storage limit. Under disk pressure, pods are evicted
//! one at a time, each after the previous one has freed its space or timed out. Pods are ranked by whether they exceed
//! their request, then by lowest priority, then by largest excess.
//!
//! Measurement (`podium-agent`) and image garbage collection, which starts earlier, are separate. Follows kubelet
//! 1.37's eviction manager for `nodefs.available` and `nodefs.inodesFree`, including its defaults, messages and grace
//! period.

pub mod memory;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use podium_types::k8s::api::core::v1::{Container, Pod};
use podium_types::problem::PodFailure;
use podium_types::quantity::Quantity;

use crate::Rejection;
use crate::resources::ContainerRole;
use crate::resources::pod_requests;

const STORAGE: &str = "ephemeral-storage";

/// Disk pressure thresholds, in percent free. The kubelet's defaults.
const FREE_BYTES_PERCENT: u64 = 10;
const FREE_FILES_PERCENT: u64 = 5;

/// Pods that use less than this percentage of the disk are not evicted, because that would not help. The kubelet
/// instead continues evicting until no pods remain.
const MIN_USAGE_PERCENT: u64 = 1;

/// How long disk pressure is reported after an eviction, so that a replacement pod does not immediately refill the
/// disk. It equals the kubelet's pressure transition period.
const PRESSURE_TRANSITION_PERIOD: Duration = Duration::from_secs(300);

/// Time for an evicted pod to free its space before the next eviction. It equals the kubelet's cleanup timeout.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Pods at or above this priority are system-critical and are never evicted.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// The size and free space of the file system that pods write to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// Total size in bytes.
    pub bytes: u64,
    /// Space available to pods.
    pub free_bytes: u64,
    /// Total inodes, or zero if unknown.
    pub files: u64,
    /// Free inodes.
    pub free_files: u64,
}

/// A disk resource that can be exhausted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskResource {
    Bytes,
    Files,
}

impl Disk {
    /// Whether the disk is below an eviction threshold.
    #[must_use]
    pub fn has_pressure(&self) -> bool {
        self.shortage().is_some()
    }

    fn shortage(&self) -> Option<DiskResource> {
        if self.free_bytes < percent_of(self.bytes, FREE_BYTES_PERCENT) {
            return Some(DiskResource::Bytes);
        }
        (self.free_files < percent_of(self.files, FREE_FILES_PERCENT))
            .then_some(DiskResource::Files)
    }
}

fn percent_of(whole: u64, percent: u64) -> u64 {
    (whole / 100).saturating_mul(percent)
}

/// A pod's ephemeral storage usage.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes per container: writable layer and logs.
    pub containers: BTreeMap<String, u64>,
    /// Bytes by volume.
    pub volumes: BTreeMap<String, u64>,
    /// Bytes of the pod's files that belong to no container or volume.
    pub others: u64,
    /// Total inodes used.
    pub files: u64,
    /// True if the scan stopped at its depth or file limit. Such a pod ranks as the largest consumer.
    pub uncounted: bool,
}

impl DiskUsage {
    fn bytes(&self) -> u64 {
        let parts = self.containers.values().chain(self.volumes.values());
        parts.fold(self.others, |sum, bytes| sum.saturating_add(*bytes))
    }
}

/// A pod and its disk usage.
#[derive(Debug, Clone, Copy)]
pub struct PodDiskUsage<'a> {
    pub pod: &'a Pod,
    pub usage: &'a DiskUsage,
}

/// The status reason of evicted pods.
pub(crate) const EVICTED: &str = "Evicted";

/// An eviction decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Eviction {
    /// The pod's uid.
    pub uid: String,
    /// The reason and message for the pod's status and Event.
    pub verdict: Rejection,
}

/// Whether the pod has storage limits, and so must be measured even without disk pressure.
#[must_use]
pub fn is_limited(pod: &Pod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    storage_limit(pod).is_some()
        || volumes.any(|volume| {
            volume.empty_dir.as_ref().is_some_and(|source| source.size_limit.is_some())
        })
}

/// The eviction state of one node.
#[derive(Debug, Clone, Default)]
pub struct Evictions {
    /// The time of the last disk-pressure eviction.
    last_eviction_at: Option<Duration>,
    /// Eviction times of pods that still hold disk space, keyed by UID.
    evicting: BTreeMap<String, Duration>,
}

impl Evictions {
    /// Selects the pods to evict at this monotonic time. `pods` are all those that hold disk space. Their usage
    /// must have been measured if they have storage limits or the node has disk pressure.
    pub fn decide(
        &mut self,
        now: Duration,
        disk: Disk,
        pods: &[PodDiskUsage<'_>],
    ) -> Vec<Eviction> {
        self.evicting.retain(|uid, _| pods.iter().any(|usage| uid_of(usage.pod) == uid));
        let is_evictable = |usage: &&PodDiskUsage<'_>| {
            !is_critical(usage.pod) && !self.evicting.contains_key(uid_of(usage.pod))
        };
        let candidates: Vec<_> = pods.iter().filter(is_evictable).collect();
        let mut evictions: Vec<_> = candidates
            .iter()
            .filter_map(|usage| Some(eviction(usage.pod, describe_exceeded_limit(usage)?)))
            .collect();
        // Disk pressure evicts one pod, and only while no other eviction may still free space.
        let is_cleaning_up = |since: &Duration| now.saturating_sub(*since) < CLEANUP_TIMEOUT;
        if let Some(scarce) = disk.shortage()
            && evictions.is_empty()
            && !self.evicting.values().any(is_cleaning_up)
        {
            let usage_min = match scarce {
                DiskResource::Bytes => percent_of(disk.bytes, MIN_USAGE_PERCENT),
                DiskResource::Files => percent_of(disk.files, MIN_USAGE_PERCENT),
            };
            let large = candidates.into_iter().filter(|usage| usage_of(usage, scarce) >= usage_min);
            if let Some(victim) = large.min_by_key(|usage| rank(usage, scarce)) {
                self.last_eviction_at = Some(now);
                evictions.push(eviction(victim.pod, shortage_message(victim, disk, scarce)));
            }
        }
        self.evicting.extend(evictions.iter().map(|eviction| (eviction.uid.clone(), now)));
        evictions
    }

    /// Whether the pressure transition period after an eviction is still running.
    #[must_use]
    pub fn in_transition_period(&self, now: Duration) -> bool {
        self.last_eviction_at.is_some_and(|at| now.saturating_sub(at) < PRESSURE_TRANSITION_PERIOD)
    }
}

/// Whether an eviction was caused by node pressure instead of the pod's own limit. This is decided from the status
/// message, because the pod status survives a process restart.
pub(crate) fn is_node_pressure(verdict: &Rejection) -> bool {
    verdict.reason == EVICTED
        && matches!(PodFailure::find(&verdict.message), Some(PodFailure::NodeLow { .. }))
}

fn eviction(pod: &Pod, message: String) -> Eviction {
    let verdict = Rejection { reason: EVICTED.to_owned(), message };
    Eviction { uid: uid_of(pod).to_owned(), verdict }
}

/// The pod's usage of the exhausted resource.
fn usage_of(resident: &PodDiskUsage<'_>, scarce: DiskResource) -> u64 {
    match scarce {
        _ if resident.usage.uncounted => u64::MAX,
        DiskResource::Bytes => resident.usage.bytes(),
        DiskResource::Files => resident.usage.files,
    }
}

/// The sort key for eviction. The pod with the lowest key is evicted first.
fn rank(resident: &PodDiskUsage<'_>, scarce: DiskResource) -> (bool, i32, Reverse<u64>) {
    // Inodes have no requests.
    let requested = match scarce {
        DiskResource::Bytes => pod_requests(resident.pod).get(STORAGE),
        DiskResource::Files => 0,
    };
    let beyond = usage_of(resident, scarce).saturating_sub(u64::try_from(requested).unwrap_or(0));
    (beyond == 0, priority(resident.pod), Reverse(beyond))
}

fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

/// Whether a pod has the priority of `system-cluster-critical` or a higher one.
#[must_use]
pub fn is_critical(pod: &Pod) -> bool {
    priority(pod) >= CRITICAL_PRIORITY
}

fn uid_of(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// The kubelet's message for the storage limit that the pod exceeds, if any.
fn describe_exceeded_limit(resident: &PodDiskUsage<'_>) -> Option<String> {
    let PodDiskUsage { pod, usage } = resident;
    let spec = pod.spec.as_ref()?;
    for volume in spec.volumes.iter().flatten() {
        let limit = volume.empty_dir.as_ref().and_then(|source| source.size_limit.as_ref());
        let limit = limit.and_then(|limit| Quantity::parse(&limit.0).ok());
        let used = usage.volumes.get(&volume.name).copied().unwrap_or(0);
        if let Some(limit) = limit.filter(|limit| exceeds(used, *limit)) {
            let name = &volume.name;
            return Some(format!(
                "Usage of EmptyDir volume \"{name}\" exceeds the limit \"{limit}\". "
            ));
        }
    }
    if let Some(limit) = storage_limit(pod).filter(|limit| exceeds(usage.bytes(), *limit)) {
        return Some(format!(
            "Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "
        ));
    }
    spec.containers.iter().find_map(|container| {
        let used = usage.containers.get(&container.name).copied().unwrap_or(0);
        let limit = container_limit(container).filter(|limit| exceeds(used, *limit))?;
        let name = &container.name;
        Some(format!("Container {name} exceeded its local ephemeral storage limit \"{limit}\". "))
    })
}

/// Whether `used` bytes exceed the limit. A limit of zero means unlimited.
fn exceeds(used: u64, limit: Quantity) -> bool {
    u64::try_from(limit.value()).is_ok_and(|limit| limit > 0 && used > limit)
}

/// The pod-level storage limit: the sum over its containers, or an init container's limit if larger.
fn storage_limit(pod: &Pod) -> Option<Quantity> {
    let spec = pod.spec.as_ref()?;
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|container| ContainerRole::of_init(container) == ContainerRole::Sidecar);
    let concurrent_sum = spec
        .containers
        .iter()
        .chain(sidecars)
        .filter_map(container_limit)
        .reduce(|sum, limit| sum + limit);
    spec.init_containers.iter().flatten().filter_map(container_limit).chain(concurrent_sum).max()
}

fn container_limit(container: &Container) -> Option<Quantity> {
    let limits = container.resources.as_ref()?.limits.as_ref()?;
    Quantity::parse(&limits.get(STORAGE)?.0).ok().filter(|limit| !limit.is_zero())
}

fn container_request(container: &Container) -> Quantity {
    let requests = container.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    let request = requests.and_then(|requests| Quantity::parse(&requests.get(STORAGE)?.0).ok());
    request.unwrap_or(Quantity::ZERO)
}

/// The kubelet's message for a pod that is evicted under disk pressure. It lists the containers above their request.
fn shortage_message(resident: &PodDiskUsage<'_>, disk: Disk, scarce: DiskResource) -> String {
    let bytes = |amount: u64| Quantity::from_bytes(i64::try_from(amount).unwrap_or(i64::MAX));
    let (resource, threshold, free) = match scarce {
        DiskResource::Bytes => {
            (STORAGE, percent_of(disk.bytes, FREE_BYTES_PERCENT), bytes(disk.free_bytes))
        }
        DiskResource::Files => {
            let free = i64::try_from(disk.free_files).unwrap_or(i64::MAX);
            ("inodes", percent_of(disk.files, FREE_FILES_PERCENT), Quantity::from_value(free))
        }
    };
    let mut message = format!(
        "{} Threshold quantity: {}, available: {free}. ",
        PodFailure::NodeLow { resource },
        bytes(threshold)
    );
    if scarce == DiskResource::Files {
        return message;
    }
    for container in resident.pod.spec.iter().flat_map(|spec| &spec.containers) {
        let used = bytes(resident.usage.containers.get(&container.name).copied().unwrap_or(0));
        let request = container_request(container);
        if used > request {
            message.push_str(&format!(
                "Container {} was using {used}, request is {request}, has larger consumption of {resource}. ",
                container.name
            ));
        }
    }
    message
}

#[cfg(test)]
mod tests;
