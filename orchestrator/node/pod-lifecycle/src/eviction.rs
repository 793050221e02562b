//! Which pods have to leave their node since they fill its disk.
//!
//! A pod leaves when it has written more than it was allowed to: to an emptyDir, in one container, or as a whole. When the disk
//! runs short nevertheless, one pod leaves at a time, and the next only when that has freed what it held, or does not come to it.
//! First goes who uses more than it asked for, then who matters less, then who uses the most beyond its request.
//!
//! Measuring is elsewhere (`podium-agent`), and so is deleting unused images, which begins earlier. Specification: kubelet 1.37's
//! eviction manager for `nodefs.available` and `nodefs.inodesFree`, with its defaults, texts and grace.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use podium_types::k8s::api::core::v1::{Container, Pod};
use podium_types::quantity::Quantity;

use crate::Rejection;
use crate::resources::ContainerRole;
use crate::resources::pod_requests;

/// The resource of the API that all of this is about.
const STORAGE: &str = "ephemeral-storage";

/// Below these parts of the whole, in hundredths, the disk is short. Kubelet's defaults.
const FREE_BYTES_PERCENT: u64 = 10;
const FREE_FILES_PERCENT: u64 = 5;

/// Who holds less than this part of the disk stays: what fills it is something else, and the pod's end would not help. Kubelet goes
/// on until the node has no pods.
const WORTH_PERCENT: u64 = 1;

/// How long the node counts as short of disk after a pod had to leave for it: what replaces that pod would else be here at once, and
/// fill the disk again. Kubelet's pressure transition period.
const PRESSURE_STAYS: Duration = Duration::from_secs(300);

/// How long an evicted pod may take to free the disk before the next one has to leave. Kubelet's clean-up timeout.
const PATIENCE: Duration = Duration::from_secs(30);

/// From this priority on a pod is part of the system, and stays.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// The file system on which pods write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// Its size.
    pub bytes: u64,
    /// What pods could still write.
    pub free_bytes: u64,
    /// Files and folders that it has room for; zero if it does not say.
    pub files: u64,
    /// How many more.
    pub free_files: u64,
}

/// What a disk runs out of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskResource {
    Bytes,
    Files,
}

impl Disk {
    /// Whether pods have to leave so that the node can go on.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.shortage().is_some()
    }

    fn shortage(&self) -> Option<DiskResource> {
        if self.free_bytes < part(self.bytes, FREE_BYTES_PERCENT) {
            return Some(DiskResource::Bytes);
        }
        (self.free_files < part(self.files, FREE_FILES_PERCENT)).then_some(DiskResource::Files)
    }
}

fn part(whole: u64, percent: u64) -> u64 {
    (whole / 100).saturating_mul(percent)
}

/// What a pod has on its node's disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskUsage {
    /// Bytes by container: what it wrote outside of volumes, and its logs.
    pub containers: BTreeMap<String, u64>,
    /// Bytes by volume.
    pub volumes: BTreeMap<String, u64>,
    /// Bytes of the pod's own files.
    pub others: u64,
    /// Files and folders of all these.
    pub files: u64,
    /// There is more than could be counted. Such a pod is taken to use more than any other.
    pub uncounted: bool,
}

impl DiskUsage {
    fn bytes(&self) -> u64 {
        let parts = self.containers.values().chain(self.volumes.values());
        parts.fold(self.others, |sum, bytes| sum.saturating_add(*bytes))
    }
}

/// A pod that holds something of the node's disk.
#[derive(Debug, Clone, Copy)]
pub struct PodDiskUsage<'a> {
    /// Its object.
    pub pod: &'a Pod,
    /// What it has written.
    pub usage: &'a DiskUsage,
}

/// The reason of every pod that has to leave.
pub(crate) const EVICTED: &str = "Evicted";
const NODE_IS_SHORT: &str = "The node was low on resource";

/// A pod that has to leave, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Eviction {
    /// The pod's uid.
    pub uid: String,
    /// For its status and an event.
    pub verdict: Rejection,
}

/// Whether the spec limits what the pod may write, so that it has to be measured also when there is room.
#[must_use]
pub fn is_limited(pod: &Pod) -> bool {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    storage_limit(pod).is_some()
        || volumes.any(|volume| {
            volume.empty_dir.as_ref().is_some_and(|source| source.size_limit.is_some())
        })
}

/// The evictions of one node, over time.
#[derive(Debug, Clone, Default)]
pub struct Evictions {
    /// When the last pod had to leave since the disk was short.
    relieved_at: Option<Duration>,
    /// Who was told to leave, and when. Forgotten when it holds nothing of the disk any more.
    leaving: BTreeMap<String, Duration>,
}

