//! Resource usage of the node, pods and containers (the kubelet's Summary API).
//!
//! Statistics are read on demand. Only each cgroup's CPU time is sampled periodically, so that a rate is available
//! immediately.

mod cgroup;
pub(crate) mod inventory;
mod network;
pub(crate) mod writable_layer;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use podium_pod_lifecycle::Instance;
use podium_std_ext::MutexExt as _;
use podium_tasks::spawn_blocking;
use podium_types::k8s::api::core::v1::Pod;
use podium_types::kinds::metrics::summary::{
    ClaimReference, ContainerStats, Disk, Load, NodeStats, PodReference, PodStats, StatsDetail,
    Summary, VolumeStats,
};
use tokio::task::JoinError;

use crate::filesystem::disk_usage;
use crate::host::Host;
use crate::interface::PodRef;
use crate::pod::spec;
use crate::pods::Pods;
use crate::volume_manager::usage::PodVolumeUsage;

pub(crate) use cgroup::{unreclaimable_bytes, working_set_bytes};

/// The CPU sampling interval, which is also the shortest window over which a usage rate is computed. It spans 50 CPU
/// quota periods, so a partial period causes an error of 2%.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The sample time and cumulative CPU time of each cgroup.
type CpuSample = BTreeMap<PathBuf, (Instant, u64)>;

pub(crate) struct StatsCollector {
    host: Arc<Host>,
    pods: Weak<Pods>,
    /// The last two CPU samples, newest first.
    samples: Mutex<VecDeque<CpuSample>>,
    /// Serializes disk usage scans.
    scan_lock: Arc<tokio::sync::Mutex<()>>,
}

/// A pod and its running container instances.
struct RunningPod {
    name: PodRef,
    pod: Arc<Pod>,
    group: PathBuf,
    instances: Vec<Instance>,
}

