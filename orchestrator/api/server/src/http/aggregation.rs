//! API servers of others, which APIServices make a part of this one.
//!
//! ```text
//!  /apis/GROUP/VERSION/… ── may they? ── is it available? ── who asks, in headers ── TLS as the front proxy ──► a pod of the Service
//!
//!  every voter:  attend ── asks each server what it has ──► its catalogue ──► discovery, which never waits for a server
//!  the leader:   attend ──► the condition Available          fixtures ──► what such servers read; the local APIServices
//! ```
//!
//! A registered server goes before a custom resource of its group and version, and never before a built-in one; but for
//! `metrics.k8s.io`, which it serves while it is available. Where none is registered nothing here wakes up, and a request costs a
//! look at its path.
//!
//! The headers and the ConfigMap are Kubernetes' ("Configure the Aggregation Layer").

mod ambiguity;
mod availability;
mod bootstrap;
mod discovery;
mod discovery_cache;
mod health_check;
mod identity;
mod metrics;
mod proxy;
mod registration;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use podium_store::{Record, Revision, View};
use podium_types::ObjectKey;
use podium_types::kinds::apiregistration::api_service::{self, REPLACEABLE};
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::decode_cache::DecodeCache;
use crate::pipeline::Pipeline;
use crate::webhook_client::concurrency::KeyedSemaphore;

pub(super) use discovery::AggregatedServers;
use discovery_cache::DiscoveryCache;
use registration::Registration;

/// The name in the certificate of the front proxy.
pub const FRONT_PROXY: &str = "front-proxy-client";
/// Where its authority is in the store.
pub const FRONT_PROXY_AUTHORITY: &str = "/podium/front-proxy";

/// After a write that has failed: the store mends no faster.
const AGAIN: Duration = Duration::from_secs(1);

/// By what other servers know that a request comes from this one, and so believe whom it names.
pub trait FrontProxy: Send + Sync {
    /// Who vouches for that, in PEM. It vouches for nobody else: whoever it does can be anybody to those servers.
    fn authority_pem(&self) -> String;

    /// Who vouches for clients of the cluster, in PEM.
    fn clients_pem(&self) -> String;

    /// A certificate for [`FRONT_PROXY`] that is valid now.
    ///
    /// # Errors
    /// A sentence, if none can be made.
    fn certificate(&self) -> Result<Arc<CertifiedKey>, String>;
}

/// See the module.
pub struct Aggregator {
    pipeline: Pipeline,
    front: OnceLock<Arc<dyn FrontProxy>>,
    registrations: DecodeCache<Option<Arc<Registration>>>,
    /// What each server has said that it has, by the name of its APIService.
    catalogues: Mutex<BTreeMap<String, DiscoveryCache>>,
    connections: proxy::Connections,
    /// Of autoscalers, by namespace: one tenant's metrics that hang do not take all turns at a server.
    inquiries: KeyedSemaphore<8>,
}

impl Aggregator {
    /// One that reaches nobody before it [runs](Self::run).
    #[must_use]
    pub fn new(pipeline: Pipeline) -> Arc<Self> {
        Arc::new(Self {
            pipeline,
            front: OnceLock::new(),
            registrations: DecodeCache::default(),
            catalogues: Mutex::default(),
            connections: proxy::Connections::new(),
            inquiries: KeyedSemaphore::default(),
        })
    }

    /// Attends to all servers that are registered; never returns.
    pub async fn run(self: Arc<Self>, front: Arc<dyn FrontProxy>) {
        let front = self.front.get_or_init(|| front);
        tokio::join!(self.attend_all(), self.keep_fixtures(&**front));
    }

    /// The server that a path is for, if that is another: of its resources, or of their OpenAPI document.
    pub(super) fn server_of(&self, path: &str) -> Option<Arc<Registration>> {
        let path = path.strip_prefix("/openapi/v3").unwrap_or(path);
        let mut parts = path.strip_prefix("/apis/")?.split('/');
        self.server(parts.next()?, parts.next()?)
    }

    fn server(&self, group: &str, version: &str) -> Option<Arc<Registration>> {
        if api_service::is_reserved(group, version) {
            return None;
        }
        let view = self.pipeline.store().local();
        let record = view.get(&api_service::key(group, version).storage_key())?;
        // A version may have a dot in it, and then the name is another's.
        self.read(record).filter(|it| it.is_in_force() && it.group == group)
    }

    /// All that name a Service, in the order of their names.
    fn registered(&self, view: &View) -> Vec<Arc<Registration>> {
        view.range(&prefix()).filter_map(|record| self.read(record)).collect()
    }

    fn read(&self, record: &Arc<Record>) -> Option<Arc<Registration>> {
        let read = |_: &[Arc<Record>]| Registration::read(record).map(Arc::new);
        Option::clone(&self.registrations.recall(&record.key, || std::iter::once(record), read))
    }

    fn catalogues(&self) -> MutexGuard<'_, BTreeMap<String, DiscoveryCache>> {
        self.catalogues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn changed(&self, prefix: &str, since: Revision) {
        crate::key_watch::of(&**self.pipeline.store(), &[prefix], since).await;
    }
}

impl Registration {
    /// Whether requests are its own. What Podium can answer itself it does, until the other can.
    fn is_in_force(&self) -> bool {
        self.is_available || self.group != REPLACEABLE
    }
}

/// Where APIServices are in the store.
fn prefix() -> String {
    ObjectKey::prefix(&api_service::RESOURCE, None)
}
