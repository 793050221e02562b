//! Who is away: other nodes, by the cluster's word, and this one, by what it hears.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use podium_announce::quorum_contact::silence_of_most;
use podium_api::client::SharedClient;
use podium_store::StoreHandle;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::core::namespace::{NODE_EVICTION_SECONDS, parse_eviction_delay};
use podium_types::namespace::SYSTEM;
use podium_types::object::{annotation, list_at};
use podium_uplink::heartbeat::HeartbeatTable;
use podium_uplink::machine_directory::MachineDirectory;
use tokio::sync::watch;
use tokio::time::Instant;

/// A worker's part of the state does not say whether others are Ready, so the API is asked: only about nodes that a volume waits for,
/// and this often.
const ASK: Duration = Duration::from_secs(5);
/// An older answer says nothing.
const BELIEVE: Duration = Duration::from_secs(20);

/// See the module.
pub struct Reachability {
    state: Arc<dyn StoreHandle>,
    client: SharedClient,
    directory: watch::Receiver<MachineDirectory>,
    /// Of the node's heart, once that beats.
    board: Arc<OnceLock<(Arc<HeartbeatTable>, Instant)>>,
    others: Mutex<BTreeMap<String, PeerState>>,
}

struct PeerState {
    asked_at: Instant,
    /// When it was last said to be away, unless it was said to be there since.
    away_at: Option<Instant>,
}

impl Reachability {
    pub fn new(
        state: Arc<dyn StoreHandle>,
        client: SharedClient,
        directory: watch::Receiver<MachineDirectory>,
        board: Arc<OnceLock<(Arc<HeartbeatTable>, Instant)>>,
    ) -> Self {
        Self { state, client, directory, board, others: Mutex::default() }
    }

    /// How long this node keeps its pods after the leader has declared it dead.
    pub(super) fn eviction_grace(&self) -> Duration {
        let grace = || {
            let (state, key) = (self.state.local(), ObjectKey::of_namespace(SYSTEM).storage_key());
            let system = serde_json::from_slice(&state.get(&key)?.value).ok()?;
            let delay = parse_eviction_delay(annotation(&system, NODE_EVICTION_SECONDS)?)?;
            Some(self.board.get()?.0.timings().eviction_grace(delay))
        };
        grace().unwrap_or_default()
    }

    /// Whether most voters have been silent for so long that they evict this node's pods, if they live.
    pub(super) fn is_cut_off(&self) -> bool {
        let Some((board, began)) = self.board.get() else { return false };
        let directory = self.directory.borrow();
        let voters = directory.iter().filter(|(_, entry)| entry.voter);
        let silence = silence_of_most(voters.map(|(name, _)| board.silence_of(name)).collect());
        silence.min(began.elapsed())
            >= board.timings().silence.saturating_add(self.eviction_grace())
    }

    /// By the last answer, without waiting for the next.
    pub(super) fn is_away(self: &Arc<Self>, node: &str) -> bool {
        let mut others = self.others();
        others.retain(|_, other| other.asked_at.elapsed() < BELIEVE);
        let away_at = others.get(node).and_then(|other| other.away_at);
        if others.get(node).is_none_or(|other| other.asked_at.elapsed() >= ASK) {
            others.insert(node.to_owned(), PeerState { asked_at: Instant::now(), away_at });
            tokio::spawn(Arc::clone(self).ask(node.to_owned()));
        }
        away_at.is_some_and(|at| at.elapsed() < BELIEVE)
    }

    async fn ask(self: Arc<Self>, node: String) {
        let key = ObjectKey::new(resources::NODES, "", node.as_str());
        let Ok(Ok(found)) = tokio::time::timeout(ASK, self.client.get(&key)).await else { return };
        let found = found.unwrap_or_default();
        let mut conditions = list_at(&found, &["status", "conditions"]).iter();
        let is_ready = conditions.any(|it| it["type"] == "Ready" && it["status"] == "True");
        if let Some(other) = self.others().get_mut(&node) {
            other.away_at = (!is_ready).then(Instant::now);
        }
    }

    fn others(&self) -> MutexGuard<'_, BTreeMap<String, PeerState>> {
        // No holder of the lock can leave it half changed.
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
