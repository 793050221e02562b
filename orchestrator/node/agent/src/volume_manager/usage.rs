//! How full volumes are. Drivers are asked when somebody wants to know, and one that does not answer is not asked again until it has.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

use podium_types::storage;

use super::driver::VolumeUsage;
use super::{Entry, VolumeManager, source};
use crate::interface::PodRef;

/// How long an answer is good: the pages of one scrape share it.
const FRESH: Duration = Duration::from_secs(5);
/// How long drivers are waited for. What comes later is there for the next who asks.
const PATIENCE: Duration = Duration::from_secs(1);

/// How full a volume of a pod is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodVolumeUsage {
    /// Whose.
    pub pod: PodRef,
    /// Its name in the pod's spec.
    pub volume: String,
    /// Its claim, if it has one.
    pub claim: Option<String>,
    /// What its driver has last said.
    pub usage: VolumeUsage,
}

/// What is known of one volume.
#[derive(Default)]
pub(super) struct UsageCache(Mutex<UsageSample>);

#[derive(Default)]
struct UsageSample {
    usage: Option<VolumeUsage>,
    taken_at: Option<Instant>,
    is_under_way: bool,
}

impl UsageCache {
    fn reading(&self) -> MutexGuard<'_, UsageSample> {
        // No holder of the lock can leave it half changed.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl VolumeManager {
    /// Of all volumes that pods have. Blocks for [`PATIENCE`] at most.
    pub(crate) fn usage(&self) -> Vec<PodVolumeUsage> {
        let (asking, all_ended) = mpsc::channel();
        self.table().volumes.values().for_each(|entry| self.measure(entry, asking.clone()));
        drop(asking);
        let _late = all_ended.recv_timeout(PATIENCE);
        self.table().volumes.values().flat_map(readings).collect()
    }

    /// Asks a volume's driver if that is due, and drops `asking` when it has answered.
    fn measure(&self, entry: &Entry, asking: mpsc::Sender<()>) {
        let (record, done) = (&entry.standing.record, &entry.standing.done);
        let user = done.published.iter().find_map(|uid| record.users.get(uid));
        let (Some(user), Some(driver)) = (user, self.driver(&record.id.driver)) else { return };
        let mut reading = entry.gauge.reading();
        if reading.is_under_way || reading.taken_at.is_some_and(|at| at.elapsed() < FRESH) {
            return;
        }
        let (gauge, place, target) =
            (Arc::clone(&entry.gauge), record.place(), user.target.clone());
        let asked = self.on_thread(move || {
            let usage = driver.usage(&place, &target).ok().flatten();
            *gauge.reading() =
                UsageSample { usage, taken_at: Some(Instant::now()), is_under_way: false };
            drop(asking);
        });
        reading.is_under_way = asked.is_ok();
    }
}

fn readings(entry: &Entry) -> Vec<PodVolumeUsage> {
    let Some(usage) = entry.gauge.reading().usage else { return Vec::new() };
    let standing = &entry.standing;
    let askers = standing.done.published.iter().filter_map(|uid| standing.wanted.get(uid));
    let volumes = askers.flat_map(|asker| asker.volumes.iter().map(|it| (&asker.pod, it)));
    let one = |(pod, volume): (&PodRef, _)| PodVolumeUsage {
        pod: pod.clone(),
        volume: source::name_of(volume).to_owned(),
        claim: storage::claim_name(&pod.name, volume),
        usage,
    };
    volumes.map(one).collect()
}
