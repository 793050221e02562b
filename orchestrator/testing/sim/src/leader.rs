//! Runs the production controller manager (`podium_leader`) in the simulator, by providing its environment.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, pending};
use futures::stream::{self, BoxStream};
use podium_controllers::Settings;
use podium_controllers::driver::{Driver, Input};
use podium_controllers::machines::node_health::{NodeHealth, Timings};
use podium_leader::{ControllerManager, LeaderEnv};
use podium_store::StoreHandle;
use podium_types::kinds::metrics::summary::Summary;
use podium_types::{Now, ObjectKey};

use crate::agent::host::Host;
use crate::api_client;
use crate::cluster::{Cluster, SimStore, WorkloadKind};
use crate::consistency::Violation;
use crate::heartbeat::{Heartbeats, name_of};
use crate::runtime::Sleep;
use crate::users::tenants;
use crate::voters;

const API_PORT: u16 = 6443;
/// Upper bound on one step of the leader loop, whose batches are limited.
const LONGEST_STEP: Duration = Duration::from_millis(400);

/// Runs the controllers whenever this node is the Raft leader.
pub(crate) async fn run(cluster: Cluster, node: u16, store: SimStore, pulse: Heartbeats) {
    let seats = (cluster.load() == WorkloadKind::Voters)
        .then(|| voters::seats(&cluster, Arc::clone(&store)));
    let store: Arc<dyn StoreHandle> = store;
    let leading = ControllerManager {
        store: store.clone(),
        pipeline: api_client::pipeline(&cluster, node, store),
        settings: Settings { leader: name_of(node), ..Settings::default() },
        port: API_PORT,
        voter_manager: seats,
    };
    podium_leader::run(leading, Arc::new(SimLeaderEnv { cluster, node, pulse })).await;
}

struct SimLeaderEnv {
    cluster: Cluster,
    node: u16,
    pulse: Heartbeats,
}

impl LeaderEnv for SimLeaderEnv {
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()> {
        Box::pin(Sleep::after(span))
    }

    fn servers(&self) -> Vec<IpAddr> {
        self.cluster.hosts().values().flat_map(Host::addresses).collect()
    }

    fn servers_other_than(&self, _: Vec<IpAddr>) -> BoxFuture<'static, ()> {
        Box::pin(pending())
    }

    fn prepare(&self, driver: Driver, now: Now) -> Driver {
        let health = NodeHealth::new(Timings::default(), &name_of(self.node), now.monotonic);
        driver.with_health_monitor(health, now)
    }

    fn inputs(&self) -> BoxStream<'static, Input> {
        self.pulse.begin_to_listen();
        let next = |pulse: Heartbeats| async move {
            Some((Input::Heartbeat(pulse.clone().next().await), pulse))
        };
        Box::pin(stream::unfold(self.pulse.clone(), next))
    }

    fn measure(&self, node: &str) -> BoxFuture<'static, Option<Summary>> {
        let (cluster, leader) = (self.cluster.clone(), self.node);
        let asked = cluster.numbers().into_iter().find(|number| name_of(*number) == node);
        Box::pin(async move {
            let (asked, network) = (asked?, cluster.network());
            let answers = asked == leader
                || (network.carries(leader, asked).await && network.carries(asked, leader).await);
            answers.then(|| tenants::summary(&cluster, asked))?
        })
    }

    fn unreadable(&self, key: &ObjectKey, reason: &str) {
        let what = format!("{} {} does not fit its kind: {reason}", key.resource, key.name);
        self.cluster.ledger().accuse(Violation::Rule(what));
    }

    fn at_rest(&self, at_rest: bool) {
        self.cluster.set_idle(self.node, at_rest);
    }

    fn working(&self, amount: usize) -> BoxFuture<'static, ()> {
        let span = self.cluster.work().saturating_mul(u32::try_from(amount).unwrap_or(u32::MAX));
        self.sleep(span.min(LONGEST_STEP))
    }
}
