//! Health tracking and loop detection for one upstream DNS server of one domain.
//!
//! ```text
//!  healthy ── responds late ──► suspect ── two probe rounds unanswered ──► down
//!     ▲                         queried last └─ a probe returns to us ───► looping     neither is queried
//!     └────────────── a probe round is answered, and no probe returns ───────┘
//! ```
//!
//! Only background probes mark a server down; otherwise a tenant could disable it for all pods by querying a slow name.
//! Healthy servers are not probed.

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use hickory_resolver::proto::rr::RecordType;
use podium_std_ext::MutexExt as _;

use super::cache::CachedResponse;
use super::{CacheKey, exchange};
use crate::stats::Upstream;
use crate::wire::{self, DnssecFlags};

/// The probe timeout. A server can answer the first probe of a round without recursion.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between probe rounds. It bounds the time to notice a recovery, and how often a slow server can become the
/// first choice again.
const PAUSE: Duration = Duration::from_secs(1);
/// The number of failed probe rounds before a server is marked down. A single failure may be packet loss or a local
/// stall.
const ROUNDS_TO_SILENCE: u32 = 2;

/// An upstream DNS server and its health state.
#[derive(Debug)]
pub(crate) struct UpstreamServer {
    pub(crate) address: SocketAddr,
    /// The stub domain; empty for a default upstream.
    domain: String,
    /// A unique name in the domain, used to detect forwarding loops.
    marker: String,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    sent: u64,
    answered: u64,
    /// The number of queries in flight.
    open: u64,
    is_suspect: bool,
    /// Probe rounds completed since the last response.
    failed_rounds: u32,
    is_silent: bool,
    loops: bool,
    /// True if the loop detection query of this probe round came back to this node.
    loop_detected: bool,
    /// A pod's recent query, reused as a probe because some servers answer only for their own names.
    sample_query: Option<CacheKey>,
}

/// Counts a query as in flight until dropped.
struct InFlightGuard<'a>(&'a UpstreamServer);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock_unpoisoned();
        state.open = state.open.saturating_sub(1);
    }
}

/// The usable upstreams for a query, in order of preference. Leaves out servers that forward back to this one, and
/// silent servers, which keep the query for their next probe.
pub(super) fn in_order(
    remotes: &[Arc<UpstreamServer>],
    key: &CacheKey,
) -> Vec<Arc<UpstreamServer>> {
    let mut ranked = Vec::new();
    for remote in remotes {
        let mut state = remote.state.lock_unpoisoned();
        if state.is_silent {
            state.sample_query = Some(key.clone());
        } else if !state.loops {
            // Among suspect servers, prefer those that responded more recently.
            let rank = (state.is_suspect, state.failed_rounds);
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
        let state = self.state.lock_unpoisoned();
        let domain = if self.domain.is_empty() { "." } else { &self.domain };
        Upstream {
            address: self.address,
            domains: vec![domain.to_owned()],
            sent: state.sent,
            unanswered: state.sent.saturating_sub(state.answered.saturating_add(state.open)),
            is_silent: state.is_silent,
            loops: state.loops,
        }
    }

    /// Queries the server. Returns `None` on timeout.
    pub(super) async fn query(
        &self,
        key: &CacheKey,
        recursive: bool,
        limit: Duration,
    ) -> Option<CachedResponse> {
        let open = {
            let mut state = self.state.lock_unpoisoned();
            state.sent = state.sent.saturating_add(1);
            state.open = state.open.saturating_add(1);
            InFlightGuard(self)
        };
        let sent = tokio::time::timeout(limit, exchange::send_query(self.address, key, recursive));
        let response = sent.await.ok()?.ok()?;
        {
            let mut state = self.state.lock_unpoisoned();
            state.answered = state.answered.saturating_add(1);
            state.failed_rounds = 0;
            state.is_silent = false;
        }
        drop(open);
        Some(response)
    }

    /// Returns whether a query for `name` is our own loop probe, forwarded back by the server.
    pub(super) fn is_loop_probe(&self, name: &str) -> bool {
        if name != self.marker {
            return false;
        }
        let mut state = self.state.lock_unpoisoned();
        // Only probing clears the loop state, so set it only while probing.
        if state.is_suspect {
            state.loop_detected = true;
            state.loops = true;
        }
        true
    }

    /// Marks a slow server as suspect, so that others are queried first until it passes a probe round.
    pub(super) fn mark_suspect(self: &Arc<Self>) {
        let mut state = self.state.lock_unpoisoned();
        if !state.is_suspect {
            state.is_suspect = true;
            tokio::spawn(watch(Arc::downgrade(self)));
        }
    }

    /// Runs one probe round of three queries: one that any server answers or refuses immediately, the loop detection
    /// query, and a pod's recent query.
    async fn probe(&self) {
        let sample_query = {
            let mut state = self.state.lock_unpoisoned();
            state.failed_rounds = state.failed_rounds.saturating_add(1);
            state.loop_detected = false;
            state.sample_query.take()
        };
        let key = |name: &str, kind| {
            wire::name(name).map(|name| CacheKey { name, kind, dnssec: DnssecFlags::default() })
        };
        let query = async |key: Option<CacheKey>, recursive| {
            if let Some(key) = key {
                self.query(&key, recursive, PROBE_TIMEOUT).await;
            }
        };
        tokio::join!(
            query(key(&self.domain, RecordType::SOA), false),
            query(key(&self.marker, RecordType::A), true),
            query(sample_query, true),
        );
        let mut state = self.state.lock_unpoisoned();
        state.loops = state.loop_detected;
        state.is_silent |= state.failed_rounds >= ROUNDS_TO_SILENCE;
    }
}

/// Probes until the server recovers or is removed from the configuration.
async fn watch(remote: Weak<UpstreamServer>) {
    while let Some(remote) = remote.upgrade() {
        remote.probe().await;
        tokio::time::sleep(PAUSE).await;
        let mut state = remote.state.lock_unpoisoned();
        if state.failed_rounds == 0 && !state.loops {
            state.is_suspect = false;
            state.sample_query = None;
            return;
        }
    }
}
