//! Names outside the cluster: asked of a stub domain's servers or the machine's own, and remembered for a while.
//!
//! ```text
//!  question ─► cache ─► the same is under way? wait for that ─► the first server that answers ─► after 400 ms the next one too
//! ```
//!
//! How many questions are under way at once is bounded, in all and for each client: past the bound a question fails at once instead
//! of waiting in a queue that its asker has long given up on. So does one that has only silent servers.
//!
//! A question that comes back from an upstream waits for itself, and is not sent again: a loop does not grow. That it is one,
//! [`upstream`] finds out.

mod cache;
mod exchange;
mod upstream;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::{Name, RecordType};
use podium_limits::{Quota, QuotaLimits, QuotaPermit, source};
use tokio::sync::watch;

use self::cache::{Cache, CachedResponse};
pub(crate) use self::upstream::UpstreamServer;
use crate::stats::Source;
use crate::wire::Reply;
use crate::zone::plain;

/// A busy node's pods ask a few hundred names a second; each takes milliseconds, and seconds if the upstream is silent. Eight pods
/// that flood it leave room for the others.
const UNDER_WAY: QuotaLimits = QuotaLimits { all: 512, each: 64 };
/// Then the next server is asked as well. Most names are found sooner, also those that a server has to ask for itself.
const PATIENCE: Duration = Duration::from_millis(400);
/// Pods' own resolvers wait 5 s before they ask again (resolv.conf(5)); the last try ends before that.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);
/// For one question; if all of them are dead, the next one begins with the others.
const TRIES_MAX: usize = 3;

/// Who answers for the rest of the world, each in the order in which they are asked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Upstreams {
    /// For names of no stub domain. Empty: nobody does.
    pub machine: Vec<SocketAddr>,
    /// For a domain and all below it; the longest that fits counts.
    pub stubs: BTreeMap<String, Vec<SocketAddr>>,
}

/// A question, as far as its answer depends on it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CacheKey {
    pub(crate) name: Name,
    pub(crate) kind: RecordType,
    /// Whether they are wanted, and whether the asker checks them itself.
    pub(crate) signatures: (bool, bool),
}

pub(crate) enum ForwardResult {
    Now(Source, Reply),
    Later(PendingQuery),
}

/// An answer that is to come.
pub(crate) struct PendingQuery {
    said: watch::Receiver<Option<CachedResponse>>,
    _place: Arc<QuotaPermit<IpAddr>>,
}

pub(crate) struct Forwarder {
    routes: Mutex<Arc<Routes>>,
    under_way: Quota<IpAddr>,
}

/// Upstreams, and what they have said. What comes late from earlier ones is not mixed into it.
#[derive(Default)]
struct Routes {
    upstreams: Upstreams,
    /// By their domain; the machine's own have the empty one.
    remotes: HashMap<String, Vec<Arc<UpstreamServer>>>,
    known: Mutex<QueryCache>,
}

#[derive(Default)]
struct QueryCache {
    cache: Cache,
    asked: HashMap<CacheKey, watch::Receiver<Option<CachedResponse>>>,
}

impl Default for Forwarder {
    fn default() -> Self {
        Self { routes: Mutex::default(), under_way: Quota::new(UNDER_WAY) }
    }
}

impl Forwarder {
    /// Asks these from now on, and returns them. What is known of one that stays, stays.
    pub(crate) fn route(&self, upstreams: &Upstreams) -> Vec<Arc<UpstreamServer>> {
        let mut routes = lock(&self.routes);
        if routes.upstreams != *upstreams {
            let stubs = upstreams.stubs.iter().map(|(domain, all)| (plain(domain), all));
            let mut remotes = HashMap::new();
            for (domain, addresses) in stubs.chain([(String::new(), &upstreams.machine)]) {
                let before = routes.remotes.get(&domain).map_or(&[][..], Vec::as_slice);
                let mut all: Vec<Arc<UpstreamServer>> = Vec::new();
                for address in addresses {
                    if all.iter().all(|it| it.address != *address) {
                        let known = before.iter().find(|it| it.address == *address).cloned();
                        all.push(known.unwrap_or_else(|| UpstreamServer::new(*address, &domain)));
                    }
                }
                remotes.insert(domain, all);
            }
            let upstreams = upstreams.clone();
            *routes = Arc::new(Routes { upstreams, remotes, known: Mutex::default() });
        }
        routes.remotes.values().flatten().cloned().collect()
    }

    /// `spelled`: the key's name, as the zone would have it.
    pub(crate) fn ask(&self, client: IpAddr, key: CacheKey, spelled: &str) -> ForwardResult {
        let routes = Arc::clone(&lock(&self.routes));
        let remotes = routes.remotes_of(spelled);
        if remotes.is_empty() || remotes.iter().any(|remote| remote.comes_back(spelled)) {
            return ForwardResult::Now(Source::Cluster, Reply::of(ResponseCode::Refused));
        }
        let failure = || ForwardResult::Now(Source::Upstream, Reply::of(ResponseCode::ServFail));
        let mut known = lock(&routes.known);
        if let Some((said, age)) = known.cache.get(&key, Instant::now()) {
            return ForwardResult::Now(Source::Cache, said.reply(age));
        }
        let Some(place) = self.under_way.take(source(client), 1).map(Arc::new) else {
            return failure();
        };
        if let Some(said) = known.asked.get(&key) {
            return ForwardResult::Later(PendingQuery { said: said.clone(), _place: place });
        }
        let tries = upstream::in_order(remotes, &key);
        if tries.is_empty() {
            return failure();
        }
        let (tell, said) = watch::channel(None);
        known.asked.insert(key.clone(), said.clone());
        let (routes, held) = (Arc::clone(&routes), Arc::clone(&place));
        // By itself, for the first who asked may go away.
        tokio::spawn(async move {
            let said = find(tries, &key).await;
            let mut known = lock(&routes.known);
            known.asked.remove(&key);
            known.cache.put(key, said.clone(), Instant::now());
            tell.send_replace(Some(said));
            drop(held);
        });
        ForwardResult::Later(PendingQuery { said, _place: place })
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
        let said = self.said.wait_for(Option::is_some).await.ok().and_then(|said| said.clone());
        said.unwrap_or_default().reply(Duration::ZERO)
    }
}

/// Asks one after the other, without giving up the earlier ones, until one knows.
async fn find(mut remotes: Vec<Arc<UpstreamServer>>, key: &CacheKey) -> CachedResponse {
    remotes.truncate(TRIES_MAX);
    if let [only] = remotes.as_slice() {
        // A datagram may be lost.
        remotes.push(Arc::clone(only));
    }
    let (mut next, mut open) = (VecDeque::from(remotes), FuturesUnordered::new());
    let mut last = CachedResponse::default();
    loop {
        let asked = next.pop_front();
        if let Some(remote) = asked.clone() {
            open.push(async move { (remote.ask(key, true, ANSWER_LIMIT).await, remote) });
        }
        let ended = tokio::select! {
            ended = open.next() => ended,
            () = tokio::time::sleep(PATIENCE), if asked.is_some() => {
                asked.iter().for_each(UpstreamServer::doubt);
                continue;
            }
        };
        match ended {
            Some((Some(said), _)) if said.is_answer() => return said,
            Some((Some(refusal), remote)) => {
                next.retain(|other| !Arc::ptr_eq(other, &remote));
                last = refusal;
            }
            Some((None, remote)) => remote.doubt(),
            None => return last,
        }
    }
}

/// Who panicked has left whole entries behind.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
