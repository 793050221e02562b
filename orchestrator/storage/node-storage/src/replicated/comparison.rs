//! Compares the replicas of the volumes for which this node is the primary, one volume at a time, and records the
//! results. The progress is in the status, so that any primary can resume an interrupted comparison.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_disks::replicated::Comparison;
use podium_tasks::spawn_blocking;
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::{
    COMPARE_EVERY, ComparisonProgress, ReplicatedVolume,
};
use podium_types::{ObjectKey, Step, time};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::Replicator;

/// A comparison reads every replica in full.
const DEFAULT_PERIOD: Duration = Duration::from_hours(7 * 24);
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The interval for recording the progress, and so the most work that a crash repeats.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

impl Replicator {
    pub async fn compare_replicas(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            for handle in self.disks.open_mirrors() {
                let Some(record) = self.read_cached(&handle) else { continue };
                let start = record.volume.status.comparison.unwrap_or_default();
                if is_due(&record.volume, Timestamp::now())
                    && let Err(error) = self.compare(&handle, start).await
                {
                    tracing::warn!(volume = handle, "cannot compare the replicas: {error:#}");
                }
            }
        }
    }

    /// Compares the replicas of a volume from the offset in `start`, and saves the progress and the result in its
    /// status. Does nothing unless all replicas are in sync.
    async fn compare(&self, handle: &str, start: ComparisonProgress) -> anyhow::Result<()> {
        let disks = Arc::clone(&self.disks);
        let name = handle.to_owned();
        if !spawn_blocking(move || disks.mirror(&name)?.start_comparison(start.offset)).await?? {
            return Ok(());
        }
        let mut progress = start;
        let mut saved_at = Instant::now();
        let add_earlier = |bytes: u64| bytes.saturating_add(start.differing_bytes);
        let status = loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.disks.mirror(handle)?.observe_comparison() {
                Comparison::Running { offset, differing_bytes } if offset > progress.offset => {
                    progress = ComparisonProgress {
                        offset,
                        differing_bytes: add_earlier(differing_bytes),
                    };
                }
                Comparison::Running { .. } => {}
                Comparison::Interrupted => break json!({"comparison": progress}),
                Comparison::Finished { differing_bytes } => {
                    let now = time::print_time(Timestamp::now());
                    break json!({"comparedAt": now, "differingBytes": add_earlier(differing_bytes), "comparison": null});
                }
            }
            if saved_at.elapsed() >= SAVE_INTERVAL {
                self.patch_status(handle, json!({"comparison": progress})).await?;
                saved_at = Instant::now();
            }
        };
        self.patch_status(handle, status).await
    }

    async fn patch_status(&self, handle: &str, status: Value) -> anyhow::Result<()> {
        let key = ObjectKey::new(resources::REPLICATED_VOLUMES, "", handle);
        let patch = json!({"status": status});
        self.client.call(Step::Patch { key, subresource: Some("status"), patch }).await?;
        Ok(())
    }
}

fn is_due(volume: &ReplicatedVolume, now: Timestamp) -> bool {
    let annotation =
        volume.metadata.annotations.as_ref().and_then(|annotations| annotations.get(COMPARE_EVERY));
    // An invalid period must not switch the comparison off, so it counts as the default.
    let period = annotation.and_then(|text| time::parse_period(text));
    let created = volume.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let compared_at = volume.status.compared_at.as_deref().and_then(time::parse_time);
    let last = compared_at.or(created).unwrap_or_default();
    let has_expired = now.duration_since(last).unsigned_abs() >= period.unwrap_or(DEFAULT_PERIOD);
    volume.status.serving && (has_expired || volume.status.comparison.is_some())
}
