//! A pod that ends waits here until no node sends it new connections. What that takes is decided in
//! [`podium_controllers::endpoint_draining`]; how far tables are travels on the sessions of beats ([`crate::heartbeat`]).
//!
//! ```text
//!  services, gateway ───────► Progress ── at once, but seldom enough ──► Progress of each voter
//!  agent ◄──── withdrawn ──── Progress ◄── everywhere, while a pod waits ────────┘
//! ```
//!
//! All voters hear all nodes, and all of them answer: while one is lost, another's word is as good.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use podium_controllers::endpoint_draining::{EndpointState, PodEndpoints, ProxyRevisions};
use podium_store::StoreHandle;
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::{Node, Pod};
use podium_types::kind::resources;
use podium_types::time::InstantExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::informer::{Id, Informer, InformerEvent, with_gone};
use crate::machine_directory::MachineDirectory;

/// For each machine of the cluster, a node pauses this long before it tells a voter more: 3,000 nodes together tell it 33,000 times
/// a second at most, and three do not wait at all. More tell it only with their beats.
const PAUSE_EACH: Duration = Duration::from_micros(30);

/// What a node tells of itself. The order of fields is the format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainStatus {
    /// Its service table holds what the store does at this revision.
    pub programmed: u64,
    /// How many of its pods wait to hear how far all tables are.
    pub waiting: u32,
}

/// How far service tables are: this node's own, and all of them.
pub struct DrainProgress {
    name: String,
    machines: watch::Receiver<MachineDirectory>,
    own: watch::Sender<DrainStatus>,
    /// How far the service table is, and how far the gateway; the node is as far as both are.
    parts: watch::Sender<[u64; 2]>,
    /// As nodes tell a voter; on others they tell nothing, and nothing follows from it.
    tables: Mutex<ProxyRevisions>,
    everywhere: watch::Sender<u64>,
}

impl DrainProgress {
    /// Of the node of this name, among these machines.
    pub fn new(name: &str, machines: watch::Receiver<MachineDirectory>) -> Arc<Self> {
        Arc::new(Self {
            name: name.to_owned(),
            machines,
            own: watch::Sender::default(),
            parts: watch::Sender::new([0, u64::MAX]),
            tables: Mutex::default(),
            everywhere: watch::Sender::default(),
        })
    }

    /// This node's service table holds what the store does at this revision.
    pub fn programmed(&self, revision: u64) {
        self.advance(|[services, _]| *services = revision);
    }

    /// This node's gateway has the endpoints of this revision; one without routes has those of all.
    pub fn routed(&self, revision: u64) {
        self.advance(|[_, gateway]| *gateway = revision);
    }

    fn advance(&self, change: impl FnOnce(&mut [u64; 2])) {
        self.parts.send_modify(|parts| {
            change(parts);
            let revision = parts[0].min(parts[1]);
            if revision > self.own.borrow().programmed {
                self.own.send_modify(|own| own.programmed = revision);
                self.told(&self.name, revision);
            }
        });
    }

    /// Returns when the service table has been programmed once.
    pub async fn first_programmed(&self) {
        // The sender is in what is borrowed.
        let _ = self.parts.subscribe().wait_for(|[services, _]| *services > 0).await;
    }

    /// How far this node's service table is.
    pub fn own(&self) -> u64 {
        self.parts.borrow()[0]
    }

    /// A node has told how far its table is.
    pub fn told(&self, node: &str, revision: u64) {
        self.change(|tables| tables.told(node, revision));
    }

    /// A voter has told how far all tables are.
    pub fn heard(&self, everywhere: u64) {
        self.everywhere.send_if_modified(|known| {
            let is_news = *known < everywhere;
            *known = everywhere.max(*known);
            is_news
        });
    }

    /// How far all tables are, as it becomes known here.
    pub fn everywhere(&self) -> watch::Receiver<u64> {
        self.everywhere.subscribe()
    }

    pub(crate) fn machines(&self) -> u32 {
        u32::try_from(self.machines.borrow().len()).unwrap_or(u32::MAX)
    }

    pub(crate) fn beats_apart(&self) -> u32 {
        crate::heartbeat::beats_apart(self.machines.borrow().len())
    }

