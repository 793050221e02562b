//! One name server of one domain, and whether it is worth asking.
//!
//! ```text
//!  trusted ── is late with an answer ──► doubted ── two rounds of probes unanswered ──► silent
//!     ▲       asked in its order         asked last └─ a probe comes back to us ──────► loops     neither is asked
//!     └───────────────────────── a round of probes is answered, and none comes back ──────┘
//! ```
//!
//! One slow name says nothing of a server, or a tenant could silence it for all; so probes decide, and no pod waits for them. A server
//! that is trusted gets none.

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use hickory_resolver::proto::rr::RecordType;

use super::cache::CachedResponse;
use super::{CacheKey, exchange, lock};
use crate::stats::Upstream;
use crate::wire;

/// A server answers the first probe of a round from its memory.
const PROBE_LIMIT: Duration = Duration::from_secs(2);
/// Between two rounds. A server that is back is found soon, and one that is late for all names is first no more often.
const PAUSE: Duration = Duration::from_secs(1);
/// One may have been lost, or this machine may have stood still.
const ROUNDS_TO_SILENCE: u32 = 2;

/// See the module.
#[derive(Debug)]
pub(crate) struct UpstreamServer {
    pub(crate) address: SocketAddr,
    /// Empty for all names.
    domain: String,
    /// A name of the domain that nobody else asks for.
    marker: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    asked: u64,
    answered: u64,
    /// How many of those that were asked may still be answered.
    open: u64,
    /// Since when it is probed.
    doubted_since: Option<Instant>,
    /// How many rounds have ended since it was last heard.
    rounds_unheard: u32,
    silent_since: Option<Instant>,
    loops: bool,
    /// Whether the marker has come back in this round.
    came_back: bool,
    /// What a pod would have asked it. Some servers answer nothing but the names that they are there for.
    wanted: Option<CacheKey>,
}

/// Counts a question as open for as long as somebody waits for it.
struct InFlightGuard<'a>(&'a UpstreamServer);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.open = state.open.saturating_sub(1);
    }
}

/// Whom to ask for this, the first one first.
pub(super) fn in_order(
    remotes: &[Arc<UpstreamServer>],
    key: &CacheKey,
) -> Vec<Arc<UpstreamServer>> {
    let mut ranked = Vec::new();
    for remote in remotes {
        let mut state = lock(&remote.state);
        if state.silent_since.is_some() {
            state.wanted = Some(key.clone());
        } else if !state.loops {
            // Of those that are doubted, one that has been heard since comes first.
            let rank = (state.doubted_since.is_some(), state.rounds_unheard);
            ranked.push((rank, Arc::clone(remote)));
        }
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, remote)| remote).collect()
}

impl UpstreamServer {
    pub(super) fn new(address: SocketAddr, domain: &str) -> Arc<Self> {
        let marker = format!("loop-{:016x}.{domain}", RandomState::new().hash_one(address));
        let marker = marker.trim_end_matches('.').to_owned();
        Arc::new(Self { address, domain: domain.to_owned(), marker, state: Mutex::default() })
    }

    pub(crate) fn report(&self) -> Upstream {
        let state = lock(&self.state);
        let domain = if self.domain.is_empty() { "." } else { &self.domain };
        Upstream {
            address: self.address,
            domains: vec![domain.to_owned()],
            asked: state.asked,
            unanswered: state.asked.saturating_sub(state.answered.saturating_add(state.open)),
            silent_since: state.silent_since,
            loops: state.loops,
        }
    }

    /// `None`: it has said nothing in time.
    pub(super) async fn ask(
        &self,
        key: &CacheKey,
        recursive: bool,
        limit: Duration,
    ) -> Option<CachedResponse> {
        let open = {
            let mut state = lock(&self.state);
            state.asked = state.asked.saturating_add(1);
            state.open = state.open.saturating_add(1);
            InFlightGuard(self)
        };
        let asked = tokio::time::timeout(limit, exchange::ask(self.address, key, recursive));
        let said = asked.await.ok()?.ok()?;
        {
            let mut state = lock(&self.state);
            state.answered = state.answered.saturating_add(1);
            state.rounds_unheard = 0;
            if state.silent_since.take().is_some() {
                tracing::info!(server = %self.address, "a name server answers again");
            }
        }
        drop(open);
        Some(said)
    }

    /// Whether a question for this name is a probe of ours, which the server has handed back.
    pub(super) fn comes_back(&self, name: &str) -> bool {
        if name != self.marker {
            return false;
        }
        let mut state = lock(&self.state);
        // Only probes end a loop, so none begins without them.
        if state.doubted_since.is_some() {
            state.came_back = true;
            if !std::mem::replace(&mut state.loops, true) {
                tracing::warn!(server = %self.address, "a name server asks the cluster what it is asked; it is left out");
            }
        }
        true
    }

    /// It is late: others are asked first, until it has shown that it is well.
    pub(super) fn doubt(self: &Arc<Self>) {
        let mut state = lock(&self.state);
        if state.doubted_since.is_none() {
            state.doubted_since = Some(Instant::now());
            tokio::spawn(watch(Arc::downgrade(self)));
        }
    }

    /// One round: a question that any server answers or refuses at once, the marker, and what a pod has wanted.
    async fn probe(&self) {
        let wanted = {
            let mut state = lock(&self.state);
            state.rounds_unheard = state.rounds_unheard.saturating_add(1);
            state.came_back = false;
            state.wanted.take()
        };
        let key = |name: &str, kind| {
            wire::name(name).map(|name| CacheKey { name, kind, signatures: (false, false) })
        };
        let ask = async |key: Option<CacheKey>, recursive| {
            if let Some(key) = key {
                self.ask(&key, recursive, PROBE_LIMIT).await;
            }
        };
        tokio::join!(
            ask(key(&self.domain, RecordType::SOA), false),
            ask(key(&self.marker, RecordType::A), true),
            ask(wanted, true),
        );
        let mut state = lock(&self.state);
        state.loops = state.came_back;
        if state.rounds_unheard >= ROUNDS_TO_SILENCE && state.silent_since.is_none() {
            state.silent_since = state.doubted_since;
            tracing::warn!(server = %self.address, "a name server is silent");
        }
    }
}

/// Probes until the server is well, or nobody's upstream any more.
async fn watch(remote: Weak<UpstreamServer>) {
    while let Some(remote) = remote.upgrade() {
        remote.probe().await;
        tokio::time::sleep(PAUSE).await;
        let mut state = lock(&remote.state);
        if state.rounds_unheard == 0 && !state.loops {
            (state.doubted_since, state.wanted) = (None, None);
            return;
        }
    }
}
