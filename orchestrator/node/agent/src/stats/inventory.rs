//! The list of running pods and containers for which the node reports metrics.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;

use podium_pod_lifecycle::Instance;
use podium_std_ext::MutexExt as _;
use podium_telemetry::Histogram;
use podium_telemetry::containers::Cgroup;
use podium_types::k8s::api::core::v1::{Pod, PodStatus};

use super::{RunningPod, StatsCollector, cgroup};
use crate::host::Host;
use crate::pod::spec;
use crate::volume_manager::usage::PodVolumeUsage;

/// A snapshot of the running pods, for metrics.
#[derive(Debug, Clone, Default)]
pub struct PodInventory {
    /// Where cgroup2 is mounted.
    pub root: PathBuf,
    /// The cgroups of all running containers and their pods.
    pub groups: Vec<Cgroup>,
    /// Pod start latency, from first seeing a pod until it runs, including image pulls and init containers.
    pub pod_starts: Histogram,
    /// Usage of PVC and driver-provided volumes.
    pub volumes: Vec<PodVolumeUsage>,
}

/// The time at which a pending pod was first seen.
pub(crate) struct PendingSince(Mutex<Option<Instant>>);

impl PendingSince {
    pub(crate) fn new(pod: &Pod) -> Self {
        Self(Mutex::new(pod.status.as_ref().is_none_or(is_pending).then(Instant::now)))
    }

    /// Records the pod's start latency, once it runs. Rejected pods never start and are not counted.
    pub(crate) fn observe(&self, status: &PodStatus, host: &Host) {
        let mut since = self.0.lock_unpoisoned();
        let since = since.take_if(|_| !is_pending(status));
        if let Some(since) = since
            && status.phase.as_deref() != Some("Failed")
        {
            host.pod_starts.lock_unpoisoned().observe(since.elapsed(), 1);
        }
    }
}

fn is_pending(status: &PodStatus) -> bool {
    status.phase.as_deref().is_none_or(|phase| phase == "Pending")
}

impl StatsCollector {
    pub(crate) fn inventory(&self) -> PodInventory {
        let running =
            self.admitted_pods().into_iter().filter(|resident| !resident.instances.is_empty());
        let groups = running.flat_map(|resident| list_cgroups(&resident)).collect();
        let pod_starts = *self.host.pod_starts.lock_unpoisoned();
        let volumes = self.host.volume_manager.usage();
        PodInventory { root: self.host.config.cgroup_root.clone(), groups, pod_starts, volumes }
    }
}

/// Lists the cgroups of a pod's containers, and then the pod's own. Unless the pod uses the host network, its entry
/// names a process whose `/proc` directory has the pod's network counters.
fn list_cgroups(RunningPod { name, pod, group: path, instances }: &RunningPod) -> Vec<Cgroup> {
    let pod_group = Cgroup {
        path: path.clone(),
        namespace: name.namespace.clone(),
        pod: name.name.clone(),
        ..Cgroup::default()
    };
    let container_group = |instance: &Instance| {
        let image = spec::container(pod, &instance.container).and_then(|spec| spec.image.clone());

        Cgroup {
            path: path.join(instance.runtime_id(&name.uid)),
            container: instance.container.clone(),
            image: image.unwrap_or_default(),
            ..pod_group.clone()
        }
    };
    let mut groups: Vec<Cgroup> = instances.iter().map(container_group).collect();
    let has_pod_network = pod.spec.as_ref().is_some_and(|spec| spec.host_network != Some(true));
    let process = if has_pod_network {
        groups.iter().find_map(|group| cgroup::any_process(&group.path))
    } else {
        None
    };
    groups.push(Cgroup { process: process.map(|id| Path::new("/proc").join(id)), ..pod_group });
    groups
}
