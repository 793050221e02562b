//! API aggregation layer (kube-aggregator). Proxies API groups to the extension API servers that APIServices register.
//!
//! ```text
//!  /apis/GROUP/VERSION/… ── authorize ── available? ── identity headers ── front-proxy TLS ──► a pod of the Service
//!
//!  every voter:  polls each server ──► discovery cache ──► discovery, which never waits for a server
//!  the leader:   writes the Available condition, the authentication ConfigMap and the local APIServices
//! ```
//!
//! An aggregated server takes precedence over a CRD of the same group and version, but not over a built-in API. The
//! exception is `metrics.k8s.io`: an aggregated server replaces the built-in implementation while that server is
//! available. If no server is registered, aggregation does no background work and costs one path check per request.
//!
//! The headers and the ConfigMap follow Kubernetes ("Configure the Aggregation Layer").

mod ambiguity;
mod availability;
mod bootstrap;
mod discovery;
mod discovery_cache;
mod error;
mod health_check;
mod identity;
mod metrics;
mod proxy;
mod registration;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use podium_std_ext::MutexExt as _;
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
/// Store key of the front-proxy CA.
pub const FRONT_PROXY_AUTHORITY: &str = "/podium/front-proxy";

/// Delay before retrying a failed write. The store does not recover any faster.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Front-proxy credentials, which make aggregated servers trust this server's identity headers.
pub trait FrontProxy: Send + Sync {
    /// Returns the front-proxy CA in PEM. It must sign nothing else, since its certificates can impersonate any user to
    /// aggregated servers.
    fn authority_pem(&self) -> String;

    /// Returns the cluster's client CA in PEM.
    fn clients_pem(&self) -> String;

    /// Returns a currently valid certificate for [`FRONT_PROXY`].
    fn certificate(&self) -> Result<Arc<CertifiedKey>, Box<dyn std::error::Error + Send + Sync>>;
}

pub struct Aggregator {
    pipeline: Pipeline,
    front: OnceLock<Arc<dyn FrontProxy>>,
    registrations: DecodeCache<Option<Arc<Registration>>>,
    /// Cached discovery data, by APIService name.
    discovery_caches: Mutex<BTreeMap<String, DiscoveryCache>>,
    connections: proxy::Connections,
    /// Per-namespace limit on concurrent autoscaler queries, so that one tenant's hanging queries cannot use all of a
    /// server's slots.
    metric_queries: KeyedSemaphore,
}

impl Aggregator {
    /// Creates an aggregator, which contacts no server until it [runs](Self::run).
    #[must_use]
    pub fn new(pipeline: Pipeline) -> Arc<Self> {
        Arc::new(Self {
            pipeline,
            front: OnceLock::new(),
            registrations: DecodeCache::default(),
            discovery_caches: Mutex::default(),
            connections: proxy::Connections::new(),
            metric_queries: KeyedSemaphore::new(8),
        })
    }

    /// Monitors all registered servers. Never returns.
    pub async fn run(self: Arc<Self>, front: Arc<dyn FrontProxy>) {
        let front = self.front.get_or_init(|| front);
        tokio::join!(self.monitor_all(), self.reconcile_bootstrap_objects(&**front));
    }

    /// Returns the aggregated server, if any, for a resource path or OpenAPI path.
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
        // A version that contains a dot could form the name of a different APIService.
        self.read(record).filter(|server| server.is_active() && server.group == group)
    }

    /// Returns all Service-backed APIServices, sorted by name.
    fn registered(&self, view: &View) -> Vec<Arc<Registration>> {
        view.range(&prefix()).filter_map(|record| self.read(record)).collect()
    }

    fn read(&self, record: &Arc<Record>) -> Option<Arc<Registration>> {
        let parse = |_: &[Arc<Record>]| Registration::read(record).map(Arc::new);
        Option::clone(&self.registrations.get_or_parse(
            &record.key,
            || std::iter::once(record),
            parse,
        ))
    }

    fn discovery_caches(&self) -> MutexGuard<'_, BTreeMap<String, DiscoveryCache>> {
        self.discovery_caches.lock_unpoisoned()
    }

    async fn wait_for_change(&self, prefix: &str, since: Revision) {
        crate::key_watch::of(&**self.pipeline.store(), &[prefix], since).await;
    }
}

impl Registration {
    /// Returns true if requests are proxied to this aggregated server. For `metrics.k8s.io`, Podium's built-in
    /// implementation serves them until the aggregated server is available.
    fn is_active(&self) -> bool {
        self.is_available || self.group != REPLACEABLE
    }
}

/// Returns the store key prefix of APIServices.
fn prefix() -> String {
    ObjectKey::prefix(&api_service::RESOURCE, None)
}
