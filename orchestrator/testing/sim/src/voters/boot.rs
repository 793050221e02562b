//! A simulated machine in the simulation of voter (control-plane machine) selection. It registers, replicates the store once it is added to
//! Raft, and runs the controllers when it is elected leader.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use openraft::rt::AsyncRuntime;
use podium_api::User;
use podium_store::{MemberId, Role, StoreHandle};
use podium_types::kind::resources;
use serde_json::{Value, json};

use super::{FOUNDERS, founders, key_of};
use crate::api_client::{ApiClient, Request};
use crate::cluster::{Cluster, SimStore};
use crate::executor::Incarnation;
use crate::heartbeat::{Heartbeats, name_of};
use crate::leader;
use crate::network::Work;
use crate::runtime::{SimRuntime, Sleep, spawn, spawn_in};

/// Retry interval.
const AGAIN: Duration = Duration::from_secs(2);

/// Starts everything beside the store.
pub(crate) async fn begin(cluster: &Cluster, node: u16, store: &SimStore) {
    let is_founder =
        || node <= FOUNDERS && store.status().role == Role::Blank && cluster.founding();
    while is_founder() && store.initialise(founders(cluster)).await.is_err() {
        Sleep::after(AGAIN).await;
    }
    let pulse = Heartbeats::default();
    cluster.hear_with(node, &pulse);
    drop(spawn(pulse.clone().beat(cluster.clone(), node)));
    drop(spawn(leader::run(cluster.clone(), node, store.clone(), pulse)));
    drop(spawn(register(cluster.clone(), node)));
    drop(spawn(notice(cluster.clone(), node, store.clone())));
}

/// Creates the Machine and Node if they are missing.
async fn register(cluster: Cluster, node: u16) {
    let access = ApiClient::new(cluster, node, User::admin());
    let name = name_of(node);
    let machine = json!({
        "apiVersion": "podium.dev/v1", "kind": "Machine", "metadata": {"name": name},
        "spec": {"identityKey": STANDARD.encode(key_of(node)), "voting": "Allowed"},
    });
    access.insist(Request::Create { resource: resources::MACHINES, object: machine }).await;
    access.ensure_node(&name, node_object(&name)).await;
}

fn node_object(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Node", "metadata": {"name": name},
        "status": {
            "capacity": {"memory": "4Gi"},
            "conditions": [{"type": "Ready", "status": "True", "reason": "KubeletReady"}],
        },
    })
}

/// Wipes and restarts the machine after its removal, or after a recovery without it.
async fn notice(cluster: Cluster, node: u16, store: SimStore) {
    let me = cluster.member(node);
    loop {
        Sleep::after(AGAIN).await;
        let status = store.status();
        let was_member = status.membership.members.contains_key(&me);
        if status.role == Role::Superseded || (was_member && has_left(&cluster, node, me).await) {
            drop(spawn_in(Incarnation::HARNESS, begin_anew(cluster.clone(), node)));
            return;
        }
    }
}

/// Returns whether the leader has removed this member.
async fn has_left(cluster: &Cluster, node: u16, me: MemberId) -> bool {
    let Some(leader) = cluster.leader().filter(|leader| *leader != node) else { return false };
    let there = cluster.clone();
    let work: Work<Option<bool>> = Arc::new(move || {
        let store = there.store(leader);
        Box::pin(async move {
            let store = store?;
            // Only a committed removal counts.
            store.read().await.ok()?;
            Some(store.status().membership.members.contains_key(&me))
        })
    });
    let exchange = cluster.network().exchange(node, leader, work);
    matches!(SimRuntime::timeout(AGAIN * 5, exchange).await, Ok(Ok(Some(false))))
}

async fn begin_anew(cluster: Cluster, node: u16) {
    tracing::info!(node, "is no member any more");
    cluster.crash(node);
    Sleep::after(Duration::from_secs(1)).await;
    if cluster.life(node).is_none() {
        cluster.forget_store(node);
        cluster.boot(node);
    }
}
