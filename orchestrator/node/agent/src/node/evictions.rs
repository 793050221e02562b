//! Disk-pressure eviction loop (the kubelet's eviction manager). Measures disk usage, lets
//! `podium_pod_lifecycle::eviction` select the victims, and evicts them.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use podium_pod_lifecycle::eviction::{DiskUsage, Eviction, Evictions, PodDiskUsage, is_limited};
use podium_std_ext::MutexExt as _;
use podium_types::k8s::api::core::v1::Pod;

use crate::filesystem::disk_usage;
use crate::host::Host;
use crate::interface::PodRef;
use crate::logs::deleted_pods::{self, Inventory};
use crate::logs::symlinks;
use crate::pods::Pods;

/// Interval between disk checks, as in the kubelet.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The pause between disk checks is at least the duration of a check times this factor. This bounds the CPU and disk
/// load regardless of the number of files.
const IDLE_FACTOR: u32 = 10;

/// Periodically removes old logs and evicts pods because of disk usage, until `pods` is dropped. A slow check lengthens
/// the wait before the next one.
pub(crate) async fn watch(host: Arc<Host>, pods: Weak<Pods>) {
    let mut wait = CHECK_INTERVAL;
    let mut archived_logs = Inventory::default();
    loop {
        tokio::time::sleep(wait).await;
        let Some(pods) = pods.upgrade() else { return };
        let started = tokio::time::Instant::now();
        let running_pods = pods.admitted_pods();
        let task_host = Arc::clone(&host);
        let checked = podium_tasks::spawn_blocking(move || {
            let budget_bytes =
                if task_host.has_disk_pressure() { 0 } else { deleted_pods::BUDGET_BYTES };
            symlinks::sweep(&task_host.config.log_dir);
            archived_logs.sweep(&task_host.config.kept_log_dir(), SystemTime::now(), budget_bytes);
            (archived_logs, select_evictions(&task_host, running_pods))
        });
        // An aborted check is repeated in the next round.
        let (swept_logs, evictions) = checked.await.unwrap_or_default();
        archived_logs = swept_logs;
        for Eviction { uid, verdict } in evictions {
            tracing::warn!(
                pod = uid,
                message = verdict.message,
                "evicting pod because of disk usage"
            );
            pods.evict(&uid, verdict);
        }
        wait = CHECK_INTERVAL.max(started.elapsed().saturating_mul(IDLE_FACTOR));
    }
}

/// Measures disk usage and selects the pods to evict. Blocks.
fn select_evictions(host: &Host, pods: Vec<(PodRef, Arc<Pod>)>) -> Vec<Eviction> {
    let disk = match disk_usage::observe(&host.config.state_dir) {
        Ok(disk) => disk,
        Err(error) => {
            tracing::warn!(%error, "cannot read the node's disk usage");
            return Vec::new();
        }
    };
    let measured: Vec<(Arc<Pod>, DiskUsage)> = pods
        .into_iter()
        .map(|(name, pod)| {
            let needs_measuring = disk.has_pressure() || is_limited(&pod);
            let usage = if needs_measuring {
                disk_usage::usage_of(&host.config, &name)
            } else {
                DiskUsage::default()
            };
            (pod, usage)
        })
        .collect();
    let usages: Vec<_> = measured.iter().map(|(pod, usage)| PodDiskUsage { pod, usage }).collect();
    host.evictions(|evictions| evictions.decide(host.now().monotonic, disk, &usages))
}

impl Host {
    /// Whether the node has disk pressure.
    pub(crate) fn has_disk_pressure(&self) -> bool {
        let now = self.now().monotonic;
        disk_usage::observe(&self.config.state_dir).is_ok_and(|disk| disk.has_pressure())
            || self.evictions(|evictions| evictions.in_transition_period(now))
    }

    fn evictions<T>(&self, use_them: impl FnOnce(&mut Evictions) -> T) -> T {
        // Poisoning is harmless: no lock holder leaves partial updates.
        use_them(&mut self.evictions.lock_unpoisoned())
    }
}
