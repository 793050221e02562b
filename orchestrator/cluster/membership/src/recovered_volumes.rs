//! Suspends the replicated volumes after a quorum recovery.
//!
//! The lost voters may have marked a replica stale without the survivor, whose store then lists it as in sync. The
//! survivor leaves a marker file before it recovers. While that file exists, it serves no other machine until it has
//! suspended the volumes, so no replica can take over in between.

use std::io;
use std::path::Path;
use std::time::Duration;

use podium_api::{Pipeline, Status, User, step_executor};
use podium_node_common::atomic_file;
use podium_types::kinds::podium::replicated_volume::rollback::RollbackStatus;
use podium_types::kinds::podium::replicated_volume::{RESOURCE, ReplicatedVolume};
use podium_types::{ObjectKey, Step};
use serde_json::json;

/// An empty file.
const MARKER: &str = "/var/lib/podium/identity/recovering";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Records that this voter is about to recover the quorum. Blocks.
pub(crate) fn mark_recovery() -> io::Result<()> {
    atomic_file::replace(Path::new(MARKER), &[])
}

/// Completes a quorum recovery by this voter, if there was one. It retries until it succeeds.
///
/// # Errors
/// The marker file cannot be removed.
pub async fn suspend_after_recovery(pipeline: &Pipeline) -> io::Result<()> {
    if !Path::new(MARKER).try_exists()? {
        return Ok(());
    }
    let store_status = pipeline.store().status();
    // Otherwise the recovery failed or was interrupted before it changed the store.
    if store_status.membership.is_alone(store_status.member) {
        while let Err(status) = suspend_volumes(pipeline).await {
            tracing::warn!("cannot suspend the replicated volumes yet: {}", status.message);
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
    std::fs::remove_file(MARKER)
}

async fn suspend_volumes(pipeline: &Pipeline) -> Result<(), Status> {
    let pipeline = pipeline.without_dynamic_admission();
    let view = pipeline.store().read().await.map_err(|error| Status::from_store(&error))?;
    let prefix = ObjectKey::prefix(&RESOURCE, None);
    // No node can open a volume that does not decode.
    let volumes: Vec<ReplicatedVolume> = view
        .range(&prefix)
        .filter_map(|record| serde_json::from_slice(&record.value).ok())
        .collect();
    for volume in volumes.into_iter().filter(ReplicatedVolume::needs_confirmation_after_recovery) {
        let step = Step::Patch {
            key: ObjectKey::new(RESOURCE, "", volume.metadata.name.unwrap_or_default()),
            subresource: Some("status"),
            patch: json!({"status": {"rollback": RollbackStatus::default()}}),
        };
        step_executor::execute_step(&pipeline, &User::system("quorum-recovery"), step).await?;
    }
    Ok(())
}
