//! Runs the what-if simulations of `podium plan`, one at a time on a low-priority thread. Also caches the result of the check whether the
//! cluster would survive the failure of any one machine.
//!
//! A simulation works on an immutable view of the store, so it holds no lock that the API server or the controllers need.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use podium_api::http::Planner;
use podium_api::{Pipeline, Status, User};
use podium_diagnostics::Reason;
use podium_diagnostics::plan::{
    FaultTolerance, Finding, ImagePull, PlanReport, PlanRequest, PlanScope,
};
use podium_plan::Snapshot;
use podium_store::View;
use podium_types::panic_containment::contain;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::time::timeout;

/// The time limit for one simulation, and also for its wait until earlier simulations have finished.
const PLAN_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit for the simulation of a user without cluster-wide access.
const SCOPED_PLAN_TIMEOUT: Duration = Duration::from_secs(15);
/// The time limit for simulating the failure of each machine.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a reader waits for a running fault tolerance check before it gets the previous result.
const CHECK_WAIT: Duration = Duration::from_secs(2);
/// A fault tolerance check's result is reused for this multiple of its duration, so that checks take at most 5% of a core.
const REUSE_FACTOR: u32 = 20;
const NICENESS: i32 = 10;
/// The time limit for all image lookups of one plan.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_LOOKUPS: usize = 8;

/// Asks the registry, and returns why the pull would fail.
pub type ImageLookup = Arc<dyn Fn(ImagePull) -> BoxFuture<'static, Option<String>> + Send + Sync>;

/// The implementation of [`Planner`] on a control-plane machine, which runs the simulations of `podium plan`.
#[derive(Clone)]
pub struct PlanRunner {
    pipeline: Pipeline,
    look_up_image: ImageLookup,
    /// Held by the thread of the running simulation.
    running: Arc<Mutex<()>>,
    /// Held by a user without cluster-wide access, so that an administrator waits for at most one of them.
    scoped_turn: Arc<Mutex<()>>,
    /// The earliest time of the next fault tolerance check. A running check holds the lock.
    next_check: Arc<Mutex<Instant>>,
    latest: watch::Sender<FaultTolerance>,
}

impl PlanRunner {
    #[must_use]
    pub fn new(pipeline: Pipeline, look_up_image: ImageLookup) -> Self {
        let next_check = Arc::new(Mutex::new(Instant::now()));
        Self {
            pipeline,
            look_up_image,
            running: Arc::default(),
            scoped_turn: Arc::default(),
            next_check,
            latest: watch::Sender::default(),
        }
    }

    /// Runs `simulate` on a new thread. Dropping the future cancels the simulation.
    async fn run<T: Send + 'static>(
        &self,
        view: View,
        limit: Duration,
        simulate: impl FnOnce(&Snapshot<'_>) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let running = timeout(PLAN_TIMEOUT, Arc::clone(&self.running).lock_owned()).await;
        let running = running.map_err(|_| too_busy())?;
        let (pipeline, runtime) = (self.pipeline.clone(), Handle::current());
        let (sender, receiver) = oneshot::channel();
        let thread = move || {
            // Admission policies reach the CEL evaluators through the runtime.
            let _guards = (running, runtime.enter());
            // On Linux this affects only the calling thread. If it fails, the plan runs at normal priority.
            let _ = rustix::process::nice(NICENESS);
            let started = Instant::now();
            let is_overdue = || sender.is_closed() || started.elapsed() > limit;
            let result = contain("plan", || simulate(&Snapshot::new(&pipeline, view, &is_overdue)));
            let _ = sender.send(result);
        };
        std::thread::Builder::new()
            .name("plan".to_owned())
            .spawn(thread)
            .map_err(Status::internal)?;
        receiver.await.map_err(Status::internal)?.map_err(Status::internal)
    }

    /// Adds a blocker for each image that cannot be pulled. An image without an answer in time stays an unknown.
    async fn check_images(&self, report: &mut PlanReport) {
        let lookups = futures::stream::iter(std::mem::take(&mut report.image_pulls)).map(|pull| {
            let object = pull.workload.clone();
            let obstacle = (self.look_up_image)(pull);
            async move {
                let message = format!("has pods that cannot start: {}", obstacle.await?);
                Some(Finding { reason: Reason::PullFailed.as_str().to_owned(), object, message })
            }
        });
        let results = lookups.buffer_unordered(CONCURRENT_LOOKUPS);
        let results: Vec<_> =
            results.take_until(tokio::time::sleep(LOOKUP_TIMEOUT)).collect().await;
        let mut blockers: Vec<Finding> = results.into_iter().flatten().collect();
        blockers.sort();
        report.blockers.extend(blockers);
    }

    /// Starts a fault tolerance check if the state has changed and the previous result has expired.
    fn refresh(&self) {
        let Ok(mut next_check) = Arc::clone(&self.next_check).try_lock_owned() else { return };
        let (view, started, runner) = (self.pipeline.store().local(), Instant::now(), self.clone());
        if started < *next_check || view.revision().0 == self.latest.borrow().revision {
            return;
        }
        tokio::spawn(async move {
            let result = runner
                .run(view, CHECK_TIMEOUT, |snapshot: &Snapshot<'_>| snapshot.fault_tolerance())
                .await;
            runner.latest.send_replace(result.unwrap_or_default());
            let reuse = started.elapsed().min(CHECK_TIMEOUT).saturating_mul(REUSE_FACTOR);
            *next_check = started.checked_add(reuse).unwrap_or(started);
        });
    }
}

fn too_busy() -> Status {
    Status::too_many_requests("other plans are running; try again later")
}

impl Planner for PlanRunner {
    fn plan(
        &self,
        user: User,
        scope: PlanScope,
        request: PlanRequest,
    ) -> BoxFuture<'_, Result<PlanReport, Status>> {
        Box::pin(async move {
            let (_turn, limit) = match scope {
                PlanScope::Cluster => (None, PLAN_TIMEOUT),
                PlanScope::Namespaces(_) => {
                    let turn = timeout(PLAN_TIMEOUT, self.scoped_turn.lock()).await;
                    (Some(turn.map_err(|_| too_busy())?), SCOPED_PLAN_TIMEOUT)
                }
            };
            let view =
                self.pipeline.store().read().await.map_err(|error| Status::from_store(&error))?;
            let simulate =
                move |snapshot: &Snapshot<'_>| snapshot.plan_within(&user, &scope, &request);
            let mut report = self.run(view, limit, simulate).await??;
            self.check_images(&mut report).await;
            Ok(report)
        })
    }

    fn fault_tolerance(&self) -> BoxFuture<'_, FaultTolerance> {
        Box::pin(async move {
            self.refresh();
            drop(timeout(CHECK_WAIT, self.next_check.lock()).await);
            self.latest.borrow().clone()
        })
    }
}
