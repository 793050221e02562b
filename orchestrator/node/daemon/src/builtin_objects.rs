//! Creation of the built-in objects ([`podium_api::builtin_objects`]) by each new leader. Runs in the background,
//! because the cluster can serve without them.

use std::time::Duration;

use podium_api::bootstrap::ensure_dns_service;
use podium_api::{Pipeline, Status};
use tokio::sync::Mutex;

/// Initial and maximum exponential backoff after a failure.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// Ensures that the built-in objects exist. Calls are serialized, because the bootstrap manifests also call this and
/// the first boot should not validate every schema twice.
pub(crate) async fn ensure(pipeline: &Pipeline) -> Result<(), Status> {
    static LOCK: Mutex<()> = Mutex::const_new(());
    let _turn = LOCK.lock().await;
    podium_api::builtin_objects::ensure(pipeline).await
}

/// Creates the built-in objects whenever this member becomes the leader.
pub(crate) async fn run(pipeline: Pipeline) -> ! {
    let mut backoff = RETRY_MIN;
    loop {
        let leader_state = pipeline.store().standing();
        if leader_state.leads
            && let Err(status) = ensure_dns_service(&pipeline).await.and(ensure(&pipeline).await)
        {
            tracing::warn!("cannot install a built-in object: {}", status.message);
            tokio::time::sleep(backoff).await;
            backoff = backoff.saturating_mul(2).min(RETRY_MAX);
            continue;
        }
        backoff = RETRY_MIN;
        pipeline.store().standing_other_than(leader_state).await;
    }
}
