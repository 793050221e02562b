//! DNS forwarder for external names, the counterpart of CoreDNS' forward and cache plugins. It queries a stub domain's
//! servers or the machine's nameservers.
//!
//! ```text
//!  query ─► cache ─► join an identical query in flight ─► first healthy upstream ─► after 400 ms also the next
//! ```
//!
//! Queries in flight are limited in total and per client. A query fails immediately if it exceeds a limit or all its
//! upstreams are down; queueing would outlast the client's timeout.
//!
//! If an upstream forwards a query back to this server, the copy waits for the identical query in flight and is not
//! forwarded again, so a forwarding loop is not amplified. [`upstream`] detects loops.

mod cache;
mod exchange;
mod upstream;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, RecordType};
use podium_limits::{Quota, QuotaPermit, sizing, source};
use podium_std_ext::MutexExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use self::cache::{Cache, CachedResponse};
pub(crate) use self::upstream::UpstreamServer;
use crate::stats::Source;
use crate::wire::{DnssecFlags, Reply};
use crate::zone::normalize;

/// The delay before the next upstream is also queried. Most lookups finish sooner, even recursive ones.
const HEDGE_DELAY: Duration = Duration::from_millis(400);
/// The timeout per attempt. The last attempt ends before a pod's resolver retries after 5 s (resolv.conf(5)).
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of upstreams per query. If all fail, the next query starts with the others.
const TRIES_MAX: usize = 3;

/// The upstream DNS servers, in order of preference.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstreams {
    /// The servers for names outside all stub domains. If empty, those names do not resolve.
    pub machine: Vec<SocketAddr>,
    /// The servers of each stub domain and its subdomains. The longest match wins.
    pub stubs: BTreeMap<String, Vec<SocketAddr>>,
}

/// The parts of a query that determine its response.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CacheKey {
    pub(crate) name: Name,
    pub(crate) kind: RecordType,
    pub(crate) dnssec: DnssecFlags,
}

pub(crate) enum ForwardResult {
    Now(Source, Reply),
    Later(PendingQuery),
}

/// A forwarded query that awaits its response.
pub(crate) struct PendingQuery {
    response: watch::Receiver<Option<CachedResponse>>,
    _permit: Arc<QuotaPermit<IpAddr>>,
}

pub(crate) struct Forwarder {
    routes: Mutex<Arc<Routes>>,
    in_flight: Quota<IpAddr>,
}

/// One upstream configuration and its cache. Late responses to a previous configuration are not cached here.
#[derive(Default)]
struct Routes {
    upstreams: Upstreams,
    /// Upstreams by stub domain; the empty domain holds the machine's nameservers.
    remotes: HashMap<String, Vec<Arc<UpstreamServer>>>,
    queries: Mutex<QueryCache>,
}

#[derive(Default)]
struct QueryCache {
    cache: Cache,
    pending: HashMap<CacheKey, watch::Receiver<Option<CachedResponse>>>,
}

impl Default for Forwarder {
    fn default() -> Self {
        Self { routes: Mutex::default(), in_flight: Quota::new(&sizing::DNS_FORWARDED_QUERIES) }
    }
}

impl Forwarder {
    /// Replaces the upstreams and returns them. Unchanged servers keep their health state.
    pub(crate) fn route(&self, upstreams: &Upstreams) -> Vec<Arc<UpstreamServer>> {
        let mut routes = self.routes.lock_unpoisoned();
        if routes.upstreams != *upstreams {
            let stubs =
                upstreams.stubs.iter().map(|(domain, addresses)| (normalize(domain), addresses));
            let mut remotes = HashMap::new();
            // The machine's own name servers are stored under the empty domain, for all names outside the stub domains.
            for (domain, addresses) in stubs.chain([(String::new(), &upstreams.machine)]) {
                let previous = routes.remotes.get(&domain).map_or(&[][..], Vec::as_slice);
                let mut servers: Vec<Arc<UpstreamServer>> = Vec::new();
                for address in addresses {
                    if servers.iter().all(|server| server.address != *address) {
                        let existing =
                            previous.iter().find(|server| server.address == *address).cloned();
                        servers.push(
                            existing.unwrap_or_else(|| UpstreamServer::new(*address, &domain)),
                        );
                    }
                }
                remotes.insert(domain, servers);
            }
            let upstreams = upstreams.clone();
            *routes = Arc::new(Routes { upstreams, remotes, queries: Mutex::default() });
        }
        routes.remotes.values().flatten().cloned().collect()
    }

