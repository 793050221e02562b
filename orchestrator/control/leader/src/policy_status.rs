//! The ValidatingAdmissionPolicy status controller: type-checks policies when they change.

use std::sync::Arc;
use std::time::Duration;

use futures::future::select;
use podium_api::Pipeline;
use podium_types::ObjectKey;
use podium_types::kind::resources;

use crate::LeaderEnv;

const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Type-checks the ValidatingAdmissionPolicies whenever one changes, and retries after a failure. Runs until it is
/// dropped with the leader's term.
pub(crate) async fn run(pipeline: Pipeline, environment: Arc<dyn LeaderEnv>) {
    let prefix = ObjectKey::prefix(&resources::VALIDATING_ADMISSION_POLICIES, None);
    loop {
        let store = pipeline.store();
        let Ok(mut watch) = store.watch(&prefix, store.local().revision()) else {
            environment.sleep(RETRY_DELAY).await;
            continue;
        };
        let result = pipeline.check_policy_types().await;
        let changed = std::pin::pin!(async {
            if watch.next().await.is_err() {
                environment.sleep(RETRY_DELAY).await;
            }
        });
        match result {
            Ok(()) => changed.await,
            Err(status) => {
                tracing::warn!(message = status.message, "cannot type-check a policy; retrying");
                select(changed, environment.sleep(RETRY_DELAY)).await;
            }
        }
    }
}
