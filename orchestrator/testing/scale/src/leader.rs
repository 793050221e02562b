//! The clock, heartbeats and status reporting that the leader's controllers run with in scale tests.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures::future::{BoxFuture, pending};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use podium_controllers::driver::{Backlog, Driver, Input};
use podium_controllers::machines::node_health::{Heartbeat, NodeHealth, Timings};
use podium_leader::LeaderEnv;
use podium_std_ext::MutexExt as _;
use podium_types::{Now, ObjectKey};
use serde::{Deserialize, Serialize};

/// The environment in which a control-plane member runs the controllers while it is the Raft leader.
pub struct Leader {
    name: String,
    timings: Timings,
    beats: Box<dyn Fn() -> BoxStream<'static, Heartbeat> + Send + Sync>,
    state: Mutex<Leadership>,
}

/// The status of the controller manager.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Leadership {
    /// Whether this member leads and its controllers are idle.
    pub is_at_rest: bool,
    /// Number of controller starts, after an election or after falling behind the watch history.
    pub beginnings: usize,
    /// Age of the oldest queued work.
    pub behind: Duration,
}

impl Leader {
    /// Creates the environment for the named Node. `beats` subscribes to future heartbeats.
    pub fn new(
        name: &str,
        timings: Timings,
        beats: impl Fn() -> BoxStream<'static, Heartbeat> + Send + Sync + 'static,
    ) -> Self {
        Self { name: name.to_owned(), timings, beats: Box::new(beats), state: Mutex::default() }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn leadership(&self) -> Leadership {
        *self.state()
    }

    fn state(&self) -> MutexGuard<'_, Leadership> {
        self.state.lock_unpoisoned()
    }
}

impl LeaderEnv for Leader {
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        tokio::time::sleep(span).boxed()
    }

    fn servers(&self) -> Vec<IpAddr> {
        vec![IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1))]
    }

    fn servers_other_than(&self, _: Vec<IpAddr>) -> BoxFuture<'static, ()> {
        pending().boxed()
    }

    fn prepare(&self, driver: Driver, now: Now) -> Driver {
        self.state().beginnings += 1;
        driver.with_health_monitor(NodeHealth::new(self.timings, &self.name, now.monotonic), now)
    }

    fn inputs(&self) -> BoxStream<'static, Input> {
        (self.beats)().map(Input::Heartbeat).boxed()
    }

    fn backlog(&self, backlog: Backlog) {
        self.state().behind = backlog.oldest_wait;
    }

    fn unreadable(&self, key: &ObjectKey, reason: &str) {
        tracing::error!(%key, reason, "an object does not fit its kind");
    }

    fn at_rest(&self, at_rest: bool) {
        self.state().is_at_rest = at_rest;
    }
}