    /// Answers from the cache or forwards the query. `normalized` is the name in the zone's normal form.
    pub(crate) fn resolve(&self, client: IpAddr, key: CacheKey, normalized: &str) -> ForwardResult {
        let routes = Arc::clone(&self.routes.lock_unpoisoned());
        let remotes = routes.remotes_of(normalized);
        // Our own loop detection query has come back, or no upstream serves the name.
        if remotes.is_empty() || remotes.iter().any(|remote| remote.is_loop_probe(normalized)) {
            return ForwardResult::Now(Source::Cluster, Reply::from_code(ResponseCode::Refused));
        }
        let failure =
            || ForwardResult::Now(Source::Upstream, Reply::from_code(ResponseCode::ServFail));
        let mut queries = routes.queries.lock_unpoisoned();
        if let Some((response, age)) = queries.cache.get(&key, Instant::now()) {
            return ForwardResult::Now(Source::Cache, response.reply(age));
        }
        let Ok(permit) = self.in_flight.require(source(client), 1).map(Arc::new) else {
            return failure();
        };
        // Share an identical query that is already in flight.
        if let Some(response) = queries.pending.get(&key) {
            return ForwardResult::Later(PendingQuery {
                response: response.clone(),
                _permit: permit,
            });
        }
        let candidates = upstream::in_order(remotes, &key);
        if candidates.is_empty() {
            return failure();
        }
        let (response_tx, response) = watch::channel(None);
        queries.pending.insert(key.clone(), response.clone());
        let routes = Arc::clone(&routes);
        let task_permit = Arc::clone(&permit);
        // Use a separate task, because the first client may disconnect.
        tokio::spawn(async move {
            let response = query_hedged(candidates, &key).await;
            let mut queries = routes.queries.lock_unpoisoned();
            queries.pending.remove(&key);
            queries.cache.put(key, response.clone(), Instant::now());
            response_tx.send_replace(Some(response));
            drop(task_permit);
        });
        ForwardResult::Later(PendingQuery { response, _permit: permit })
    }
}

impl Routes {
    fn remotes_of(&self, mut name: &str) -> &[Arc<UpstreamServer>] {
        loop {
            match self.remotes.get(name) {
                Some(remotes) => return remotes,
                None if name.is_empty() => return &[],
                None => name = name.split_once('.').map_or("", |(_, above)| above),
            }
        }
    }
}

impl PendingQuery {
    pub(crate) async fn reply(mut self) -> Reply {
        let response = self
            .response
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|response| response.clone());
        response.unwrap_or_default().reply(Duration::ZERO)
    }
}

/// Queries the upstreams in staggered order, keeping earlier attempts open, until one gives a usable response.
async fn query_hedged(mut remotes: Vec<Arc<UpstreamServer>>, key: &CacheKey) -> CachedResponse {
    remotes.truncate(TRIES_MAX);
    if let [only] = remotes.as_slice() {
        // Retry a single upstream, because a datagram may be lost.
        remotes.push(Arc::clone(only));
    }
    let mut untried = VecDeque::from(remotes);
    let mut in_flight = FuturesUnordered::new();
    let mut last_refusal = CachedResponse::default();
    loop {
        let started = untried.pop_front();
        if let Some(remote) = started.clone() {
            in_flight.push(async move { (remote.query(key, true, QUERY_TIMEOUT).await, remote) });
        }
        let finished = tokio::select! {
            finished = in_flight.next() => finished,
            () = tokio::time::sleep(HEDGE_DELAY), if started.is_some() => {
                started.iter().for_each(UpstreamServer::mark_suspect);
                continue;
            }
        };
        match finished {
            Some((Some(response), _)) if response.is_answer() => return response,
            Some((Some(refusal), remote)) => {
                untried.retain(|other| !Arc::ptr_eq(other, &remote));
                last_refusal = refusal;
            }
            Some((None, remote)) => remote.mark_suspect(),
            None => return last_refusal,
        }
    }
}
