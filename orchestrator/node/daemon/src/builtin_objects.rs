//! Whoever begins to lead makes what comes with its image ([`podium_api::builtin_objects`]), beside its term: the cluster serves without it.

use std::time::Duration;

use podium_api::{Pipeline, Status};
use tokio::sync::Mutex;

/// After what could not be made; twice as long each time.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// One at a time: the manifests of a new cluster ask too, and its first boot is not to check every schema twice.
pub(crate) async fn ensure(pipeline: &Pipeline) -> Result<(), Status> {
    static TURN: Mutex<()> = Mutex::const_new(());
    let _turn = TURN.lock().await;
    podium_api::builtin_objects::ensure(pipeline).await
}

/// Never returns.
pub(crate) async fn run(pipeline: Pipeline) -> ! {
    let mut wait = RETRY_MIN;
    loop {
        let standing = pipeline.store().standing();
        if standing.leads
            && let Err(status) = ensure(&pipeline).await
        {
            tracing::warn!("a kind that comes with the image is missing: {}", status.message);
            tokio::time::sleep(wait).await;
            wait = wait.saturating_mul(2).min(RETRY_MAX);
            continue;
        }
        wait = RETRY_MIN;
        pipeline.store().standing_other_than(standing).await;
    }
}