impl StatsCollector {
    /// Starts CPU sampling, which runs until `pods` is dropped.
    pub(crate) fn start(host: Arc<Host>, pods: Weak<Pods>) -> Arc<Self> {
        let collector =
            Arc::new(Self { host, pods, samples: Mutex::default(), scan_lock: Arc::default() });
        let sampler = Arc::clone(&collector);
        podium_tasks::spawn(async move {
            while sampler.pods.strong_count() > 0 {
                sampler.sample();
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        });
        collector
    }

    /// Builds the kubelet's stats summary of the node and its pods. Only one request at a time scans the disk.
    pub(crate) async fn summary(self: Arc<Self>, depth: StatsDetail) -> Result<Summary, JoinError> {
        let scan_guard = match depth {
            StatsDetail::Load => None,
            StatsDetail::All => Some(Arc::clone(&self.scan_lock).lock_owned().await),
        };
        let read = move || {
            let _scan_guard = scan_guard;
            let node = self.node();
            let pods = self
                .admitted_pods()
                .into_iter()
                .filter_map(|resident| self.pod(&resident, depth, &node.fs));
            let mut pods: Vec<PodStats> = pods.collect();
            let volumes = if depth == StatsDetail::All {
                self.host.volume_manager.usage()
            } else {
                self.host.volume_manager.last_usage()
            };
            for pod in &mut pods {
                let pod_volumes = volumes.iter().filter(|volume| volume.pod.uid == pod.pod_ref.uid);
                pod.volume = pod_volumes.map(volume_stats).collect();
            }
            Summary { pods, node }
        };
        spawn_blocking(read).await
    }

    /// Takes a CPU sample. cgroup files are in memory, so the reads do not block.
    fn sample(&self) {
        let mut groups = vec![self.host.config.cgroup_root.clone()];
        for resident in self.admitted_pods() {
            groups.extend(
                resident
                    .instances
                    .iter()
                    .map(|instance| resident.group.join(instance.runtime_id(&resident.name.uid))),
            );
            groups.push(resident.group);
        }
        let read_cpu_time = |path: PathBuf| {
            cgroup::cpu_nanos(&path).map(|used_nanos| (path, (Instant::now(), used_nanos)))
        };
        let sample = groups.into_iter().filter_map(read_cpu_time).collect();
        let mut samples = self.samples.lock_unpoisoned();
        // Keep only this sample and the previous one.
        samples.truncate(1);
        samples.push_front(sample);
    }

    fn admitted_pods(&self) -> Vec<RunningPod> {
        let Some(pods) = self.pods.upgrade() else { return Vec::new() };
        let resident = |(name, pod): (PodRef, Arc<Pod>)| {
            let ephemeral_names =
                podium_pod_lifecycle::ephemeral_containers(&pod).map(|container| &container.name);
            let names =
                spec::containers(&pod).map(|container| &container.name).chain(ephemeral_names);
            let running = names.filter_map(|container| pods.running_instance(&name, container));
            let (instances, group) =
                (running.collect(), self.host.config.pod_cgroup_path(&name.uid));
            RunningPod { name, pod, group, instances }
        };
        pods.admitted_pods().into_iter().map(resident).collect()
    }

    /// Reads a cgroup's usage. Returns `None` if the cgroup does not exist. The CPU rate is measured from the newest
    /// sample that is at least [`SAMPLE_INTERVAL`] old.
    fn load(&self, path: &Path) -> Option<Load> {
        let now = Instant::now();
        let mut load = cgroup::load(path, self.host.now().wall)?;
        let samples = self.samples.lock_unpoisoned();
        let mut earlier_samples = samples
            .iter()
            .filter_map(|sample| sample.get(path))
            .map(|(at, used_nanos)| (now.duration_since(*at), *used_nanos));
        if let Some((window, earlier_nanos)) =
            earlier_samples.find(|(window, _)| *window >= SAMPLE_INTERVAL)
        {
            let used_nanos = load.cpu.usage_core_nano_seconds.checked_sub(earlier_nanos);
            load.cpu.usage_nano_cores =
                used_nanos.map(|used_nanos| (used_nanos as f64 / window.as_secs_f64()) as u64);
            load.cpu.window_milliseconds = window.as_millis() as u64;
        }
        Some(load)
    }

    fn node(&self) -> NodeStats {
        let config = &self.host.config;
        let fs = disk_usage::observe(&config.state_dir).map(|disk| Disk {
            used_bytes: disk.bytes.saturating_sub(disk.free_bytes),
            available_bytes: disk.free_bytes,
            capacity_bytes: disk.bytes,
        });
        NodeStats {
            node_name: config.node_name.clone(),
            load: self.load(&config.cgroup_root).unwrap_or_default(),
            network: network::main("self").unwrap_or_default(),
            fs: fs.unwrap_or_default(),
        }
    }

    /// Collects the usage of a pod and its containers, with network and disk usage at full detail. `None` if the pod's
    /// cgroup is gone.
    fn pod(&self, running: &RunningPod, depth: StatsDetail, fs: &Disk) -> Option<PodStats> {
        let container_stats = |instance: &Instance| {
            Some(ContainerStats {
                name: instance.container.clone(),
                start_time: find_start_time(&running.pod, &instance.container).unwrap_or_default(),
                load: self.load(&running.group.join(instance.runtime_id(&running.name.uid)))?,
                ..ContainerStats::default()
            })
        };
        let PodRef { namespace, name, uid } = running.name.clone();
        let mut stats = PodStats {
            pod_ref: PodReference { name, namespace, uid },
            load: self.load(&running.group)?,
            containers: running.instances.iter().filter_map(container_stats).collect(),
            ..PodStats::default()
        };
        if depth == StatsDetail::All {
            let find_process = |instance: &Instance| {
                cgroup::any_process(&running.group.join(instance.runtime_id(&running.name.uid)))
            };
            stats.network = running
                .instances
                .iter()
                .find_map(|instance| network::main(&find_process(instance)?))
                .unwrap_or_default();
            self.add_disk_usage(&running.name, fs, &mut stats);
        }
        Some(stats)
    }

    fn add_disk_usage(&self, pod: &PodRef, fs: &Disk, stats: &mut PodStats) {
        let config = &self.host.config;
        let usage = disk_usage::usage_of(config, pod);
        let to_disk = |used_bytes| Disk { used_bytes, ..*fs };
        let logs = config.pod_log_dir(&pod.namespace, &pod.name, &pod.uid);
        for container in &mut stats.containers {
            let total_bytes = usage.containers.get(&container.name).copied().unwrap_or_default();
            container.logs = to_disk(disk_usage::bytes_of(&logs.join(&container.name)));
            container.rootfs = to_disk(total_bytes.saturating_sub(container.logs.used_bytes));
        }
        let sizes = usage.containers.values().chain(usage.volumes.values());
        stats.ephemeral_storage = to_disk(sizes.copied().fold(usage.others, u64::saturating_add));
    }
}

fn volume_stats(PodVolumeUsage { pod, volume, claim, usage, .. }: &PodVolumeUsage) -> VolumeStats {
    let (bytes, inodes) = (usage.bytes, usage.inodes);
    VolumeStats {
        name: volume.clone(),
        pvc_ref: claim
            .clone()
            .map(|name| ClaimReference { name, namespace: pod.namespace.clone() }),
        disk: Disk {
            used_bytes: bytes.used,
            available_bytes: bytes.available,
            capacity_bytes: bytes.total,
        },
        inodes: inodes.total,
        inodes_used: inodes.used,
        inodes_free: inodes.available,
    }
}

fn find_start_time(pod: &Pod, container: &str) -> Option<jiff::Timestamp> {
    let status = pod.status.as_ref()?;
    let lists = [
        &status.container_statuses,
        &status.init_container_statuses,
        &status.ephemeral_container_statuses,
    ];
    let container_status =
        lists.into_iter().flatten().flatten().find(|status| status.name == container)?;
    Some(container_status.state.as_ref()?.running.as_ref()?.started_at.as_ref()?.0)
}
