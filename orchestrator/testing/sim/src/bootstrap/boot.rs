//! Simulated machine startup, as in the node daemon: read the disk, discover peers, bootstrap or join, and register.

use std::sync::Arc;
use std::time::Duration;

use podium_api::client::{JoinRequest, JoinRequestError, LocalClient, SharedClient};
use podium_bootstrap::{
    BootstrapState, Bootstrapper, FormError, FormationConfig, JoinResponse, MachineIdentity,
    StateFiles,
};
use podium_store::{Role, StoreHandle};

use super::discovery::Discovery;
use super::host::SimHost;
use super::{EXPECT, HELLO, PATIENCE};
use crate::api_client;
use crate::cluster::{Cluster, SimStore};
use crate::consistency::Violation;
use crate::executor::Incarnation;
use crate::node_watch;
use crate::runtime::{Sleep, spawn};

/// Restart delay after a daemon failure.
const AGAIN: Duration = Duration::from_secs(1);
/// Registration retry delays: without a leader, and while waiting for an operator.
const RETRY: Duration = Duration::from_millis(200);
const TAKEN: Duration = Duration::from_secs(5);

/// Bootstraps or joins the cluster. Returns `true` once the node is a Raft member; on a worker it never returns.
pub(crate) async fn run(cluster: &Cluster, life: Incarnation, store: &SimStore) -> bool {
    let node = life.node;
    let (meeting, standing) = loop {
        match form(cluster, node, store).await {
            Ok(formed) => break formed,
            Err(FormError::Contradiction(what)) => {
                cluster.ledger().accuse(Violation::Rule(format!("node {node}: {what}")));
                return false;
            }
            Err(error) => {
                tracing::info!(node, ?error, "forming failed");
                Sleep::after(AGAIN).await;
            }
        }
    };
    match standing {
        BootstrapState::Member(_) => {
            drop(spawn(greet(meeting)));
            true
        }
        BootstrapState::Worker(_) | BootstrapState::Blank { .. } => {
            store.shutdown().await;
            drop(spawn(node_watch::follow(cluster.clone(), node)));
            meeting.former().publish_hellos(&meeting).await
        }
    }
}

async fn greet(meeting: Discovery) {
    meeting.former().publish_hellos(&meeting).await;
}

/// Runs the bootstrap state machine once.
async fn form(
    cluster: &Cluster,
    node: u16,
    store: &SimStore,
) -> Result<(Discovery, BootstrapState), FormError> {
    let nothing = || FormError::Contradiction("there is no machine".to_owned());
    let disk = cluster.identity(node).ok_or_else(nothing)?;
    let me = cluster.census().machine(node).cloned().ok_or_else(nothing)?;
    let files = StateFiles::new(Arc::new(disk));
    let standing = files.read(store.status().role != Role::Blank).await?;
    let ground = SimHost { cluster: cluster.clone(), node, store: store.clone() };
    let founding = FormationConfig {
        local_machine: me,
        expect: EXPECT,
        peer_timeout: PATIENCE,
        interval: HELLO,
        files,
        bootstrap_state: standing,
        host: Arc::new(ground),
    };
    let meeting = Discovery::new(cluster.clone(), node, Bootstrapper::new(founding));
    cluster.meet_with(node, &meeting);
    meeting.begin();
    let standing = meeting.former().form(&meeting).await?;
    Ok((meeting, standing))
}

/// Registers a member's own machine when the cluster allows it.
pub(crate) async fn take_place(cluster: Cluster, node: u16, store: SimStore) {
    let Some(machine) = cluster.census().machine(node).cloned() else { return };
    let handle: Arc<dyn StoreHandle> = store.clone();
    let pipeline = api_client::pipeline(&cluster, node, handle);
    let client: SharedClient = Arc::new(LocalClient::new(pipeline, &machine.name));
    let (name, key) = (machine.name, machine.public_key);
    let enrolment = JoinRequest { name, key, voter: true, may_vote: true, in_cloud: false };
    while enrolment.settled(&store.local()).is_none() {
        match enrolment.attempt(&client).await {
            Ok(_) => return,
            Err(JoinRequestError::Refused(refusal)) if refusal.is_transient() => {
                Sleep::after(RETRY).await;
            }
            Err(_) => Sleep::after(TAKEN).await,
        }
    }
}

/// Registers a joining machine.
pub(super) async fn give_place(
    cluster: Cluster,
    node: u16,
    machine: MachineIdentity,
) -> Result<JoinResponse, String> {
    let store =
        cluster.store(node).ok_or("this machine cannot accept join requests; contact a voter")?;
    let id = cluster.census().standing(node).and_then(BootstrapState::cluster);
    let id = id.ok_or("this machine cannot accept join requests; contact a voter")?;
    let handle: Arc<dyn StoreHandle> = store;
    let pipeline = api_client::pipeline(&cluster, node, handle);
    let client: SharedClient = Arc::new(LocalClient::new(pipeline, &machine.name));
    let (name, key) = (machine.name, machine.public_key);
    let enrolment = JoinRequest { name, key, voter: false, may_vote: true, in_cloud: false };
    let pods = enrolment.attempt(&client).await.map_err(|error| error.to_string())?;
    let (authority_pem, voters) = (String::new(), Vec::new());
    Ok(JoinResponse { cluster: id, authority_pem, pods, voters })
}
