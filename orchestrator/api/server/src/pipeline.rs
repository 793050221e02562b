//! Request pipeline, which executes API verbs on the store (kube-apiserver's generic registry).
//!
//! ```text
//!            ┌ authorize ─ decode ─ mutate ─ prepare ─ allocate ─ validate ─ admit ─┐
//!  request ──┤                      (on a linearizable view)                        ├─► transaction ─► response
//!            └──────────────────────◄── retry on conflict ◄─────────────────────────┘
//! ```
//!
//! Writes use optimistic concurrency. Each write is computed from a snapshot of the store (a *view*). It is committed
//! with preconditions (*guards*) on everything that it depends on: the object's revision, its namespace and its
//! allocated addresses. Conflicting writes from two servers therefore cannot both commit. If a guard fails, the write
//! is retried on a newer view.
//!
//! The pipeline has no I/O, clock, randomness or runtime of its own: [`StoreHandle`], [`Clock`] and [`IdSource`] are
//! injected.
//!
//! The shared code of the write verbs is in boxed futures, because each crate that awaits an `async fn` compiles
//! its own copy of it.

pub(crate) mod admission_chain;
mod admit;
mod allocation;
mod apply;
mod bind;
mod claim_status;
mod cluster_ips;
mod continue_token;
mod create;
mod custom_resources;
pub(crate) mod decode;
mod delete;
mod diagnostics;
mod evict;
mod ip_families;
pub mod join;
mod lease;
mod managed_fields;
mod metadata;
mod node_ports;
mod options;
pub(crate) mod pod_cidrs;
mod pod_rehearsal;
mod read;
mod read_basis;
mod resource_quota;
pub(crate) mod review;
pub(crate) mod scale;
mod served_object;
mod signers;
mod splice;
mod store_capacity;
mod store_quota;
mod store_share;
mod token;
mod trash;
mod update;
mod version_skew;
mod watch;
mod write;

use std::net::Ipv4Addr;
use std::sync::Arc;

use futures::future::{Either, select};
use podium_cel::expressions::{CelEngine, NoCelEngine};
use podium_store::{Guard, Outcome, StoreHandle, Transaction, TransactionId, View};
use podium_types::kind::resources;
use podium_types::resource::{Action, Subresource};
use podium_types::{GroupResource, Kind, Now, ObjectKey, Resource};

use crate::audit::annotations::note;
use crate::authentication::User;
use crate::authentication::oidc::OidcProviders;
use crate::authentication::tokens::{self, KeyRing};
use crate::authorization::{Attributes, Authorizer, ClusterAuthorizer, Decision, Subject};
use crate::environment::Environment;
use crate::host_traits::{Clock, HeartbeatSource, IdSource, LeaderMonitor};
use crate::pipeline::admission_chain::{AdmissionChain, Level, ValidatingPlugin, WebhookMetrics};
use crate::registry::{Registry, Resources};
use crate::status::Status;
use crate::webhook_client::{NoWebhookClient, WebhookClient};

use resource_quota::QuotaLocks;
use store_capacity::CapacityAlarm;
use write::PendingWrite;

pub(crate) use create::ServedWrite;
pub use decode::Input;
pub use delete::DeleteResult;
pub use options::{
    DeleteOptions, FieldValidation, ListOptions, ReadOptions, ResourceVersionMatch, WatchOptions,
    WriteOptions,
};
pub use pod_cidrs::PodRange;
pub use podium_types::cidr::{AllocatableCidr, CidrError};
pub use read::Listing;
pub use served_object::ServedObject;
pub use trash::TrashTimers;
pub use watch::{WatchEvent, WatchKind, Watcher};

/// Maximum attempts of a write that keeps conflicting with other writes. Normal contention needs far fewer.
const ATTEMPTS_MAX: usize = 64;

