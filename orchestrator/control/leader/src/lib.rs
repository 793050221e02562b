//! Controller manager runtime (the counterpart of the kube-controller-manager process): while this machine is the Raft
//! leader, creates the default objects and runs the controllers.
//!
//! ```text
//!   store ── watch ──► term ── events ──► podium_controllers::driver
//!     ▲                 ▲  ◄── actions ──────┘
//!     │                 │
//!   TermStore ◄── pipeline ◄── calls: one future for each run, all in the task of the term
//!
//!   MembershipAdmin ◄── voters ◄── podium_controllers::machines::voters: Raft membership changes
//! ```
//!
//! This crate performs the I/O for [`podium_controllers::driver`], the controllers' reconcile loop, and meets the
//! requirements listed there. The node and the simulator run the same code; their differences, time and API server
//! addresses, are injected through [`LeaderEnv`]. The crate has no runtime, clock or randomness of its own.
//!
//! # Invariants
//!
//! - A leader's writes are proposed in its own term or not at all: the store checks the term on append.
//! - A driver starts from the state after a write of its own term. Every earlier proposal, including those of an
//!   abandoned driver in the same term, is therefore decided and visible.
//! - All in-flight work belongs to one future, and is dropped when the term ends.
//! - Only the trash is polled. Otherwise the leader wakes on a leadership change, a watch event, a response, or the
//!   driver's timer.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod device_selectors;
mod eviction_delay;
mod extenders;
mod external_calls;
pub mod planted_bugs;
mod policy_status;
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
pub use term::{build_cache, execute_calls, to_object_event};
pub use voters::VoterManager;

use term::Term;

/// The retry delay after a failed start or a closed watch. Failing reads and writes take seconds anyway, so this only
/// keeps an immediate rejection from becoming a hot loop.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The dependencies of the controller manager.
#[derive(Clone)]
pub struct ControllerManager {
    /// This control-plane machine's replica of the Raft store.
    pub store: Arc<dyn StoreHandle>,
    /// The API pipeline. Its store is replaced by one that writes only in the current term.
    pub pipeline: Pipeline,
    /// The controller settings.
    pub settings: Settings,
    /// The port at which the API is served.
    pub port: u16,
    /// The management of Raft voters (control-plane machines). With `None`, the membership is never changed.
    pub voter_manager: Option<VoterManager>,
}

/// The environment of the controller manager, implemented by the node and by the simulator.
pub trait LeaderEnv: Send + Sync {
    /// Completes after `span` on the monotonic clock.
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()>;

    /// The addresses at which the API is served.
    fn servers(&self) -> Vec<IpAddr>;

    /// Completes when [`LeaderEnv::servers`] differs from `known`.
    fn servers_other_than(&self, known: Vec<IpAddr>) -> BoxFuture<'static, ()>;

    /// Configures the controller driver of a new leadership term before its first step, for example to enable node
    /// health monitoring.
    fn prepare(&self, driver: Driver, _now: Now) -> Driver {
        driver
    }

    /// Driver inputs other than store events. The controllers restart when this stream ends.
    fn inputs(&self) -> BoxStream<'static, Input> {
        futures::stream::pending().boxed()
    }

    /// Fetches a node's stats summary; `None` if it does not respond within seconds.
    fn measure(&self, _node: &str) -> BoxFuture<'static, Option<Summary>> {
        futures::future::ready(None).boxed()
    }

    /// Queries a custom or external metric in a namespace. Completes within seconds.
    fn read_metric(
        &self,
        _namespace: &str,
        _query: &MetricQuery,
    ) -> BoxFuture<'static, MetricResult> {
        futures::future::ready(Err("no metrics server is reachable".to_owned())).boxed()
    }

    /// Receives the results of a scheduling cycle.
    fn scheduled(&self, _attempts: SchedulingAttempts) {}

    /// Receives the controller backlog after every step except a heartbeat.
    fn backlog(&self, _backlog: Backlog) {}

    /// Reports an object that failed to decode and is invisible to controllers.
    fn unreadable(&self, key: &ObjectKey, reason: &str);

    /// Called after every driver step with whether this machine is the leader and its controllers are idle.
    fn at_rest(&self, at_rest: bool);

    /// Simulates the CPU time of a step with this many inputs and actions. On a real machine it completes immediately.
    fn working(&self, _amount: usize) -> BoxFuture<'static, ()> {
        futures::future::ready(()).boxed()
    }
}

/// Runs the controllers whenever this member is the Raft leader. Never returns.
pub async fn run(manager: ControllerManager, environment: Arc<dyn LeaderEnv>) -> ! {
    loop {
        let leader_state = manager.store.standing();
        if !leader_state.leads {
            manager.store.standing_other_than(leader_state).await;
            continue;
        }
        tracing::info!(term = leader_state.term, "leading");
        match Term::begin(&manager, &environment, leader_state).await {
            Ok(mut term) => term.run().await,
            Err(status) => tracing::warn!(
                message = status.message,
                "cannot start the controllers yet; retrying"
            ),
        }
        environment.at_rest(false);
        if manager.store.standing() == leader_state {
            environment.sleep(RETRY_DELAY).await;
        }
    }
}
