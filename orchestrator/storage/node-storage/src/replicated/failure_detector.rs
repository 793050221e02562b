//! Tells the replicated volume driver which nodes are down. It judges other nodes by their Ready condition, and uses
//! heartbeats with the control plane to detect that this node is itself partitioned.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use podium_announce::quorum_contact::majority_silence;
use podium_api::client::SharedClient;
use podium_std_ext::MutexExt as _;
use podium_store::StoreHandle;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::core::namespace::EvictionDelays;
use podium_types::namespace::SYSTEM;
use podium_types::object::{annotation, list_at};
use podium_uplink::heartbeat::HeartbeatTable;
use podium_uplink::machine_directory::MachineDirectory;
use tokio::sync::watch;
use tokio::time::Instant;

/// The interval for polling Node readiness from the API, since a worker's cache lacks it. Only nodes that a volume
/// waits for are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum age of a usable readiness result.
const RESULT_TTL: Duration = Duration::from_secs(20);

/// Tracks the reachability of this node and of its replication peers.
pub struct Reachability {
    state: Arc<dyn StoreHandle>,
    client: SharedClient,
    directory: watch::Receiver<MachineDirectory>,
    /// The node's heartbeat table and start time; set once heartbeats start.
    heartbeats: Arc<OnceLock<(Arc<HeartbeatTable>, Instant)>>,
    peers: Mutex<BTreeMap<String, PeerState>>,
}

struct PeerState {
    polled_at: Instant,
    /// The last time the node was reported NotReady; `None` if it has been Ready since.
    not_ready_at: Option<Instant>,
}

impl Reachability {
    pub fn new(
        state: Arc<dyn StoreHandle>,
        client: SharedClient,
        directory: watch::Receiver<MachineDirectory>,
        heartbeats: Arc<OnceLock<(Arc<HeartbeatTable>, Instant)>>,
    ) -> Self {
        Self { state, client, directory, heartbeats, peers: Mutex::default() }
    }

    /// How long this node keeps its pods after the leader has declared it dead.
    pub(super) fn eviction_grace(&self) -> Duration {
        self.read_eviction_grace().unwrap_or_default()
    }

    /// Returns `None` until heartbeats have started and `kube-system` is cached.
    fn read_eviction_grace(&self) -> Option<Duration> {
        let key = ObjectKey::of_namespace(SYSTEM).storage_key();
        let system = serde_json::from_slice(&self.state.local().get(&key)?.value).ok()?;
        let delay = EvictionDelays::read(|key| annotation(&system, key)).stateful;
        let (heartbeats, _) = self.heartbeats.get()?;
        Some(heartbeats.timings().eviction_grace(delay))
    }

    /// Returns whether a majority of the control-plane machines has been unreachable for so long that, if they are
    /// running, they are evicting this node's pods.
    pub(super) fn is_partitioned(&self) -> bool {
        let Some((heartbeats, started)) = self.heartbeats.get() else { return false };
        let directory = self.directory.borrow();
        let voters = directory.iter().filter(|(_, entry)| entry.voter);
        let silence =
            majority_silence(voters.map(|(name, _)| heartbeats.time_since_contact(name)).collect());
        silence.min(started.elapsed())
            >= heartbeats.timings().heartbeat_timeout.saturating_add(self.eviction_grace())
    }

    /// Returns whether the node was NotReady at the last poll. Does not wait for a refresh.
    pub(super) fn is_down(self: &Arc<Self>, node: &str) -> bool {
        let mut peers = self.peers();
        peers.retain(|_, peer| peer.polled_at.elapsed() < RESULT_TTL);
        let not_ready_at = peers.get(node).and_then(|peer| peer.not_ready_at);
        if peers.get(node).is_none_or(|peer| peer.polled_at.elapsed() >= POLL_INTERVAL) {
            peers.insert(node.to_owned(), PeerState { polled_at: Instant::now(), not_ready_at });
            podium_tasks::spawn(Arc::clone(self).poll_node(node.to_owned()));
        }
        not_ready_at.is_some_and(|time| time.elapsed() < RESULT_TTL)
    }

    async fn poll_node(self: Arc<Self>, node: String) {
        let key = ObjectKey::new(resources::NODES, "", node.as_str());
        let Ok(Ok(object)) = tokio::time::timeout(POLL_INTERVAL, self.client.get(&key)).await
        else {
            return;
        };
        let object = object.unwrap_or_default();
        let mut conditions = list_at(&object, &["status", "conditions"]).iter();
        let is_ready = conditions
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
        if let Some(peer) = self.peers().get_mut(&node) {
            peer.not_ready_at = (!is_ready).then(Instant::now);
        }
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<String, PeerState>> {
        // Lock poisoning is harmless: no holder can leave the map inconsistent.
        self.peers.lock_unpoisoned()
    }
}
