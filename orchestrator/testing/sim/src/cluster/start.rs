//! Simulated node startup: opens the store, bootstraps or joins the cluster, and serves.

use std::sync::Arc;
use std::time::Duration;

use podium_api::User;
use podium_api::authentication::tokens;
use podium_store::{
    Config, Encryption, Guard, Operation, Role, Store, StoreError, StoreHandle, Transaction,
    TransactionId,
};

use super::{Cluster, SimStore, WorkloadKind, audit};
use crate::agent;
use crate::api_client::ApiClient;
use crate::bootstrap;
use crate::consistency::Violation;
use crate::csi_drivers;
use crate::executor::{self, Incarnation};
use crate::heartbeat::{Heartbeats, name_of};
use crate::leader;
use crate::network::adapter::NodeTransport;
use crate::runtime::{Sleep, spawn, spawn_in};
use crate::upgrade;
use crate::voters;

/// Retry delay after the store fails to open.
const RETRY: Duration = Duration::from_secs(1);

/// Key rotation interval, short enough for faults to hit rotations.
const KEY_LIFE: Duration = Duration::from_secs(10);

/// Starts all tasks of one boot.
pub(super) fn start(cluster: Cluster, life: Incarnation) {
    drop(spawn_in(life, async move { run(cluster, life).await }));
}

async fn run(cluster: Cluster, life: Incarnation) {
    let Some(store) = open(&cluster, life).await else { return };
    if cluster.setup.encrypts {
        drop(spawn(rotate(store.clone())));
    }
    match cluster.setup.load {
        WorkloadKind::Forming => {
            // A worker's store receives no Raft messages.
            if !bootstrap::boot::run(&cluster, life, &store).await {
                return;
            }
            cluster.install(life, &store);
            drop(spawn(bootstrap::boot::take_place(cluster.clone(), life.node, store.clone())));
        }
        WorkloadKind::Store
        | WorkloadKind::Orchestrator
        | WorkloadKind::Workloads
        | WorkloadKind::Tenants
        | WorkloadKind::Claims => {
            cluster.install(life, &store);
            found(&cluster, &store).await;
        }
        WorkloadKind::Upgrade => {
            cluster.install(life, &store);
            found(&cluster, &store).await;
            upgrade::boot::begin(&cluster, life.node, &store);
        }
        WorkloadKind::Voters => {
            cluster.install(life, &store);
            voters::boot::begin(&cluster, life.node, &store).await;
        }
    }
    if cluster.setup.load.runs_pods() {
        orchestrate(&cluster, life.node, &store);
    }
    audit::audit(cluster, life.node, store).await;
}

/// Starts the node daemon's components on top of the store.
fn orchestrate(cluster: &Cluster, node: u16, store: &SimStore) {
    let pulse = Heartbeats::default();
    cluster.hear_with(node, &pulse);
    drop(spawn(pulse.clone().beat(cluster.clone(), node)));
    drop(spawn(pulse.tables().clone().follow_slices(node, store.clone())));
    drop(spawn(pulse.tables().clone().follow_nodes(store.clone())));
    drop(spawn(leader::run(cluster.clone(), node, store.clone(), pulse)));
    drop(spawn(give_keys(store.clone())));
    if let Some(host) = cluster.host(node) {
        let name = name_of(node);
        let user = User::system(&format!("node:{name}"));
        let access = ApiClient::new(cluster.clone(), node, user);
        if cluster.setup.load == WorkloadKind::Claims {
            drop(spawn(csi_drivers::open(cluster.clone(), name.clone(), access.clone())));
            drop(spawn(agent::disks::keep(cluster.clone(), node, host.clone())));
        }
        drop(spawn(agent::run(name, host, store.clone(), access)));
    }
}

/// Stores placeholder token signing keys, so that pods get their usual volumes. No token is ever requested.
async fn give_keys(store: SimStore) {
    while !tokens::are_enabled(&store.local()) {
        let transaction = Transaction {
            id: TransactionId(u128::from_be_bytes(*b"keys for tokens.")),
            guards: vec![Guard::Absent(tokens::KEY.into())],
            operations: vec![Operation::Put { key: tokens::KEY.into(), value: "{}".into() }],
        };
        if store.submit(transaction).await.is_ok() {
            return;
        }
        Sleep::after(RETRY).await;
    }
}

/// Rotates the store key periodically. The first rotation encrypts a plaintext store.
async fn rotate(store: SimStore) {
    loop {
        Sleep::after(KEY_LIFE).await;
        if store.status().stopped.is_some() {
            return;
        }
        // On a full disk, the next rotation retries.
        let _ = store.rotate_key(0, 0).await;
    }
}

fn random(bytes: &mut [u8]) -> std::io::Result<()> {
    executor::with(|core| bytes.fill_with(|| core.below(256) as u8));
    Ok(())
}

/// Opens the store, retrying while the disk is full. Any other failure in a healthy cluster is a violation.
async fn open(cluster: &Cluster, life: Incarnation) -> Option<SimStore> {
    let disk = cluster.disk(life.node)?;
    let mut config = Config::new(cluster.member(life.node));
    config.log = cluster.setup.log_limits;
    let begins_seconds = life.node.is_multiple_of(2).then_some(0);
    config.encryption = cluster.setup.encrypts.then_some(Encryption { random, begins_seconds });
    config.offers = config.supports;
    cluster.versions().apply(life.node, &mut config);
    let serving = cluster.clone();
    let stores = Arc::new(move |member| serving.serve(member));
    loop {
        let transport =
            NodeTransport::new(cluster.network().clone(), config.member, stores.clone());
        match Store::open(config.clone(), Arc::new(disk.clone()), Arc::new(transport)).await {
            Ok(store) => return Some(Arc::new(store)),
            Err(StoreError::Disk { .. } | StoreError::DiskFull { .. }) => Sleep::after(RETRY).await,
            Err(error) => {
                let what = format!("node {} cannot open its store: {error}", life.node);
                cluster.ledger().accuse(Violation::Rule(what));
                return None;
            }
        }
    }
}

/// Bootstraps the cluster from a blank member, with the same member set on every node.
async fn found(cluster: &Cluster, store: &SimStore) {
    while store.status().role == Role::Blank && cluster.founding() {
        if store.initialise(cluster.members()).await.is_ok() {
            return;
        }
        Sleep::after(RETRY).await;
    }
}
