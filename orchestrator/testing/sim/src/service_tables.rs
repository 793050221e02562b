//! Simulated Service forwarding tables (kube-proxy), for checking that a terminating pod is stopped only after no node routes to it
//! (endpoint draining).
//!
//! Each node applies EndpointSlices with a delay and reports its revision in heartbeats ([`crate::heartbeat`]). The production
//! `podium_controllers::networking::endpoint_draining` decides when a pod may be stopped, and no live node may still route to it then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::FutureExt;
use podium_controllers::networking::endpoint_draining::{
    EndpointState, PodEndpoints, ProxyRevisions, is_dead,
};
use podium_std_ext::MutexExt as _;
use podium_store::{Record, StoreHandle, View, Watch, WatchError};
use podium_types::k8s::api::core::v1::{Node, Pod};
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey};
use serde_json::Value;

use crate::agent::drawn;
use crate::cluster::{Cluster, SimStore};
use crate::consistency::Violation;
use crate::heartbeat::name_of;
use crate::runtime::Sleep;

/// Poll interval of a draining pod; shorter than the heartbeat interval.
const LOOK: Duration = Duration::from_millis(50);
const RETRY: Duration = Duration::from_millis(500);

/// For each EndpointSlice, its revision and the UIDs of the pods that it routes to.
type SliceEndpoints = BTreeMap<Arc<str>, (u64, Arc<BTreeSet<String>>)>;

/// One node's Service forwarding table, and the revisions that its peers' tables have reached. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct ServiceTables(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    offered: SliceEndpoints,
    programmed: u64,
    tables: ProxyRevisions,
    /// The nodes that are not declared dead.
    living: BTreeSet<String>,
}

impl ServiceTables {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock_unpoisoned()
    }

    /// Returns the revision of this node's table.
    pub(crate) fn programmed(&self) -> u64 {
        self.state().programmed
    }

    /// Records a peer's table revision.
    pub(crate) fn told(&self, node: &str, revision: u64) {
        self.state().tables.record_revision(node, revision);
    }

    /// Applies EndpointSlices to the table until the node crashes.
    pub(crate) async fn follow_slices(self, node: u16, store: SimStore) {
        loop {
            let Ok((view, mut watch)) = begin(&store, resources::ENDPOINT_SLICES).await else {
                return;
            };
            let prefix = ObjectKey::prefix(&resources::ENDPOINT_SLICES, None);
            let all = view.range(&prefix);
            let mut wanted: SliceEndpoints =
                all.map(|slice| (slice.key.clone(), offered_by(slice))).collect();
            let end = loop {
                let revision = watch.progress().0;
                Sleep::after(drawn(1, 40)).await;
                self.program(node, wanted.clone(), revision);
                if let Err(end) = take(&mut watch, &mut wanted).await {
                    break end;
                }
            };
            if end == WatchError::Closed {
                return;
            }
        }
    }

    fn program(&self, node: u16, offered: SliceEndpoints, revision: u64) {
        let mut state = self.state();
        state.offered = offered;
        state.programmed = revision;
        state.tables.record_revision(&name_of(node), revision);
    }

    /// Tracks the Nodes until this node crashes. Nodes are never deleted here.
    pub(crate) async fn follow_nodes(self, store: SimStore) {
        loop {
            let Ok((view, mut watch)) = begin(&store, resources::NODES).await else { return };
            for node in view.range(&ObjectKey::prefix(&resources::NODES, None)) {
                self.observe(node);
            }
            let end = loop {
                match watch.next().await {
                    Ok(event) => event.record.iter().for_each(|node| self.observe(node)),
                    Err(end) => break end,
                }
            };
            if end == WatchError::Closed {
                return;
            }
        }
    }

    fn observe(&self, record: &Record) {
        let Some(key) = ObjectKey::parse(&record.key) else { return };
        let Ok(node) = serde_json::from_slice::<Node>(&record.value) else { return };
        let mut state = self.state();
        state.tables.observe(&key.name, Some(&node));
        if is_dead(&node) {
            state.living.remove(&key.name);
        } else {
            state.living.insert(key.name);
        }
    }

    /// Waits until the pod is drained and may be stopped.
    pub(crate) async fn withdrawn(&self, cluster: &Cluster, store: &SimStore, pod: &Pod) {
        let (view, revision) = loop {
            let view = store.local();
            match offer(&view, pod) {
                EndpointState::Absent => return,
                EndpointState::Open => Sleep::after(LOOK).await,
                EndpointState::Withdrawn(revision) => break (view, revision),
            }
        };
        while self.state().tables.min_revision() < revision {
            Sleep::after(LOOK).await;
        }
        self.judge(cluster, &view, pod.metadata.uid.as_deref().unwrap_or_default(), revision);
    }

    /// Reports any node that still routes to the pod through a slice older than `withdrawn`. Newly created and deleted Services are exempt.
    fn judge(&self, cluster: &Cluster, view: &View, pod: &str, withdrawn: u64) {
        let living = self.state().living.clone();
        for node in cluster.numbers().into_iter().filter(|node| living.contains(&name_of(*node))) {
            let Some(pulse) = cluster.pulse(node) else { continue };
            let old = pulse.tables().state().offered.iter().find_map(|(slice, (had, offered))| {
                let is = view.get(slice).filter(|_| *had < withdrawn && offered.contains(pod))?;
                Some(format!(
                    "{slice} as of revision {had}, which is at {} by now",
                    is.mod_revision.0
                ))
            });
            if let Some(old) = old {
                let what = format!(
                    "pod {pod} is told to end as of revision {withdrawn}, and node {node} sends it connections by {old}"
                );
                cluster.ledger().accuse(Violation::Rule(what));
            }
        }
    }
}