/// Static cluster configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// The primary Service CIDR. ServiceCIDR objects add more.
    pub service_cidr: AllocatableCidr,
    /// Addresses never allocated to a Service, such as the cluster DNS address.
    pub reserved: Vec<Ipv4Addr>,
    /// The range for node pod CIDRs. If `None`, nodes specify their own.
    pub pods: Option<PodRange>,
    /// Storage quota for user objects in bytes. Updates by the cluster's own components may use 25% more. If `None`,
    /// the quota is derived from the memory of the control-plane machines.
    pub store_bytes: Option<u64>,
    /// The default Pod Security level.
    pub pod_security: Level,
    /// The token issuer URL, where verifiers find the public keys.
    pub issuer: String,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            service_cidr: AllocatableCidr::new(Ipv4Addr::new(10, 96, 0, 0), 16),
            reserved: vec![Ipv4Addr::new(10, 96, 0, 10)],
            pods: None,
            store_bytes: None,
            pod_security: Level::default(),
            issuer: tokens::ISSUER.to_owned(),
        }
    }
}

/// The target of a request.
#[derive(Debug, Clone)]
pub struct Target<'a> {
    pub resource: Arc<Resource>,
    /// The namespace; empty for the cluster scope, and for all namespaces.
    pub namespace: &'a str,
    /// The object name; empty for collections.
    pub name: &'a str,
    pub subresource: Option<Subresource>,
}

impl<'a> Target<'a> {
    /// Targets all objects of a resource in one namespace, or in all namespaces if the namespace is empty.
    #[must_use]
    pub fn collection(resource: Arc<Resource>, namespace: &'a str) -> Self {
        Self { resource, namespace, name: "", subresource: None }
    }

    /// Targets a subresource.
    ///
    /// # Errors
    /// 404 if the resource has no such subresource.
    pub fn part(self, subresource: &str) -> Result<Self, Status> {
        let part = self.resource.subresource(subresource).cloned();
        Ok(Self { subresource: Some(part.ok_or_else(Status::no_such_resource)?), ..self })
    }

    /// Returns the kind of request and response bodies.
    pub(crate) fn kind(&self) -> &Arc<Kind> {
        let part = self.subresource.as_ref().and_then(|part| part.kind.as_ref());
        part.unwrap_or(&self.resource.kind)
    }

    /// Returns the subresource's action.
    fn action(&self) -> Option<Action> {
        self.subresource.as_ref().map(|part| part.action)
    }

    /// Returns the name used in messages, such as `pods/binding`.
    fn names(&self) -> GroupResource {
        let names = self.resource.names.clone();
        match &self.subresource {
            None => names,
            Some(part) => GroupResource {
                group: names.group,
                resource: format!("{}/{}", names.resource, part.name).into(),
            },
        }
    }

    /// Returns the object's store key.
    pub(crate) fn key(&self) -> String {
        self.key_of(self.name)
    }

    fn key_of(&self, name: &str) -> String {
        ObjectKey::new(self.resource.storage_resource().clone(), self.namespace, name).storage_key()
    }

    fn subresource_name(&self) -> &'static str {
        self.subresource.as_ref().map_or("", |part| part.name)
    }
}

/// The result of a write.
#[derive(Debug, Clone)]
pub struct WriteResult {
    /// The object as served, with its resourceVersion.
    pub object: serde_json::Value,
    /// The object's revision, which is the transaction's unless the write was a no-op.
    pub revision: u64,
    pub warnings: Vec<String>,
}

/// External dependencies of admission, besides the store.
#[derive(Clone)]
pub struct ExternalServices {
    /// The webhook client.
    pub webhook_client: Arc<dyn WebhookClient>,
    /// The CEL evaluator.
    pub expressions: Arc<dyn CelEngine>,
    /// Webhook call metrics.
    pub webhook_calls: Arc<WebhookMetrics>,
}

impl Default for ExternalServices {
    fn default() -> Self {
        Self {
            webhook_client: Arc::new(NoWebhookClient),
            expressions: Arc::new(NoCelEngine),
            webhook_calls: Arc::default(),
        }
    }
}

/// The request pipeline, which executes API verbs: authorization, admission, validation and the store write. Cheap to
/// clone.
#[derive(Clone)]
pub struct Pipeline {
    store: Arc<dyn StoreHandle>,
    clock: Arc<dyn Clock>,
    ids: Arc<dyn IdSource>,
    authorizer: Arc<dyn Authorizer>,
    admission: AdmissionChain,
    heartbeats: Option<Arc<dyn HeartbeatSource>>,
    leaders: Option<Arc<dyn LeaderMonitor>>,
    external: ExternalServices,
    registry: Registry,
    quota_locks: QuotaLocks,
    alarm: CapacityAlarm,
    gateway_certificates: Arc<std::sync::Mutex<podium_gateway_routes::CertificateCache>>,
    largest_namespace: store_share::LargestNamespace,
    default_quota: store_quota::CachedQuota,
    keys: KeyRing,
    providers: Option<Arc<OidcProviders>>,
    config: Config,
}

