//! Volume usage statistics. Drivers are queried on demand, with at most one outstanding query per volume.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::{Duration, Instant};

use podium_std_ext::MutexExt as _;
use podium_types::storage;

use super::driver::VolumeUsage;
use super::{Entry, VolumeManager, source};
use crate::interface::PodRef;

/// How long a usage sample is cached, so that all metrics endpoints of one scrape share it.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// Timeout for driver responses. A late response is cached for the next caller.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Usage of one pod volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodVolumeUsage {
    pub pod: PodRef,
    /// The volume's name in the pod spec.
    pub volume: String,
    /// The PVC name, if any.
    pub claim: Option<String>,
    /// Where the volume is mounted for the pod.
    pub target: PathBuf,
    /// The driver's latest report.
    pub usage: VolumeUsage,
}

/// The cached usage of one volume.
#[derive(Default)]
pub(super) struct UsageCache(Mutex<UsageSample>);

#[derive(Default)]
struct UsageSample {
    usage: Option<VolumeUsage>,
    taken_at: Option<Instant>,
    in_flight: bool,
}

impl UsageCache {
    fn reading(&self) -> MutexGuard<'_, UsageSample> {
        // Poisoning is harmless: no lock holder leaves partial updates.
        self.0.lock_unpoisoned()
    }
}

impl VolumeManager {
    /// Returns the usage of all published volumes. Blocks for at most `QUERY_TIMEOUT`.
    pub(crate) fn usage(&self) -> Vec<PodVolumeUsage> {
        let (pending, all_ended) = mpsc::channel();
        self.table().volumes.values().for_each(|entry| self.measure(entry, pending.clone()));
        drop(pending);
        let _late = all_ended.recv_timeout(QUERY_TIMEOUT);
        self.last_usage()
    }

    /// Returns the latest measurements without taking new ones.
    pub(crate) fn last_usage(&self) -> Vec<PodVolumeUsage> {
        self.table().volumes.values().flat_map(readings).collect()
    }

    /// Queries a volume's driver if the cached sample is stale. Drops `pending` when the driver responds.
    fn measure(&self, entry: &Entry, pending: mpsc::Sender<()>) {
        let record = &entry.volume_state.record;
        let progress = &entry.volume_state.done;
        let pod_mount = progress.published.iter().find_map(|uid| record.users.get(uid));
        let (Some(pod_mount), Some(driver)) = (pod_mount, self.driver(&record.id.driver)) else {
            return;
        };
        let mut sample = entry.usage_cache.reading();
        if sample.in_flight || sample.taken_at.is_some_and(|at| at.elapsed() < CACHE_TTL) {
            return;
        }
        let cache = Arc::clone(&entry.usage_cache);
        let location = record.location();
        let target = pod_mount.target.clone();
        let spawned = self.on_thread(move || {
            let usage = driver.usage(&location, &target).ok().flatten();
            *cache.reading() =
                UsageSample { usage, taken_at: Some(Instant::now()), in_flight: false };
            drop(pending);
        });
        sample.in_flight = spawned.is_ok();
    }
}

fn readings(entry: &Entry) -> Vec<PodVolumeUsage> {
    let Some(usage) = entry.usage_cache.reading().usage else { return Vec::new() };
    let state = &entry.volume_state;
    let requesters = state.done.published.iter().filter_map(|uid| state.requesters.get(uid));
    let volumes =
        requesters.flat_map(|requester| requester.volumes.iter().map(|it| (&requester.pod, it)));
    let one = |(pod, volume): (&PodRef, _)| {
        Some(PodVolumeUsage {
            pod: pod.clone(),
            target: state.record.users.get(&pod.uid)?.target.clone(),
            volume: source::name_of(volume).to_owned(),
            claim: storage::claim_name(&pod.name, volume),
            usage,
        })
    };
    volumes.filter_map(one).collect()
}
