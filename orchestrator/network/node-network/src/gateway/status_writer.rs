//! What the member that leads writes for Ingresses and Gateways. Nobody waits for it: a newer plan takes the place of one that is not begun.

use std::sync::Arc;
use std::time::Duration;

use podium_api::client::SharedClient;
use podium_api::{Pipeline, User, step_executor};
use podium_gateway_routes::Plan;
use podium_node_common::events;
use tokio::sync::{Notify, watch};

/// After a write that was refused: what stands in its way is a webhook or a full store, and neither mends faster.
const RETRY: Duration = Duration::from_secs(5);

/// See the module. Clones are the same.
#[derive(Clone)]
pub struct Leader {
    plans: watch::Sender<Arc<Plan>>,
    failed: Arc<Notify>,
}

impl Leader {
    /// Starts the task that writes.
    pub fn start(pipeline: Pipeline, client: SharedClient) -> Self {
        let (plans, planned) = watch::channel(Arc::default());
        let failed = Arc::<Notify>::default();
        tokio::spawn(write(pipeline, client, planned, Arc::clone(&failed)));
        Self { plans, failed }
    }

    pub(super) fn carry_out(&self, plan: Plan) {
        self.plans.send_replace(Arc::new(plan));
    }

    /// Returns when a plan is to be made again, as the last could not be written.
    pub(super) async fn has_failed(&self) {
        self.failed.notified().await;
    }
}

async fn write(
    pipeline: Pipeline,
    client: SharedClient,
    mut plans: watch::Receiver<Arc<Plan>>,
    failed: Arc<Notify>,
) {
    let (user, mut last, mut is_behind) =
        (User::system("controller:gateway"), Arc::<Plan>::default(), false);
    loop {
        tokio::select! {
            changed = plans.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY), if is_behind => {
                is_behind = false;
                failed.notify_one();
                continue;
            }
        }
        let plan = Arc::clone(&plans.borrow_and_update());
        let made = step_executor::make_all(&pipeline, &user, plan.steps.clone()).await;
        // An object that has changed meanwhile brings about another plan by itself.
        let refusal = made.into_iter().filter_map(Result::err).find(|it| it.code != 409);
        is_behind = refusal.is_some();
        if let Some(refusal) = refusal.filter(|refusal| refusal.code != 404) {
            tracing::warn!("the gateway cannot say how an object stands: {}", refusal.message);
        }
        for notice in plan.notices.iter().filter(|notice| !last.notices.contains(notice)) {
            events::record(&client, &**pipeline.clock(), notice).await;
        }
        last = plan;
    }
}
