//! Endpoint draining: delays the shutdown of a terminating pod until no node sends it new connections. Each node
//! reports in its heartbeats ([`crate::heartbeat`]) up to which revision its Service rules are programmed.
//! [`podium_controllers::networking::endpoint_draining`] has the decision logic.
//!
//! ```text
//!  services, gateway ───────► local progress ── rate-limited ────────────────► each voter
//!  agent ◄──── drained ────── local progress ◄── cluster-wide, while a pod waits ───┘
//! ```
//!
//! Every voter (control-plane machine) tracks all nodes and responds, so losing one voter does not block draining.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use podium_controllers::networking::endpoint_draining::{
    EndpointState, PodEndpoints, ProxyRevisions,
};
use podium_std_ext::MutexExt as _;
use podium_store::StoreHandle;
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::{Node, Pod};
use podium_types::kind::resources;
use podium_types::time::InstantExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::informer::{Id, Informer, InformerEvent, with_deletions};
use crate::machine_directory::MachineDirectory;

/// Minimum interval between a node's progress reports, multiplied by the number of machines. 3,000 nodes thus send a
/// voter at most 33,000 reports a second, while three nodes barely wait. Larger clusters report only with heartbeats.
const PAUSE_EACH: Duration = Duration::from_micros(30);

/// A node's report of the revision up to which its Service rules are programmed. The order of fields is part of the
/// format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainStatus {
    /// The store revision programmed into the node's service table.
    pub programmed: u64,
    /// Number of the node's terminating pods that are waiting for all nodes to remove their endpoints.
    pub waiting: u32,
}

/// The revisions programmed into the parts of a node's data plane. The node's progress is the lower one.
struct ProgrammedRevisions {
    services: u64,
    gateway: u64,
}

/// Tracks up to which revision the Service rules are programmed, on this node and on all nodes.
pub struct DrainProgress {
    name: String,
    machines: watch::Receiver<MachineDirectory>,
    status: watch::Sender<DrainStatus>,
    revisions: watch::Sender<ProgrammedRevisions>,
    /// The revision that each node has programmed. Only voters receive these reports.
    node_revisions: Mutex<ProxyRevisions>,
    cluster_revision: watch::Sender<u64>,
}

impl DrainProgress {
    /// Creates the tracker for the named node.
    pub fn new(name: &str, machines: watch::Receiver<MachineDirectory>) -> Arc<Self> {
        Arc::new(Self {
            name: name.to_owned(),
            machines,
            status: watch::Sender::default(),
            revisions: watch::Sender::new(ProgrammedRevisions { services: 0, gateway: u64::MAX }),
            node_revisions: Mutex::default(),
            cluster_revision: watch::Sender::default(),
        })
    }

    /// Records the revision up to which this node's Service rules are programmed.
    pub fn record_service_revision(&self, revision: u64) {
        self.advance(|revisions| revisions.services = revision);
    }

    /// Records the revision up to which the gateway's endpoints are programmed. A gateway without routes is always
    /// current.
    pub fn record_gateway_revision(&self, revision: u64) {
        self.advance(|revisions| revisions.gateway = revision);
    }

    fn advance(&self, change: impl FnOnce(&mut ProgrammedRevisions)) {
        self.revisions.send_modify(|revisions| {
            change(revisions);
            let revision = revisions.services.min(revisions.gateway);
            if revision > self.status.borrow().programmed {
                self.status.send_modify(|status| status.programmed = revision);
                self.record_node_revision(&self.name, revision);
            }
        });
    }

    /// Waits until this node's Service rules have been programmed for the first time.
    pub async fn first_programmed(&self) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.revisions.subscribe().wait_for(|revisions| revisions.services > 0).await;
    }

    /// Returns the revision up to which this node's Service rules are programmed.
    pub fn local_revision(&self) -> u64 {
        self.revisions.borrow().services
    }

    /// Records the revision up to which a node reports its Service rules as programmed.
    pub fn record_node_revision(&self, node: &str, revision: u64) {
        self.update_nodes(|node_revisions| node_revisions.record_revision(node, revision));
    }

    /// Records the revision that all nodes have programmed, as reported by a voter.
    pub fn record_cluster_revision(&self, everywhere: u64) {
        self.cluster_revision.send_if_modified(|current| {
            let advanced = *current < everywhere;
            *current = everywhere.max(*current);
            advanced
        });
    }

    /// Subscribes to the revision that all nodes have programmed.
    pub fn watch_cluster_revision(&self) -> watch::Receiver<u64> {
        self.cluster_revision.subscribe()
    }

    pub(crate) fn machines(&self) -> u32 {
        u32::try_from(self.machines.borrow().len()).unwrap_or(u32::MAX)
    }

    pub(crate) fn heartbeat_stride(&self) -> u32 {
        crate::heartbeat::heartbeat_stride(self.machines.borrow().len())
    }

    /// Returns a stream of this node's progress reports, to send to one voter.
    pub fn reporter(&self) -> DrainReporter<'_> {
        let mut status = self.status.subscribe();
        status.mark_changed();
        DrainReporter { progress: self, status, next: Instant::now() }
    }

    fn update_nodes(&self, change: impl FnOnce(&mut ProxyRevisions)) {
        let everywhere = {
            // No holder of the lock can leave it half changed.
            let mut node_revisions = self.node_revisions.lock_unpoisoned();
            change(&mut node_revisions);
            node_revisions.min_revision()
        };
        self.record_cluster_revision(everywhere);
    }

    /// Tracks the set of Nodes on a voter. Never returns.
    pub async fn follow(self: Arc<Self>, store: Arc<dyn StoreHandle>) -> ! {
        let mut nodes = Informer::new(store, ObjectKey::prefix(&resources::NODES, None));
        let mut node_ids: BTreeSet<Id> = BTreeSet::new();
        loop {
            let event = nodes.next().await;
            let changed = with_deletions::<Node>(&event, node_ids.iter());
            self.update_nodes(|node_revisions| {
                for (id, node) in changed {
                    node_revisions.observe(&id.1, node.as_ref());
                    match node {
                        Some(_) => node_ids.insert(id),
                        None => node_ids.remove(&id),
                    };
                }
            });
        }
    }
}