/// Returns the pod's endpoint state in the current slices.
fn offer(view: &View, pod: &Pod) -> EndpointState {
    let prefix = |resource| ObjectKey::prefix(&resource, pod.metadata.namespace.as_deref());
    let mut offers = PodEndpoints::new(pod);
    for slice in view.range(&prefix(resources::ENDPOINT_SLICES)) {
        offers.observe(&slice.key, slice.mod_revision.0, Some(&slice.value));
    }
    offers.verdict(view.range(&prefix(resources::SERVICES)).map(|service| &*service.value))
}

/// Lists and watches a resource, waiting for a lagging replica to catch up.
async fn begin(store: &SimStore, resource: GroupResource) -> Result<(View, Watch), WatchError> {
    let prefix = ObjectKey::prefix(&resource, None);
    loop {
        if let Ok(view) = store.read().await
            && let Ok(watch) = store.watch(&prefix, view.revision())
        {
            return Ok((view, watch));
        }
        if store.status().stopped.is_some() {
            return Err(WatchError::Closed);
        }
        Sleep::after(RETRY).await;
    }
}

/// Waits for an EndpointSlice change, and applies it and all other queued changes to `wanted`.
async fn take(watch: &mut Watch, wanted: &mut SliceEndpoints) -> Result<(), WatchError> {
    let mut next = Some(watch.next().await);
    while let Some(event) = next {
        let event = event?;
        match &event.record {
            Some(slice) => drop(wanted.insert(slice.key.clone(), offered_by(slice))),
            None => drop(wanted.remove(&event.key)),
        }
        next = watch.next().now_or_never();
    }
    Ok(())
}

fn offered_by(record: &Record) -> (u64, Arc<BTreeSet<String>>) {
    let slice: Value = serde_json::from_slice(&record.value).unwrap_or_default();
    let endpoints = slice["endpoints"].as_array().into_iter().flatten();
    let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);
    let uid = |endpoint: &Value| Some(endpoint["targetRef"]["uid"].as_str()?.to_owned());
    (record.mod_revision.0, Arc::new(ready.filter_map(uid).collect()))
}
