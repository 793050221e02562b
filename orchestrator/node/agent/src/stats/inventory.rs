//! What runs on this node, as data for its metrics.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use podium_pod_lifecycle::Instance;
use podium_telemetry::Histogram;
use podium_telemetry::containers::Cgroup;
use podium_types::k8s::api::core::v1::{Pod, PodStatus};

use super::{RunningPod, StatsCollector, cgroup};
use crate::host::Host;
use crate::pod::spec;
use crate::volume_manager::usage::PodVolumeUsage;

/// See the module.
#[derive(Debug, Clone, Default)]
pub struct PodInventory {
    /// Where cgroup2 is mounted.
    pub root: PathBuf,
    /// Of each pod in which something runs, and of each container that does.
    pub groups: Vec<Cgroup>,
    /// From learning of a pod until it ran, with the pulls of its images and its init containers.
    pub pod_starts: Histogram,
    /// How full the volumes are that pods have by claims and from drivers.
    pub volumes: Vec<PodVolumeUsage>,
}

/// Since when a pod is known that has not run yet.
pub(crate) struct PendingSince(Mutex<Option<Instant>>);

impl PendingSince {
    pub(crate) fn of(pod: &Pod) -> Self {
        Self(Mutex::new(pod.status.as_ref().is_none_or(is_pending).then(Instant::now)))
    }

    /// Notes how long it took, once. A pod that is refused never starts.
    pub(crate) fn see(&self, status: &PodStatus, host: &Host) {
        let mut since = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let since = since.take_if(|_| !is_pending(status));
        if let Some(since) = since.filter(|_| status.phase.as_deref() != Some("Failed")) {
            host.pod_starts.lock().unwrap_or_else(PoisonError::into_inner).note(since.elapsed(), 1);
        }
    }
}

fn is_pending(status: &PodStatus) -> bool {
    status.phase.as_deref().is_none_or(|phase| phase == "Pending")
}

impl StatsCollector {
    pub(crate) fn census(&self) -> PodInventory {
        let running = self.residents().into_iter().filter(|it| !it.instances.is_empty());
        let groups = running.flat_map(|resident| groups(&resident)).collect();
        let pod_starts = *self.host.pod_starts.lock().unwrap_or_else(PoisonError::into_inner);
        let volumes = self.host.claims.usage();
        PodInventory { root: self.host.config.cgroup_root.clone(), groups, pod_starts, volumes }
    }
}

fn groups(RunningPod { name, pod, group: path, instances }: &RunningPod) -> Vec<Cgroup> {
    let (namespace, pod_name) = (name.namespace.clone(), name.name.clone());
    let own = Cgroup { path: path.clone(), namespace, pod: pod_name, ..Cgroup::default() };
    let container = |instance: &Instance| {
        let image = spec::container(pod, &instance.container).and_then(|it| it.image.clone());
        let (path, container) = (path.join(instance.id()), instance.container.clone());
        Cgroup { path, container, image: image.unwrap_or_default(), ..own.clone() }
    };
    let mut all: Vec<Cgroup> = instances.iter().map(container).collect();
    let has_links = pod.spec.as_ref().is_some_and(|spec| spec.host_network != Some(true));
    let process = all.iter().filter(|_| has_links).find_map(|it| cgroup::any_process(&it.path));
    all.push(Cgroup { process: process.map(|id| Path::new("/proc").join(id)), ..own });
    all
}