impl Pipeline {
    /// A pipeline with the built-in authorizer and the given admission plugins.
    pub(crate) fn from_parts(
        store: Arc<dyn StoreHandle>,
        clock: Arc<dyn Clock>,
        ids: Arc<dyn IdSource>,
        admission: AdmissionChain,
        config: Config,
    ) -> Self {
        let authorizer = Arc::new(ClusterAuthorizer::default());
        let registry = Registry::default();
        Self {
            store,
            clock,
            ids,
            authorizer,
            admission,
            heartbeats: None,
            leaders: None,
            external: ExternalServices::default(),
            registry,
            quota_locks: QuotaLocks::default(),
            alarm: CapacityAlarm::default(),
            gateway_certificates: Arc::default(),
            largest_namespace: Default::default(),
            default_quota: Arc::default(),
            keys: KeyRing::default(),
            providers: None,
            config,
        }
    }

    /// Replaces the authorizer.
    #[must_use]
    pub fn with_authorizer(mut self, authorizer: Arc<dyn Authorizer>) -> Self {
        self.authorizer = authorizer;
        self
    }

    /// Replaces the admission chains.
    #[must_use]
    pub fn with_admission(mut self, admission: AdmissionChain) -> Self {
        self.admission = admission;
        self
    }

    #[must_use]
    pub fn with_validator(mut self, plugin: Arc<dyn ValidatingPlugin>) -> Self {
        self.admission.validating.push(plugin);
        self
    }

    /// Sets the source of node heartbeats, from which the renew time of node Leases is served.
    #[must_use]
    pub fn with_heartbeats(mut self, heartbeats: Arc<dyn HeartbeatSource>) -> Self {
        self.heartbeats = Some(heartbeats);
        self
    }

    /// Sets the source of leader status, so that requests fail fast without a leader.
    #[must_use]
    pub fn with_leaders(mut self, leaders: Arc<dyn LeaderMonitor>) -> Self {
        self.leaders = Some(leaders);
        self
    }

    /// Sets the webhook client.
    #[must_use]
    pub fn with_webhook_client(mut self, webhook_client: Arc<dyn WebhookClient>) -> Self {
        self.external.webhook_client = webhook_client;
        self
    }

    /// Sets the CEL evaluator.
    #[must_use]
    pub fn with_expressions(mut self, expressions: Arc<dyn CelEngine>) -> Self {
        self.external.expressions = expressions;
        self
    }

    /// Returns the external dependencies.
    #[must_use]
    pub fn external(&self) -> &ExternalServices {
        &self.external
    }

    /// Shares the resource registry of another pipeline on the same store.
    #[must_use]
    pub fn with_registry(mut self, registry: Registry) -> Self {
        self.registry = registry;
        self
    }

    /// Replaces the store.
    #[must_use]
    pub fn with_store(mut self, store: Arc<dyn StoreHandle>) -> Self {
        self.store = store;
        self
    }

    /// Commits an empty transaction that is ordered after all earlier writes from this server, and returns its
    /// revision.
    pub async fn barrier(&self) -> Result<u64, Status> {
        match self.commit(PendingWrite::default()).await? {
            Outcome::Committed { revision } => Ok(revision.0),
            Outcome::Refused { .. } => {
                Err(Status::internal("the store rejected a barrier (no-op) write"))
            }
        }
    }

    /// Returns the currently served resources.
    #[must_use]
    pub fn resources(&self) -> Arc<Resources> {
        self.registry.snapshot(&*self.store)
    }

