//! What a node does when it gets power: open the store on its disk, join or found the cluster, serve.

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

/// How long a node waits before it opens a store again that would not open.
const RETRY: Duration = Duration::from_secs(1);

/// Between two keys: so often that faults meet rotations.
const KEY_LIFE: Duration = Duration::from_secs(10);

/// Starts everything that belongs to a life.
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
            // Nobody speaks to the store of a machine that is no member.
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

/// What the node program runs beside the store.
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

/// Gives the cluster keys for tokens, as every voter does, so that its pods have what pods have. Nobody asks for a token here, so it does
/// not matter what the keys are.
async fn give_keys(store: SimStore) {
    while !tokens::are_given(&store.local()) {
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

/// Who has no key yet gets its first, over what it has written in the clear.
async fn rotate(store: SimStore) {
    loop {
        Sleep::after(KEY_LIFE).await;
        if store.status().stopped.is_some() {
            return;
        }
        // A disk that is full takes it the next time.
        let _ = store.rotate_key(0, 0).await;
    }
}

fn random(bytes: &mut [u8]) -> std::io::Result<()> {
    executor::with(|core| bytes.fill_with(|| core.below(256) as u8));
    Ok(())
}

/// Opens the store, again and again while the disk has no room for it. A store that will not open for another reason
/// although the others are well is a finding.
async fn open(cluster: &Cluster, life: Incarnation) -> Option<SimStore> {
    let disk = cluster.disk(life.node)?;
    let mut config = Config::new(cluster.member(life.node));
    config.bugs = cluster.setup.mistakes.store;
    config.log = cluster.setup.log_limits;
    let begins_seconds = life.node.is_multiple_of(2).then_some(0);
    config.encryption = cluster.setup.encrypts.then_some(Encryption { random, begins_seconds });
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

/// A blank member founds the cluster with the others; the same set from everyone.
async fn found(cluster: &Cluster, store: &SimStore) {
    while store.status().role == Role::Blank && cluster.founding() {
        if store.initialise(cluster.members()).await.is_ok() {
            return;
        }
        Sleep::after(RETRY).await;
    }
}