    /// What one voter is to be told.
    pub fn news(&self) -> DrainReporter<'_> {
        let mut own = self.own.subscribe();
        own.mark_changed();
        DrainReporter { progress: self, own, next: Instant::now() }
    }

    fn change(&self, change: impl FnOnce(&mut ProxyRevisions)) {
        let everywhere = {
            // No holder of the lock can leave it half changed.
            let mut tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
            change(&mut tables);
            tables.everywhere()
        };
        self.heard(everywhere);
    }

    /// Follows which nodes there are, on a voter; never returns.
    pub async fn follow(self: Arc<Self>, store: Arc<dyn StoreHandle>) -> ! {
        let mut nodes = Informer::new(store, ObjectKey::prefix(&resources::NODES, None));
        let mut known: BTreeSet<Id> = BTreeSet::new();
        loop {
            let news = nodes.next().await;
            let changed = with_gone::<Node>(&news, known.iter());
            self.change(|tables| {
                for (id, node) in changed {
                    tables.observe(&id.1, node.as_ref());
                    match node {
                        Some(_) => known.insert(id),
                        None => known.remove(&id),
                    };
                }
            });
        }
    }
}

/// A voter's place in what this node tells.
pub struct DrainReporter<'a> {
    progress: &'a DrainProgress,
    own: watch::Receiver<DrainStatus>,
    next: Instant,
}

impl DrainReporter<'_> {
    /// Waits until there is something new, and for its turn. Safe to cancel: nothing is lost.
    pub async fn next(&mut self) -> DrainStatus {
        sleep_until(self.next).await;
        // The sender is in what is borrowed.
        let _ = self.own.changed().await;
        self.next =
            Instant::now().saturating_add(PAUSE_EACH.saturating_mul(self.progress.machines()));
        *self.own.borrow_and_update()
    }

    /// What is new, if anything is.
    pub fn now(&mut self) -> Option<DrainStatus> {
        let own = self.own.borrow_and_update();
        own.has_changed().then(|| *own)
    }
}

/// A pod that waits. Voters tell how far all tables are only to nodes that have one.
struct DrainWaiter<'a>(&'a DrainProgress);

impl<'a> DrainWaiter<'a> {
    fn new(progress: &'a DrainProgress) -> Self {
        progress.own.send_if_modified(|own| {
            own.waiting = own.waiting.saturating_add(1);
            own.waiting == 1
        });
        Self(progress)
    }
}

impl Drop for DrainWaiter<'_> {
    fn drop(&mut self) {
        self.0.own.send_if_modified(|own| {
            own.waiting = own.waiting.saturating_sub(1);
            own.waiting == 0
        });
    }
}

/// Returns when no living node sends new connections of a Service to the pod; at once if no Service has it.
pub async fn withdrawn(
    store: Arc<dyn StoreHandle>,
    progress: &DrainProgress,
    pod: ObjectKey,
    uid: &str,
) {
    let Some(object) = read(&*store, &pod, uid) else { return };
    let prefix = |resource| ObjectKey::prefix(&resource, Some(&pod.namespace));
    let mut slices = Informer::new(Arc::clone(&store), prefix(resources::ENDPOINT_SLICES));
    let mut offers = PodEndpoints::new(&object);
    // Told early, so that the answer comes as soon as there is one.
    let mut waiting = None;
    loop {
        match slices.next().await {
            InformerEvent::All(records) => {
                offers = PodEndpoints::new(&object);
                for record in records {
                    offers.observe(&record.key, record.mod_revision.0, Some(&record.value));
                }
            }
            InformerEvent::Changes(events) => {
                for event in events {
                    let value = event.record.as_ref().map(|record| &*record.value);
                    // A mirror's event is of the revision that its node was told, which other nodes may never be.
                    let revision =
                        event.record.as_ref().map_or(event.revision, |it| it.mod_revision);
                    offers.observe(&event.key, revision.0, value);
                }
            }
        }
        let (view, services) = (store.local(), prefix(resources::SERVICES));
        match offers.verdict(view.range(&services).map(|service| &*service.value)) {
            EndpointState::Absent => return,
            EndpointState::Open => {
                waiting.get_or_insert_with(|| DrainWaiter::new(progress));
            }
            EndpointState::Withdrawn(revision) => {
                waiting.get_or_insert_with(|| DrainWaiter::new(progress));
                // The sender is in what is borrowed.
                let _ = progress.everywhere().wait_for(|all| *all >= revision).await;
                return;
            }
        }
    }
}

/// The pod as the store has it, if it is still there.
fn read(store: &dyn StoreHandle, key: &ObjectKey, uid: &str) -> Option<Pod> {
    let object: Pod = serde_json::from_slice(&store.local().get(&key.storage_key())?.value).ok()?;
    (object.metadata.uid.as_deref() == Some(uid)).then_some(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_no_further_than_its_gateway_and_never_goes_back() {
        let progress = DrainProgress::new("n1", watch::channel(MachineDirectory::default()).1);
        let told = || progress.own.borrow().programmed;
        progress.programmed(5);
        progress.routed(0);
        progress.programmed(9);
        assert_eq!((told(), progress.own()), (5, 9));
        progress.routed(7);
        assert_eq!(told(), 7);
        progress.routed(u64::MAX);
        assert_eq!(told(), 9);
    }
}