    /// Returns the target for an object key, in storage version.
    ///
    /// # Errors
    /// 404 if the resource is not served.
    pub fn target<'a>(&self, key: &'a ObjectKey) -> Result<Target<'a>, Status> {
        let collection = self.collection(&key.resource, &key.namespace)?;
        let resource = self.find_stored_version(key).unwrap_or(collection.resource);
        Ok(Target { name: &key.name, ..Target::collection(resource, &key.namespace) })
    }

    /// Returns the target for a collection. An empty namespace means all namespaces.
    ///
    /// # Errors
    /// 404 if the resource is not served.
    pub fn collection<'a>(
        &self,
        names: &GroupResource,
        namespace: &'a str,
    ) -> Result<Target<'a>, Status> {
        // Built-in resources do not wait for the registry, which may be parsing a CRD.
        let built_in = podium_types::kinds::stored(names).cloned();
        let resource = built_in.or_else(|| self.resources().stored(names).cloned());
        Ok(Target::collection(resource.ok_or_else(Status::no_such_resource)?, namespace))
    }

    pub(crate) fn environment(&self) -> Environment {
        Environment {
            store: Arc::clone(&self.store),
            clock: Arc::clone(&self.clock),
            webhook_client: Arc::clone(&self.external.webhook_client),
        }
    }

    #[must_use]
    pub fn store(&self) -> &Arc<dyn StoreHandle> {
        &self.store
    }

    /// Returns the size of the store without the part of the trash that gives way to any write.
    #[must_use]
    pub fn measure_live_bytes(view: &View) -> u64 {
        (view.bytes() as u64).saturating_sub(trash::measure_evictable(view))
    }

    /// Returns false if this server has seen the storage quota exceeded.
    #[must_use]
    pub fn is_within_quota(&self) -> bool {
        !self.alarm.is_full()
    }

    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    #[must_use]
    pub fn now(&self) -> Now {
        self.clock.now()
    }

    /// Authorizes a request. The methods that execute verbs call this themselves; use it for other operations.
    ///
    /// # Errors
    /// 401 for unauthenticated users, otherwise 403 with a description of the request.
    pub async fn authorize(
        &self,
        user: &User,
        verb: &str,
        subject: Subject<'_>,
    ) -> Result<(), Status> {
        self.authorize_selection(Attributes { user, verb, subject, fields: "" }).await
    }

    pub(crate) async fn decide(&self, request: Attributes<'_>) -> Result<Decision, Status> {
        let decision = self.authorizer.authorize(request, self.store.local()).await;
        if decision == Decision::Allow || request.user.as_node().is_none() {
            return Ok(decision);
        }
        // A node's permissions depend on its pods, and local state may lag behind the node's. Retry on a fresh view.
        Ok(self.authorizer.authorize(request, self.view_or_last().await?).await)
    }

    async fn authorize_selection(&self, request: Attributes<'_>) -> Result<(), Status> {
        let Attributes { user, verb, subject, .. } = request;
        let decision = self.decide(request).await?;
        note(|notes| notes.decided(&decision));
        match decision {
            Decision::Allow => Ok(()),
            Decision::Deny(_) if user.is_anonymous() => Err(Status::unauthorized()),
            Decision::Deny(reason) => Err(build_forbidden(user, verb, subject, &reason)),
        }
    }

    pub(crate) async fn authorize_target(
        &self,
        user: &User,
        verb: &str,
        target: &Target<'_>,
    ) -> Result<(), Status> {
        self.authorize_fields(user, verb, target, "").await
    }

    /// Authorizes a request with a field selector.
    async fn authorize_fields(
        &self,
        user: &User,
        verb: &str,
        target: &Target<'_>,
        fields: &str,
    ) -> Result<(), Status> {
        // A Namespace object is authorized within its own namespace.
        let is_namespace = *target.resource.storage_resource() == resources::NAMESPACES;
        let subject = Subject::Object {
            resource: &target.resource,
            subresource: target.subresource_name(),
            namespace: if is_namespace { target.name } else { target.namespace },
            name: target.name,
        };
        self.authorize_selection(Attributes { user, verb, subject, fields }).await
    }

    /// Returns the current period in which this server has no leader, if there is one.
    pub(crate) fn leaderless(&self) -> Option<crate::host_traits::Leaderless> {
        self.leaders.as_ref()?.leaderless()
    }

    /// Completes when this server has no leader.
    pub(crate) fn until_leaderless(&self) -> futures::future::BoxFuture<'static, ()> {
        match self.leaders.clone() {
            Some(leaders) => Box::pin(async move { drop(leaders.leader_lost().await) }),
            None => Box::pin(std::future::pending()),
        }
    }

    /// Returns a linearizable view, or a [`Status::is_leaderless`] error if there is no leader.
    async fn view(&self) -> Result<View, Status> {
        self.read_unless_leaderless(self.store.read()).await
    }

    /// Awaits a store read, but fails as soon as the cluster has no leader.
    async fn read_unless_leaderless<T>(
        &self,
        read: futures::future::BoxFuture<'_, Result<T, podium_store::StoreError>>,
    ) -> Result<T, Status> {
        let view = match &self.leaders {
            None => read.await,
            Some(leaders) => match select(read, leaders.leader_lost()).await {
                Either::Left((view, _)) => view,
                Either::Right((leaderless, _)) => return Err(Status::leaderless(&leaderless)),
            },
        };
        view.map_err(|error| Status::from_store(&error))
    }

    /// Returns a linearizable view, or the last known state if there is no leader.
    pub(crate) async fn view_or_last(&self) -> Result<View, Status> {
        match self.view().await {
            Err(status) if status.is_leaderless() => Ok(self.store.local()),
            view => view,
        }
    }

    async fn commit(&self, write: PendingWrite) -> Result<Outcome, Status> {
        self.commit_on(&mut read_basis::ReadBasis::default(), write).await
    }

    /// Commits a write, which also confirms the view that it is based on. `basis` is the source of that view. If the
    /// write would exceed its store size limit, evicts trash entries or fails.
    async fn commit_on(
        &self,
        basis: &mut read_basis::ReadBasis,
        write: PendingWrite,
    ) -> Result<Outcome, Status> {
        let PendingWrite { mut guards, operations, limit, quota_lock: _quota_lock, .. } = write;
        let quota = self.store_quota();
        let size_guard_index = guards.len();
        if let Some(limit) = limit {
            // Keep writes that are certain to be rejected out of the Raft log.
            let view = self.store.local();
            if !view.has_room_for(&operations, limit)
                && !Box::pin(self.make_room(&view, &operations, limit)).await?
            {
                return Err(self.alarm.reject(&view, quota, limit));
            }
            guards.push(Guard::Bytes(limit));
        }
        let id = TransactionId(self.ids.random());
        let transaction = Transaction { id, guards, operations };
        let Some(outcome) = basis.submit(&*self.store, transaction).await.transpose() else {
            // The view may have been stale. Report a conflict, so that the caller retries.
            return Ok(Outcome::Refused { guard: 0, current: None });
        };
        let view = self.store.local();
        match (outcome.map_err(|error| Status::from_store(&error))?, limit) {
            // While the trash has entries, the caller's next attempt can make room.
            (Outcome::Refused { guard, .. }, Some(limit))
                if guard == size_guard_index && trash::measure_evictable(&view) == 0 =>
            {
                Err(self.alarm.reject(&view, quota, limit))
            }
            (outcome, _) => {
                self.alarm.observe(&view, quota);
                Ok(outcome)
            }
        }
    }
}

/// Builds the 403 response for a denied request, in Kubernetes' wording. `reason` is the authorizer's, and may be
/// empty.
fn build_forbidden(user: &User, verb: &str, subject: Subject<'_>, reason: &str) -> Status {
    let (resource, subresource, namespace, name) = match subject {
        Subject::Path(path) => return Status::forbidden_path(&user.name, verb, path),
        Subject::Object { resource, subresource, namespace, name } => {
            (resource, subresource, namespace, name)
        }
    };
    let scope = if namespace.is_empty() {
        "at the cluster scope".to_owned()
    } else {
        format!("in the namespace {namespace:?}")
    };
    let mut plural = resource.names.resource.to_string();
    if !subresource.is_empty() {
        plural = format!("{plural}/{subresource}");
    }
    let mut message = format!(
        "User {:?} cannot {verb} resource {plural:?} in API group {:?} {scope}",
        user.name, resource.names.group
    );
    if !reason.is_empty() {
        message = format!("{message}: {reason}");
    }
    Status::forbidden(&resource.names, name, &message)
}
