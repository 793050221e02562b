//! Production environment for the controller manager: clock, API server addresses and heartbeats.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, pending};
use futures::stream::{BoxStream, StreamExt as _};
use podium_api::http::Aggregator;
use podium_api::machines::MachineStreams;
use podium_controllers::driver::{Backlog, Driver, Input};
use podium_controllers::machines::node_health::NodeHealth;
use podium_leader::{LeaderEnv, SchedulingAttempts};
use podium_node_telemetry::metrics::voter::VoterMetrics;
use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::autoscaling::metric_query::{MetricQuery, MetricResult};
use podium_types::kinds::metrics::summary::{StatsDetail, Summary};
use podium_types::panic_containment::contain_future;
use podium_types::{Now, ObjectKey};
use podium_uplink::heartbeat::HeartbeatTable;
use tokio::sync::watch;

/// The controller manager's access to this machine.
pub(crate) struct NodeLeaderEnv {
    /// The API server addresses.
    pub(crate) servers: watch::Receiver<Vec<IpAddr>>,
    /// Node heartbeats.
    pub(crate) heartbeats: Arc<HeartbeatTable>,
    /// Source of pod resource usage.
    pub(crate) machines: Arc<dyn MachineStreams>,
    /// Source of custom and external metrics.
    pub(crate) aggregator: Arc<Aggregator>,
    /// Recorder for scheduler metrics.
    pub(crate) metrics: Arc<VoterMetrics>,
}

impl LeaderEnv for NodeLeaderEnv {
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        tokio::time::sleep(span).boxed()
    }

    fn servers(&self) -> Vec<IpAddr> {
        self.servers.borrow().clone()
    }

    fn servers_other_than(&self, known: Vec<IpAddr>) -> BoxFuture<'static, ()> {
        let mut servers = self.servers.clone();
        async move {
            if servers.wait_for(|now| *now != known).await.is_err() {
                // The sender was dropped, so the addresses can no longer change.
                pending::<()>().await;
            }
        }
        .boxed()
    }

    fn prepare(&self, driver: Driver, now: Now) -> Driver {
        let health =
            NodeHealth::new(self.heartbeats.timings(), self.heartbeats.name(), now.monotonic);
        let nodes = driver.cache().all::<Node>().map(|(key, _)| key.name.clone());
        let late = nodes.filter(|name| !self.heartbeats.has_had_contact(name)).collect();
        driver.with_health_monitor(health.with_late_nodes(late), now)
    }

    fn inputs(&self) -> BoxStream<'static, Input> {
        self.heartbeats.subscribe().map(Input::Heartbeat).boxed()
    }

    fn measure(&self, node: &str) -> BoxFuture<'static, Option<Summary>> {
        let (machines, node) = (Arc::clone(&self.machines), node.to_owned());
        // Use a separate task, so that handshakes and responses do not delay heartbeat processing.
        let fetch = async move { machines.usage(&node, StatsDetail::Load).await.ok() };
        async move { podium_tasks::spawn(fetch).await.ok()? }.boxed()
    }

    fn read_metric(
        &self,
        namespace: &str,
        query: &MetricQuery,
    ) -> BoxFuture<'static, MetricResult> {
        let aggregator = Arc::clone(&self.aggregator);
        let namespace = namespace.to_owned();
        let query = query.clone();
        // Use a separate task, as in `measure`.
        let fetch = async move {
            let read = aggregator.read_metric(&namespace, &query).boxed();
            contain_future("horizontal-pod-autoscaler", read)
                .await
                .map_err(|panic| panic.to_string())?
        };
        async move { podium_tasks::spawn(fetch).await.map_err(|error| error.to_string())? }.boxed()
    }

    fn scheduled(&self, attempts: SchedulingAttempts) {
        self.metrics.scheduled(attempts);
    }

    fn backlog(&self, backlog: Backlog) {
        self.metrics.backlog(backlog);
    }

    fn unreadable(&self, key: &ObjectKey, reason: &str) {
        tracing::error!(resource = %key.resource, name = %key.name, reason, "cannot decode an object as its kind");
    }

    fn at_rest(&self, _: bool) {}
}
