//! Simulates a cluster with workers after bootstrap, and checks that reads, writes, failures and the replacement of workers never cause a
//! second bootstrap.
//!
//! Without a cluster or its quorum, faults are still injected and machines must keep their state.

use std::time::Duration;

use podium_bootstrap::BootstrapState;
use podium_types::ObjectKey;
use podium_types::kind::resources;

use super::nemesis::Nemesis;
use super::tenants::Tenants;
use super::{convergence, later, pick, scenario};
use crate::api_client::{ApiClient, Request};
use crate::cluster::{Cluster, FIRST_CLIENT};
use crate::consistency::Violation;
use crate::executor::{self, Incarnation};
use crate::heartbeat::name_of;
use crate::node_watch;
use crate::run::check;
use crate::runtime::{Sleep, spawn_in};
use crate::workload::Clients;

/// Mean step interval: twice that of a store run, with half as many steps.
const STEP: Duration = Duration::from_millis(440);
/// One step in this many is a fault, and as often a machine is exchanged.
const FAULT_ONE_IN: u64 = 24;
const EXCHANGE_ONE_IN: u64 = 120;
/// Downtime of a replaced machine, and the delay before its objects are deleted, by when no pod binding is pending.
const OFF: Duration = Duration::from_secs(8);
const FORGET: (Duration, Duration) = (Duration::from_secs(45), Duration::from_secs(75));

/// Runs for the duration of a store run of `steps`, and then clears all faults.
pub(crate) async fn live(cluster: &Cluster, steps: u64) -> Result<(), Violation> {
    let mut nemesis = Nemesis::sparing(cluster.clone());
    let (clients, tenants) = (Clients::new(cluster.clone()), Tenants::new(cluster.clone()));
    for _ in 0..steps / 2 {
        Sleep::after(executor::with(|core| core.between(Duration::ZERO, STEP * 2))).await;
        if executor::with(|core| core.one_in(FAULT_ONE_IN)) {
            nemesis.strike();
        } else if executor::with(|core| core.one_in(EXCHANGE_ONE_IN)) {
            exchange(cluster);
        } else if executor::with(|core| core.one_in(2)) {
            clients.act();
        } else {
            tenants.act();
        }
        node_watch::check(cluster);
        check(cluster)?;
    }
    scenario::mend(cluster).await;
    convergence::wait(cluster).await?;
    if convergence::has_cluster(cluster) {
        node_watch::settle(cluster).await?;
        node_watch::leave_lost_voter(cluster).await?;
    }
    check(cluster)
}

/// Replaces a machine's disk and deletes its old objects, unless that could lose quorum or allow a second cluster.
fn exchange(cluster: &Cluster) {
    let numbers = cluster.numbers();
    let node = numbers[pick(numbers.len())];
    if !cluster.census().may_lose(node) {
        return;
    }
    tracing::info!(node, "a machine is exchanged");
    cluster.crash(node);
    let (off, then) = executor::with(|core| {
        (core.between(Duration::ZERO, OFF), core.between(FORGET.0, FORGET.1))
    });
    let cluster = cluster.clone();
    later(off, move || {
        if cluster.life(node).is_none() && cluster.census().may_lose(node) {
            cluster.replace_disk(node);
            later(then, {
                let cluster = cluster.clone();
                move || drop(spawn_in(Incarnation::HARNESS, forget(cluster, node)))
            });
        }
        cluster.boot(node);
    });
}

/// Deletes the old Node and Machine, so that the replacement can use the name.
async fn forget(cluster: Cluster, node: u16) {
    if cluster.census().standing(node).and_then(BootstrapState::cluster).is_some() {
        return;
    }
    let access = ApiClient::new(cluster.clone(), FIRST_CLIENT + 1, podium_api::User::admin());
    // UID preconditions keep a retry from deleting the replacement's objects.
    let requests = [resources::NODES, resources::MACHINES].map(|resource| {
        let key = ObjectKey::new(resource, "", name_of(node));
        let uid = cluster
            .rules()
            .objects()
            .get(&key)
            .and_then(|object| object.pointer("/metadata/uid")?.as_str().map(str::to_owned));
        uid.map(|uid| Request::Delete {
            key,
            uid: Some(uid),
            grace_seconds: None,
            propagation: None,
        })
    });
    for request in requests.into_iter().flatten() {
        access.insist(request).await;
    }
}
