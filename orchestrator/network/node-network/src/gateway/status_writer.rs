//! Status writer for Ingresses and Gateways, run by the leader. It never blocks callers: a newer set of updates
//! replaces one that is still waiting to be written.

use std::sync::Arc;
use std::time::Duration;

use podium_api::client::SharedClient;
use podium_api::{Pipeline, User, step_executor};
use podium_gateway_routes::Plan;
use podium_node_common::events;
use tokio::sync::{Notify, watch};

use super::acme::AcmeController;

/// Retry delay after a rejected write. The cause is a webhook or a full store, and neither recovers faster.
const RETRY: Duration = Duration::from_secs(5);

/// A handle to the status writer task. Clones share the task.
#[derive(Clone)]
pub struct Leader {
    plans: watch::Sender<Arc<Plan>>,
    failed: Arc<Notify>,
}

impl Leader {
    /// Starts the writer task and the ACME controller, which trusts `extra_cas` in addition to the public CAs.
    pub fn start(pipeline: Pipeline, client: SharedClient, extra_cas: String) -> Self {
        let (plans, planned) = watch::channel(Arc::default());
        let failed = Arc::<Notify>::default();
        let acme =
            AcmeController { pipeline: pipeline.clone(), client: Arc::clone(&client), extra_cas };
        podium_tasks::spawn(acme.run(planned.clone()));
        podium_tasks::spawn(write(pipeline, client, planned, Arc::clone(&failed)));
        Self { plans, failed }
    }

    pub(super) fn submit(&self, plan: Plan) {
        self.plans.send_replace(Arc::new(plan));
    }

    /// Waits until a new plan is needed because writing the last one failed.
    pub(super) async fn has_failed(&self) {
        self.failed.notified().await;
    }
}

/// Applies the status updates of each new plan and records its new Events, until the sender of `plans` is dropped.
/// After a failed update, notifies `failed` with a delay, to request a new plan.
async fn write(
    pipeline: Pipeline,
    client: SharedClient,
    mut plans: watch::Receiver<Arc<Plan>>,
    failed: Arc<Notify>,
) {
    let user = User::system("controller:gateway");
    let mut last_plan = Arc::<Plan>::default();
    let mut needs_retry = false;
    loop {
        tokio::select! {
            changed = plans.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY), if needs_retry => {
                needs_retry = false;
                failed.notify_one();
                continue;
            }
        }
        let plan = Arc::clone(&plans.borrow_and_update());
        let results = step_executor::execute_all(&pipeline, &user, plan.steps.clone()).await;
        for (step, result) in plan.steps.iter().zip(&results) {
            step_executor::report_result(&pipeline, "gateway", step, result).await;
        }
        // Ignore conflicts: the concurrent change triggers a new plan.
        let failure = results.into_iter().filter_map(Result::err).find(|error| error.code != 409);
        needs_retry = failure.is_some();
        if let Some(failure) = failure.filter(|failure| failure.code != 404) {
            tracing::warn!("gateway cannot update an object's status: {}", failure.message);
        }
        for event in plan.events.iter().filter(|event| !last_plan.events.contains(event)) {
            events::record(&client, &**pipeline.clock(), event).await;
        }
        last_plan = plan;
    }
}
