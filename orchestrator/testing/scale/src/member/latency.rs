//! API write latency probe that creates small ConfigMaps.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use podium_api::client::ApiError;
use podium_scale::client::Client;
use podium_scale::workload::NAMESPACE;
use podium_types::Step;
use podium_types::kind::resources;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::interval;

/// Open-loop request interval, so that a stall counts for every request during it.
const INTERVAL: Duration = Duration::from_millis(25);

/// A running latency probe.
pub(crate) struct Probe {
    stop: oneshot::Sender<()>,
    times: JoinHandle<Vec<Result<Duration, ApiError>>>,
}

/// ConfigMap creation latency.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Latency {
    pub(crate) count: usize,
    /// The median.
    pub(crate) p50: Duration,
    /// The 99th percentile.
    pub(crate) p99: Duration,
}

impl Probe {
    pub(crate) fn start(api: &Client) -> Self {
        let (stop, stopped) = oneshot::channel();
        Self { stop, times: tokio::spawn(probe(api.clone(), stopped)) }
    }

    /// Stops the probe and waits for in-flight requests.
    pub(crate) async fn stop(self) -> anyhow::Result<Latency> {
        // If the task has already exited, the next line reports its error.
        let _ = self.stop.send(());
        let times: Result<Vec<Duration>, ApiError> = self.times.await?.into_iter().collect();
        Ok(Latency::of(times.context("create a ConfigMap")?))
    }
}

async fn probe(api: Client, mut stopped: oneshot::Receiver<()>) -> Vec<Result<Duration, ApiError>> {
    let mut ticks = interval(INTERVAL);
    let mut creations = JoinSet::new();
    loop {
        tokio::select! {
            _ = &mut stopped => return creations.join_all().await,
            _ = ticks.tick() => drop(creations.spawn(create(api.clone()))),
        }
    }
}

async fn create(api: Client) -> Result<Duration, ApiError> {
    let object = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "data": {"colour": "blue"},
        "metadata": {"generateName": "probe-", "namespace": NAMESPACE},
    });
    let begun = Instant::now();
    match api.call(Step::Create { resource: resources::CONFIG_MAPS, object }).await {
        // Rejections for overload still count as samples.
        Err(refusal) if !refusal.is_transient() => Err(refusal),
        _ => Ok(begun.elapsed()),
    }
}

impl Latency {
    fn of(mut times: Vec<Duration>) -> Self {
        times.sort_unstable();
        // Nearest rank.
        let percentile = |percent: usize| {
            let rank = (times.len() * percent).div_ceil(100).max(1);
            times.get(rank - 1).copied().unwrap_or_default()
        };
        Self { count: times.len(), p50: percentile(50), p99: percentile(99) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_nearest_rank() {
        let percentiles = |count: u64| {
            let latency = Latency::of((1..=count).rev().map(Duration::from_millis).collect());
            (latency.p50.as_millis(), latency.p99.as_millis())
        };
        assert_eq!(percentiles(0), (0, 0));
        assert_eq!(percentiles(1), (1, 1));
        assert_eq!(percentiles(200), (100, 198));
    }
}