/// One voter's subscription to this node's progress.
pub struct DrainReporter<'a> {
    progress: &'a DrainProgress,
    status: watch::Receiver<DrainStatus>,
    next: Instant,
}

impl DrainReporter<'_> {
    /// Waits for new progress, subject to the rate limit. Cancellation-safe.
    pub async fn next(&mut self) -> DrainStatus {
        sleep_until(self.next).await;
        // Cannot fail, because the sender is borrowed.
        let _ = self.status.changed().await;
        self.next =
            Instant::now().saturating_add(PAUSE_EACH.saturating_mul(self.progress.machines()));
        *self.status.borrow_and_update()
    }

    /// Returns unreported progress, if any.
    pub fn now(&mut self) -> Option<DrainStatus> {
        let status = self.status.borrow_and_update();
        status.has_changed().then(|| *status)
    }
}

/// Counts a terminating pod as waiting, until dropped. Voters send cluster-wide progress only to nodes that have such a
/// pod.
struct DrainWaiter<'a>(&'a DrainProgress);

impl<'a> DrainWaiter<'a> {
    fn new(progress: &'a DrainProgress) -> Self {
        progress.status.send_if_modified(|status| {
            status.waiting = status.waiting.saturating_add(1);
            status.waiting == 1
        });
        Self(progress)
    }
}

impl Drop for DrainWaiter<'_> {
    fn drop(&mut self) {
        self.0.status.send_if_modified(|status| {
            status.waiting = status.waiting.saturating_sub(1);
            status.waiting == 0
        });
    }
}

/// Resolves when no healthy node sends new Service connections to the pod, or immediately if no Service includes it.
pub async fn withdrawn(
    store: Arc<dyn StoreHandle>,
    progress: &DrainProgress,
    pod: ObjectKey,
    uid: &str,
) {
    let Some(object) = read_pod(&*store, &pod, uid) else { return };
    let prefix = |resource| ObjectKey::prefix(&resource, Some(&pod.namespace));
    let mut slices = Informer::new(Arc::clone(&store), prefix(resources::ENDPOINT_SLICES));
    let mut endpoints = PodEndpoints::new(&object);
    // Register early, so that progress arrives as soon as it is known.
    let mut drain_waiter = None;
    loop {
        match slices.next().await {
            InformerEvent::All(records) => {
                endpoints = PodEndpoints::new(&object);
                for record in records {
                    endpoints.observe(&record.key, record.mod_revision.0, Some(&record.value));
                }
            }
            InformerEvent::Changes(events) => {
                for event in events {
                    let value = event.record.as_ref().map(|record| &*record.value);
                    // A watch cache event has a node-specific revision that other nodes may never see, so prefer the
                    // record's.
                    let revision =
                        event.record.as_ref().map_or(event.revision, |record| record.mod_revision);
                    endpoints.observe(&event.key, revision.0, value);
                }
            }
        }
        let view = store.local();
        let services = prefix(resources::SERVICES);
        // `Open`: a Service still sends connections to the pod. `Withdrawn`: none does as of that revision.
        match endpoints.verdict(view.range(&services).map(|service| &*service.value)) {
            EndpointState::Absent => return,
            EndpointState::Open => {
                drain_waiter.get_or_insert_with(|| DrainWaiter::new(progress));
            }
            EndpointState::Withdrawn(revision) => {
                drain_waiter.get_or_insert_with(|| DrainWaiter::new(progress));
                // Cannot fail, because the sender is borrowed.
                let _ = progress
                    .watch_cluster_revision()
                    .wait_for(|programmed| *programmed >= revision)
                    .await;
                return;
            }
        }
    }
}

/// Reads the pod with this UID from the store, if it still exists.
fn read_pod(store: &dyn StoreHandle, key: &ObjectKey, uid: &str) -> Option<Pod> {
    let object: Pod = serde_json::from_slice(&store.local().get(&key.storage_key())?.value).ok()?;
    (object.metadata.uid.as_deref() == Some(uid)).then_some(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_revision_waits_for_the_gateway_and_never_decreases() {
        let progress = DrainProgress::new("n1", watch::channel(MachineDirectory::default()).1);
        let told = || progress.status.borrow().programmed;
        progress.record_service_revision(5);
        progress.record_gateway_revision(0);
        progress.record_service_revision(9);
        assert_eq!((told(), progress.local_revision()), (5, 9));
        progress.record_gateway_revision(7);
        assert_eq!(told(), 7);
        progress.record_gateway_revision(u64::MAX);
        assert_eq!(told(), 9);
    }
}
