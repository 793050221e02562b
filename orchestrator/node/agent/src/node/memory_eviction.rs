//! Memory-pressure eviction loop. Measures the machine and its pods, and evicts the pod that
//! `podium_pod_lifecycle::eviction::memory` selects.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use podium_pod_lifecycle::eviction::Eviction;
use podium_pod_lifecycle::eviction::memory::{MemoryEvictions, NodeMemory, PodMemory};

use crate::host::Host;
use crate::node::memory_field;
use crate::pods::Pods;
use crate::stats::{unreclaimable_bytes, working_set_bytes};

/// Memory runs out faster than disk space, and a check reads only three files.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Periodically checks the node's memory, evicts a pod if it is short, and updates the memory pressure flag. Runs until
/// `pods` is dropped.
pub(crate) async fn watch(host: Arc<Host>, pods: Weak<Pods>) {
    let mut evictions = MemoryEvictions::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Some(pods) = pods.upgrade() else { return };
        let Some(memory) = measure_node(&host) else {
            tracing::error!("cannot read the available memory; reporting memory pressure");
            host.has_memory_pressure.store(true, Ordering::Relaxed);
            continue;
        };
        let now = host.now().monotonic;
        if let Some(Eviction { uid, verdict }) =
            evictions.decide(now, memory, || measure_pods(&host, &pods))
        {
            tracing::warn!(
                pod = uid,
                message = verdict.message,
                "evicting pod because of memory pressure"
            );
            pods.evict(&uid, verdict);
        }
        host.has_memory_pressure.store(evictions.has_pressure(now), Ordering::Relaxed);
    }
}

/// Takes the lower of the kubelet's signals `memory.available` and `allocatableMemory.available`. Page cache counts as
/// available.
fn measure_node(host: &Host) -> Option<NodeMemory> {
    let mut available_bytes = memory_field("MemAvailable:")?;
    let all_pods = host.config.cgroup_root.join(host.config.cgroup_parent.trim_start_matches('/'));
    if all_pods.join("memory.current").exists() {
        let limit_bytes = host.capacity.pod_cgroup_limits(&host.config).memory_bytes;
        available_bytes =
            available_bytes.min(limit_bytes.saturating_sub(unreclaimable_bytes(&all_pods)));
    }
    Some(NodeMemory { available_bytes, threshold_bytes: host.capacity.eviction_threshold_bytes() })
}

fn measure_pods(host: &Host, pods: &Pods) -> Vec<PodMemory> {
    let admitted_pods = pods.admitted_pods().into_iter();
    admitted_pods
        .map(|(name, pod)| PodMemory {
            pod,
            working_set_bytes: working_set_bytes(&host.config.pod_cgroup_path(&name.uid)),
        })
        .collect()
}
