//! The verbs, carried out on a store.
//!
//! ```text
//!            ┌ authorize ─ decode ─ mutate ─ prepare ─ claim ─ validate ─ admit ─┐
//!  request ──┤                    (on a linearizable view)                       ├─► transaction ─► answer
//!            └──────────────◄── somebody was faster: again ◄────────────────────┘
//! ```
//!
//! A write is decided on a view and committed with guards on everything the decision rests on (the object's revision, its
//! namespace, the addresses it takes), so two servers that decide at the same time cannot both be right. A decision
//! whose guard fails is made again on a newer view.
//!
//! No I/O, clock, randomness or runtime of its own: [`StoreHandle`], [`Clock`] and [`IdSource`] are handed in.

pub(crate) mod admission_chain;
mod admit;
mod allocation;
mod apply;
mod bind;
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
mod node_ports;
mod options;
pub(crate) mod pod_cidrs;
mod read;
mod resource_quota;
pub(crate) mod review;
pub(crate) mod scale;
mod served_object;
mod signers;
mod splice;
mod store_capacity;
mod store_quota;
mod token;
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
use crate::pipeline::admission_chain::{AdmissionChain, Level, WebhookMetrics};
use crate::planted_bugs::Bugs;
use crate::registry::{Registry, Resources};
use crate::status::Status;
use crate::webhook_client::{NoWebhookClient, WebhookClient};

use resource_quota::QuotaLocks;
use store_capacity::CapacityAlarm;
use write::PendingWrite;

pub use decode::Input;
pub use delete::DeleteResult;
pub use options::{
    DeleteOptions, FieldValidation, ListOptions, ReadOptions, ResourceVersionMatch, WatchOptions,
    WriteOptions,
};
pub use pod_cidrs::PodRange;
pub use podium_types::cidr::{Cidr, CidrError};
pub use read::Listing;
pub use served_object::ServedObject;
pub use watch::{WatchEvent, WatchKind, Watcher};

/// How often a write is decided again because somebody else was faster. More than any honest contention needs.
const MOST_ATTEMPTS: usize = 64;

/// What a cluster decides once.
#[derive(Debug, Clone)]
pub struct Config {
    /// Where the addresses of Services come from, beside what ServiceCIDRs add.
    pub service_cidr: Cidr,
    /// Addresses in it that no Service gets: that of the cluster's DNS.
    pub reserved: Vec<Ipv4Addr>,
    /// Where the pod addresses of nodes come from; without it a node has those that it says.
    pub pods: Option<PodRange>,
    /// How many bytes users' objects may take in the store; a quarter more is left for what the cluster notes of them.
    /// `None` derives it from the voters' memory.
    pub store_bytes: Option<u64>,
    /// What pods have to keep to where their namespace says nothing.
    pub pod_security: Level,
    /// Who issues tokens: a URL, at which others find the keys to check them.
    pub issuer: String,
    /// None.
    pub bugs: Bugs,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            service_cidr: Cidr::new(Ipv4Addr::new(10, 96, 0, 0), 16),
            reserved: vec![Ipv4Addr::new(10, 96, 0, 10)],
            pods: None,
            store_bytes: None,
            pod_security: Level::default(),
            issuer: tokens::ISSUER.to_owned(),
            bugs: Bugs::NONE,
        }
    }
}

/// What a request is about.
#[derive(Debug, Clone)]
pub struct Target<'a> {
    /// The resource.
    pub resource: Arc<Resource>,
    /// The namespace; empty for the cluster scope, and for all namespaces.
    pub namespace: &'a str,
    /// The object; empty for collections.
    pub name: &'a str,
    /// The part of it.
    pub subresource: Option<Subresource>,
}

impl<'a> Target<'a> {
    /// All objects of a resource, in one namespace or (empty) everywhere.
    #[must_use]
    pub fn collection(resource: Arc<Resource>, namespace: &'a str) -> Self {
        Self { resource, namespace, name: "", subresource: None }
    }

    /// A part of the object.
    ///
    /// # Errors
    /// 404 if its resource has no such part.
    pub fn part(self, subresource: &str) -> Result<Self, Status> {
        let part = self.resource.subresource(subresource).cloned();
        Ok(Self { subresource: Some(part.ok_or_else(Status::no_such_resource)?), ..self })
    }

    /// What bodies and answers are.
    pub(crate) fn kind(&self) -> &Arc<Kind> {
        let part = self.subresource.as_ref().and_then(|part| part.kind.as_ref());
        part.unwrap_or(&self.resource.kind)
    }

    /// What the part of it does.
    fn action(&self) -> Option<Action> {
        self.subresource.as_ref().map(|part| part.action)
    }

    /// Its name in messages: `pods/binding`.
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

    /// Where the object is stored.
    pub(crate) fn key(&self) -> String {
        self.key_of(self.name)
    }

    fn key_of(&self, name: &str) -> String {
        ObjectKey::new(self.resource.stored_as().clone(), self.namespace, name).storage_key()
    }

    fn part_name(&self) -> &'static str {
        self.subresource.as_ref().map_or("", |part| part.name)
    }
}