impl Evictions {
    /// Says who has to leave now, at this monotonic time. `residents` are all pods that hold something of the disk; usage is
    /// needed of those that are limited, and of all when the disk is short.
    pub fn decide(
        &mut self,
        now: Duration,
        disk: Disk,
        residents: &[PodDiskUsage<'_>],
    ) -> Vec<Eviction> {
        self.leaving.retain(|uid, _| residents.iter().any(|resident| uid_of(resident.pod) == uid));
        let evictable = |it: &&PodDiskUsage<'_>| {
            !is_critical(it.pod) && !self.leaving.contains_key(uid_of(it.pod))
        };
        let stay: Vec<_> = residents.iter().filter(evictable).collect();
        let over = stay.iter().filter_map(|it| Some(eviction(it.pod, over_limit(it)?)));
        let mut decided: Vec<_> = over.collect();
        let is_awaited = |since: &Duration| now.saturating_sub(*since) < PATIENCE;
        if let Some(short) = disk.shortage()
            && decided.is_empty()
            && !self.leaving.values().any(is_awaited)
        {
            let worth = match short {
                DiskResource::Bytes => part(disk.bytes, WORTH_PERCENT),
                DiskResource::Files => part(disk.files, WORTH_PERCENT),
            };
            let helpful = stay.into_iter().filter(|resident| held(resident, short) >= worth);
            let first = helpful.min_by_key(|resident| rank(resident, short));
            if let Some(first) = first {
                self.relieved_at = Some(now);
                decided.push(eviction(first.pod, shortage_message(first, disk, short)));
            }
        }
        self.leaving.extend(decided.iter().map(|eviction| (eviction.uid.clone(), now)));
        decided
    }

    /// Whether pods should stay away although there may be room again.
    #[must_use]
    pub fn is_pressed(&self, now: Duration) -> bool {
        self.relieved_at.is_some_and(|at| now.saturating_sub(at) < PRESSURE_STAYS)
    }
}

/// Whether a pod leaves because its node is short, not for a limit of its own. The message tells, since that is what outlives the
/// node program, in the pod's status.
pub(crate) fn is_for_node(verdict: &Rejection) -> bool {
    verdict.reason == EVICTED && verdict.message.starts_with(NODE_IS_SHORT)
}

fn eviction(pod: &Pod, message: String) -> Eviction {
    let verdict = Rejection { reason: EVICTED.to_owned(), message };
    Eviction { uid: uid_of(pod).to_owned(), verdict }
}

/// What the pod holds of what is short.
fn held(resident: &PodDiskUsage<'_>, short: DiskResource) -> u64 {
    match short {
        _ if resident.usage.uncounted => u64::MAX,
        DiskResource::Bytes => resident.usage.bytes(),
        DiskResource::Files => resident.usage.files,
    }
}

/// The least goes first.
fn rank(resident: &PodDiskUsage<'_>, short: DiskResource) -> (bool, i32, Reverse<u64>) {
    // Nobody asks for files.
    let asked = match short {
        DiskResource::Bytes => pod_requests(resident.pod).get(STORAGE),
        DiskResource::Files => 0,
    };
    let beyond = held(resident, short).saturating_sub(u64::try_from(asked).unwrap_or(0));
    (beyond == 0, priority(resident.pod), Reverse(beyond))
}

fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

fn is_critical(pod: &Pod) -> bool {
    priority(pod) >= CRITICAL_PRIORITY
}

fn uid_of(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

/// Which of its limits the pod has passed, in kubelet's words.
fn over_limit(resident: &PodDiskUsage<'_>) -> Option<String> {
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

/// A limit of zero is none.
fn exceeds(used: u64, limit: Quantity) -> bool {
    u64::try_from(limit.value()).is_ok_and(|limit| limit > 0 && used > limit)
}

/// What the pod may write as a whole: its containers' limits together, or that of an init container, if larger.
fn storage_limit(pod: &Pod) -> Option<Quantity> {
    let spec = pod.spec.as_ref()?;
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|it| ContainerRole::of_init(it) == ContainerRole::Sidecar);
    let together = spec
        .containers
        .iter()
        .chain(sidecars)
        .filter_map(container_limit)
        .reduce(|sum, it| sum + it);
    spec.init_containers.iter().flatten().filter_map(container_limit).chain(together).max()
}

fn container_limit(container: &Container) -> Option<Quantity> {
    let limits = container.resources.as_ref()?.limits.as_ref()?;
    Quantity::parse(&limits.get(STORAGE)?.0).ok().filter(|limit| !limit.is_zero())
}

fn container_request(container: &Container) -> Quantity {
    let requests = container.resources.as_ref().and_then(|given| given.requests.as_ref());
    let request = requests.and_then(|requests| Quantity::parse(&requests.get(STORAGE)?.0).ok());
    request.unwrap_or(Quantity::ZERO)
}

fn shortage_message(resident: &PodDiskUsage<'_>, disk: Disk, short: DiskResource) -> String {
    let bytes = |amount: u64| Quantity::from_bytes(i64::try_from(amount).unwrap_or(i64::MAX));
    let (resource, threshold, free) = match short {
        DiskResource::Bytes => {
            (STORAGE, part(disk.bytes, FREE_BYTES_PERCENT), bytes(disk.free_bytes))
        }
        DiskResource::Files => {
            let free = i64::try_from(disk.free_files).unwrap_or(i64::MAX);
            ("inodes", part(disk.files, FREE_FILES_PERCENT), Quantity::from_value(free))
        }
    };
    let mut message = format!(
        "{NODE_IS_SHORT}: {resource}. Threshold quantity: {}, available: {free}. ",
        bytes(threshold)
    );
    let containers = resident.pod.spec.iter().flat_map(|spec| &spec.containers);
    for container in containers.filter(|_| short == DiskResource::Bytes) {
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
