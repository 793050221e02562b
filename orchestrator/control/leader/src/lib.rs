//! What a member does while it leads: it makes the objects that every cluster has, and runs the controllers.
//!
//! ```text
//!   store ── watch ──► term ── events ──► podium_controllers::driver
//!     ▲                 ▲  ◄── actions ──────┘
//!     │                 │
//!   TermStore ◄── pipeline ◄── calls: one future for each run, all in the task of the term
//!
//!   Electorate ◄── seats ◄── podium_controllers::voters: who belongs to the store
//! ```
//!
//! Job: keep the promises that [`podium_controllers::driver`] asks of its surroundings. The node and the simulator run the same
//! code; what they differ in, time and where the API is served, is [`LeaderEnv`]. No runtime, no clock, no randomness.
//!
//! # Invariants
//!
//! - All that a leader writes is proposed in its term or not at all: the store compares the term where it appends.
//! - A driver is made of a state behind a write of its own term, so everything that was proposed before, by a driver of the
//!   same term that was given up too, is decided and seen.
//! - What is under way when a term ends is dropped with it: it is all in one future.
//! - Nothing is polled: a leader is woken by its standing, the watch, an answer, or the time that the driver named.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod eviction_delay;
mod extenders;
mod external_calls;
pub mod planted_bugs;
mod scheduler_metrics;
mod term;
mod term_store;
mod voters;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use podium_api::Pipeline;
use podium_controllers::Settings;
use podium_controllers::driver::{Backlog, Driver, Input};
use podium_store::StoreHandle;
use podium_types::kinds::autoscaling::metric_query::{MetricQuery, MetricResult};
use podium_types::kinds::metrics::summary::Summary;
use podium_types::{Now, ObjectKey};

pub use scheduler_metrics::SchedulingAttempts;
pub use voters::VoterManager;

use term::Term;

/// How long a leader waits that could not begin, or whose watch ended. A read or a write that fails does so after seconds by
/// itself, so this only keeps a refusal at once from becoming a loop.
const AGAIN: Duration = Duration::from_millis(100);

/// What leading needs.
#[derive(Clone)]
pub struct ControllerManager {
    /// This member's store.
    pub store: Arc<dyn StoreHandle>,
    /// The verbs, with their clock and ids. The store under them is replaced by one that writes in the term only.
    pub pipeline: Pipeline,
    /// For the controllers.
    pub settings: Settings,
    /// The port at which the API is served.
    pub port: u16,
    /// For who votes; without it the voters stay as they are.
    pub seats: Option<VoterManager>,
}

/// What the node and the simulator do each in their way.
pub trait LeaderEnv: Send + Sync {
    /// Done after so much of the monotonic clock.
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()>;

    /// The addresses at which the API is served.
    fn servers(&self) -> Vec<IpAddr>;

    /// Done when [`LeaderEnv::servers`] is no longer this.
    fn servers_other_than(&self, known: Vec<IpAddr>) -> BoxFuture<'static, ()>;

    /// A term's driver before its first step, with what else it judges by.
    fn prepare(&self, driver: Driver, _now: Now) -> Driver {
        driver
    }

    /// What else the driver of a term is told, beside the store's events. Its end lets the term begin anew.
    fn told(&self) -> BoxStream<'static, Input> {
        futures::stream::pending().boxed()
    }

    /// What a node and its pods use; `None` if it does not say within seconds.
    fn measure(&self, _node: &str) -> BoxFuture<'static, Option<Summary>> {
        futures::future::ready(None).boxed()
    }

    /// What the server of such metrics says of one in a namespace; within seconds.
    fn read_metric(
        &self,
        _namespace: &str,
        _question: &MetricQuery,
    ) -> BoxFuture<'static, MetricResult> {
        futures::future::ready(Err("no server of metrics can be reached".to_owned())).boxed()
    }

    /// What has come of a pass of the scheduler.
    fn scheduled(&self, _attempts: SchedulingAttempts) {}

    /// What waits for the controllers. Told after every step but that of a beat.
    fn backlog(&self, _backlog: Backlog) {}

    /// An object does not fit its kind, and controllers do not see it.
    fn unreadable(&self, key: &ObjectKey, reason: &str);

    /// Whether this member leads and its controllers have nothing to do. Told after every step.
    fn at_rest(&self, at_rest: bool);

    /// Done when the time has passed that a step takes in which so much came in or was begun. On a machine it has passed by then; in
    /// virtual time it has to be waited for.
    fn working(&self, _amount: usize) -> BoxFuture<'static, ()> {
        futures::future::ready(()).boxed()
    }
}

/// Leads whenever the store does; never returns.
pub async fn run(leading: ControllerManager, surroundings: Arc<dyn LeaderEnv>) -> ! {
    loop {
        let standing = leading.store.standing();
        if !standing.leads {
            leading.store.standing_other_than(standing).await;
            continue;
        }
        tracing::info!(term = standing.term, "leading");
        match Term::begin(&leading, &surroundings, standing).await {
            Ok(mut term) => term.run().await,
            Err(status) => tracing::warn!(message = status.message, "cannot lead yet"),
        }
        surroundings.at_rest(false);
        if leading.store.standing() == standing {
            surroundings.sleep(AGAIN).await;
        }
    }
}