/// What a write has made.
#[derive(Debug, Clone)]
pub struct WriteResult {
    /// The object as served, with its resourceVersion.
    pub object: serde_json::Value,
    /// The revision of the object; of the transaction, if there was something to change.
    pub revision: u64,
    /// Sentences for the client.
    pub warnings: Vec<String>,
}

/// What a decision may have to wait for, beside the store.
#[derive(Clone)]
pub struct ExternalServices {
    /// Servers of others.
    pub callbacks: Arc<dyn WebhookClient>,
    /// What runs CEL.
    pub expressions: Arc<dyn CelEngine>,
    /// What has come of asking webhooks.
    pub webhook_calls: Arc<WebhookMetrics>,
}

impl Default for ExternalServices {
    fn default() -> Self {
        Self {
            callbacks: Arc::new(NoWebhookClient),
            expressions: Arc::new(NoCelEngine),
            webhook_calls: Arc::default(),
        }
    }
}

/// The verbs. Cheap to clone.
#[derive(Clone)]
pub struct Pipeline {
    store: Arc<dyn StoreHandle>,
    clock: Arc<dyn Clock>,
    ids: Arc<dyn IdSource>,
    authorizer: Arc<dyn Authorizer>,
    admission: AdmissionChain,
    beats: Option<Arc<dyn HeartbeatSource>>,
    leaders: Option<Arc<dyn LeaderMonitor>>,
    outside: ExternalServices,
    registry: Registry,
    turns: QuotaLocks,
    alarm: CapacityAlarm,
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
            beats: None,
            leaders: None,
            outside: ExternalServices::default(),
            registry,
            turns: QuotaLocks::default(),
            alarm: CapacityAlarm::default(),
            default_quota: Arc::default(),
            keys: KeyRing::default(),
            providers: None,
            config,
        }
    }

    /// The same with another authorizer.
    #[must_use]
    pub fn with_authorizer(mut self, authorizer: Arc<dyn Authorizer>) -> Self {
        self.authorizer = authorizer;
        self
    }

    /// The same with other stages.
    #[must_use]
    pub fn with_admission(mut self, admission: AdmissionChain) -> Self {
        self.admission = admission;
        self
    }

    /// The same where nodes are heard: their Leases tell when.
    #[must_use]
    pub fn with_beats(mut self, beats: Arc<dyn HeartbeatSource>) -> Self {
        self.beats = Some(beats);
        self
    }

    /// The same where it is known whether anybody leads: nobody waits for a leader in vain.
    #[must_use]
    pub fn with_leaders(mut self, leaders: Arc<dyn LeaderMonitor>) -> Self {
        self.leaders = Some(leaders);
        self
    }

    /// The same where servers of others can be called.
    #[must_use]
    pub fn with_callbacks(mut self, callbacks: Arc<dyn WebhookClient>) -> Self {
        self.outside.callbacks = callbacks;
        self
    }

    /// The same where expressions can be run.
    #[must_use]
    pub fn with_expressions(mut self, expressions: Arc<dyn CelEngine>) -> Self {
        self.outside.expressions = expressions;
        self
    }

    /// What decisions may wait for.
    #[must_use]
    pub fn outside(&self) -> &ExternalServices {
        &self.outside
    }

    /// The same with the kinds that another pipeline over its store has read.
    #[must_use]
    pub fn with_registry(mut self, registry: Registry) -> Self {
        self.registry = registry;
        self
    }

    /// The same over another store.
    #[must_use]
    pub fn with_store(mut self, store: Arc<dyn StoreHandle>) -> Self {
        self.store = store;
        self
    }

    /// Commits nothing, behind everything that has been given to the store from here, and says at which revision.
    ///
    /// # Errors
    /// The store's.
    pub async fn barrier(&self) -> Result<u64, Status> {
        match self.commit(PendingWrite::default()).await? {
            Outcome::Committed { revision } => Ok(revision.0),
            Outcome::Refused { .. } => Err(Status::internal("a barrier was refused")),
        }
    }

    /// What is served now.
    #[must_use]
    pub fn resources(&self) -> Arc<Resources> {
        self.registry.of(&*self.store)
    }

    /// An object by its key, in the form in which it is stored.
    ///
    /// # Errors
    /// 404 if its resource is not served.
    pub fn target<'a>(&self, key: &'a ObjectKey) -> Result<Target<'a>, Status> {
        let collection = self.collection(&key.resource, &key.namespace)?;
        let resource = self.version_of(key).unwrap_or(collection.resource);
        Ok(Target { name: &key.name, ..Target::collection(resource, &key.namespace) })
    }

    /// All objects that are stored under these names, in one namespace or (empty) everywhere.
    ///
    /// # Errors
    /// 404 if they are not served.
    pub fn collection<'a>(
        &self,
        names: &GroupResource,
        namespace: &'a str,
    ) -> Result<Target<'a>, Status> {
        let resources = self.resources();
        let resource = resources.stored(names).ok_or_else(Status::no_such_resource)?;
        Ok(Target::collection(Arc::clone(resource), namespace))
    }

    pub(crate) fn environment(&self) -> Environment {
        Environment {
            store: Arc::clone(&self.store),
            clock: Arc::clone(&self.clock),
            callbacks: Arc::clone(&self.outside.callbacks),
        }
    }

    /// The store below.
    #[must_use]
    pub fn store(&self) -> &Arc<dyn StoreHandle> {
        &self.store
    }

    /// Whether the store takes new objects, as far as this server has seen.
    #[must_use]
    pub fn has_room(&self) -> bool {
        !self.alarm.is_full()
    }

    /// The mistakes that it makes.
    pub(crate) fn bugs(&self) -> Bugs {
        self.config.bugs
    }

    /// What it was made with.
    #[must_use]
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Where it has the time from.
    #[must_use]
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// The time.
    #[must_use]
    pub fn now(&self) -> Now {
        self.clock.now()
    }

    /// Asks the authorizer. Every verb does it by itself; callers do for what is not a verb.
    ///
    /// # Errors
    /// 401 for those who have proven nothing, else 403, with a message that says what was asked.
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
        // What a node may depends on the pods that are bound to it, and this server may know them later than the node.
        Ok(self.authorizer.authorize(request, self.view_or_last().await?).await)
    }

    async fn authorize_selection(&self, request: Attributes<'_>) -> Result<(), Status> {
        let Attributes { user, verb, subject, .. } = request;
        let decision = self.decide(request).await?;
        note(|notes| notes.decided(&decision));
        match decision {
            Decision::Allow => Ok(()),
            Decision::Deny(_) if user.is_anonymous() => Err(Status::unauthorized()),
            Decision::Deny(reason) => Err(refusal(user, verb, subject, &reason)),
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

    /// The same for those objects of a collection whose fields are so.
    async fn authorize_fields(
        &self,
        user: &User,
        verb: &str,
        target: &Target<'_>,
        fields: &str,
    ) -> Result<(), Status> {
        // Whoever may look into a namespace may look at it.
        let is_namespace = *target.resource.stored_as() == resources::NAMESPACES;
        let subject = Subject::Object {
            resource: &target.resource,
            subresource: target.part_name(),
            namespace: if is_namespace { target.name } else { target.namespace },
            name: target.name,
        };
        self.authorize_selection(Attributes { user, verb, subject, fields }).await
    }

    /// Everything that anybody has been told is done; [`Status::is_leaderless`] if nobody can know that now.
    async fn view(&self) -> Result<View, Status> {
        let read = self.store.read();
        let view = match &self.leaders {
            None => read.await,
            Some(leaders) => match select(read, leaders.silent()).await {
                Either::Left((view, _)) => view,
                Either::Right((silence, _)) => return Err(Status::leaderless(&silence)),
            },
        };
        view.map_err(|error| Status::from_store(&error))
    }

    /// The same, or the last known state while nobody leads: for what has to go on then.
    pub(crate) async fn view_or_last(&self) -> Result<View, Status> {
        match self.view().await {
            Err(status) if status.is_leaderless() => Ok(self.store.local()),
            view => view,
        }
    }

    async fn commit(&self, write: PendingWrite) -> Result<Outcome, Status> {
        let PendingWrite { mut guards, operations, limit, turn: _turn, .. } = write;
        let (quota, others) = (self.store_quota(), guards.len());
        if let Some(limit) = limit {
            // What is refused anyhow shall not go through the log.
            let view = self.store.local();
            if !view.has_room_for(&operations, limit) {
                return Err(self.alarm.refuse(&view, quota, limit));
            }
            guards.push(Guard::Bytes(limit));
        }
        let id = TransactionId(self.ids.random());
        let transaction = Transaction { id, guards, operations };
        let outcome = self.store.submit(transaction).await;
        let view = self.store.local();
        match (outcome.map_err(|error| Status::from_store(&error))?, limit) {
            (Outcome::Refused { guard, .. }, Some(limit)) if guard == others => {
                Err(self.alarm.refuse(&view, quota, limit))
            }
            (outcome, _) => {
                self.alarm.look(&view, quota);
                Ok(outcome)
            }
        }
    }
}

fn refusal(user: &User, verb: &str, subject: Subject<'_>, reason: &str) -> Status {
    let (resource, subresource, namespace, name) = match subject {
        Subject::Path(path) => return Status::forbidden_path(&user.name, verb, path),
        Subject::Object { resource, subresource, namespace, name } => {
            (resource, subresource, namespace, name)
        }
    };
    let place = if namespace.is_empty() {
        "at the cluster scope".to_owned()
    } else {
        format!("in the namespace {namespace:?}")
    };
    let mut plural = resource.names.resource.to_string();
    if !subresource.is_empty() {
        plural = format!("{plural}/{subresource}");
    }
    let mut why = format!(
        "User {:?} cannot {verb} resource {plural:?} in API group {:?} {place}",
        user.name, resource.names.group
    );
    if !reason.is_empty() {
        why = format!("{why}: {reason}");
    }
    Status::forbidden(&resource.names, name, &why)
}
