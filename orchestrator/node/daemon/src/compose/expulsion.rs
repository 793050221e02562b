//! An expelled machine, or a worker whose Machine was deleted, stops its API server and its pods, and from then on only
//! says so.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::future::join_all;
use podium_api::revocations::is_name_expelled;
use podium_node_common::atomic_file;
use podium_peer::expulsion;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_uplink::informer::Informer;

use super::NodeContext;

pub(super) const MESSAGE: &str = "this machine was expelled from its cluster, or removed; to reuse it, wipe its disk and add it as a new machine";
pub(super) const POD_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// An empty file.
const MARKER: &str = "/var/lib/podium/identity/expelled";
/// A voter that was expelled while it was off asks before it concludes that the quorum is lost.
const STARTUP_TIME: Duration = Duration::from_secs(5);
const LEAVING_INTERVAL: Duration = Duration::from_millis(200);
const VOTER_INTERVAL: Duration = Duration::from_secs(1);
/// Thousands of workers may be cut off at once.
const WORKER_INTERVAL: Duration = Duration::from_secs(15);

pub(super) fn is_recorded() -> bool {
    Path::new(MARKER).exists()
}

pub(super) fn record() -> anyhow::Result<()> {
    atomic_file::replace(Path::new(MARKER), &[]).context(MARKER)
}

impl NodeContext {
    /// Returns once this machine learns that it is expelled: from the store, or from the voters while it is cut off.
    ///
    /// A voter that reads of its expulsion continues while there is a leader, because its removal may need its vote.
    pub(super) async fn wait_for_expulsion(&self) {
        let mut changes = Informer::new(
            Arc::clone(&self.state),
            ObjectKey::new(resources::MACHINES, "", &self.name).storage_key(),
        );
        let started = Instant::now();
        loop {
            let is_leaving = is_name_expelled(&self.state.local(), &self.name);
            let is_leaderless = self.cluster.bootstrap.describe_leader_loss().is_some();
            let (must_ask_voters, interval) = match &self.voter {
                Some(_) if is_leaving => (true, LEAVING_INTERVAL),
                Some(_) => (is_leaderless || started.elapsed() < STARTUP_TIME, VOTER_INTERVAL),
                None => (
                    self.cut_off.borrow().is_some() || self.state.local().is_empty(),
                    WORKER_INTERVAL,
                ),
            };
            let can_leave_now = is_leaving && (is_leaderless || self.voter.is_none());
            if can_leave_now || (must_ask_voters && self.ask_voters().await) {
                return;
            }
            let _ = tokio::time::timeout(interval, changes.next()).await;
        }
    }

    async fn ask_voters(&self) -> bool {
        let mut voters = self.cluster.voters.keys();
        voters.remove(self.cluster.identity.key.public());
        join_all(voters.iter().map(|voter| expulsion::ask(&self.cluster.peers, voter)))
            .await
            .contains(&true)
    }
}
