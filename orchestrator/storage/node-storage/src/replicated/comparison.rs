//! Compares the replicas of the volumes for which this node is the primary, one volume at a time, and records the results.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_disks::replicated::Comparison;
use podium_tasks::spawn_blocking;
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::{COMPARE_EVERY, ReplicatedVolume};
use podium_types::{ObjectKey, Step, time};
use serde_json::json;

use super::Replicator;

/// A comparison reads every replica in full.
const DEFAULT_PERIOD: Duration = Duration::from_hours(7 * 24);
const POLL_INTERVAL: Duration = Duration::from_secs(10);

impl Replicator {
    pub async fn compare_replicas(self: Arc<Self>) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            for handle in self.disks.open_mirrors() {
                let is_due = self
                    .local(&handle)
                    .is_some_and(|record| is_due(&record.volume, Timestamp::now()));
                if is_due && let Err(error) = self.compare(&handle).await {
                    tracing::warn!(volume = handle, "cannot compare the replicas: {error:#}");
                }
            }
        }
    }

    async fn compare(&self, handle: &str) -> anyhow::Result<()> {
        let disks = Arc::clone(&self.disks);
        let name = handle.to_owned();
        if !spawn_blocking(move || disks.mirror(&name)?.start_comparison()).await?? {
            return Ok(());
        }
        let differing_bytes = loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.disks.mirror(handle)?.observe_comparison() {
                Comparison::Running => {}
                Comparison::Interrupted => return Ok(()),
                Comparison::Finished { differing_bytes } => break differing_bytes,
            }
        };
        let key = ObjectKey::new(resources::REPLICATED_VOLUMES, "", handle);
        let patch = json!({"status": {"comparedAt": time::print_time(Timestamp::now()), "differingBytes": differing_bytes}});
        self.client.call(Step::Patch { key, subresource: Some("status"), patch }).await?;
        Ok(())
    }
}

fn is_due(volume: &ReplicatedVolume, now: Timestamp) -> bool {
    let period = volume
        .metadata
        .annotations
        .as_ref()
        .and_then(|annotations| time::parse_period(annotations.get(COMPARE_EVERY)?));
    let created = volume.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let last = volume
        .status
        .compared_at
        .as_deref()
        .and_then(time::parse_time)
        .or(created)
        .unwrap_or_default();
    volume.status.serving
        && now.duration_since(last).unsigned_abs() >= period.unwrap_or(DEFAULT_PERIOD)
}
