//! Simulated API client: requests cross the simulated network and run in a member's production pipeline.
//!
//! Most writes go to the leader. Some go to another voter, whose store forwards the transaction, so that two API servers race.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use openraft::rt::AsyncRuntime;
use podium_api::host_traits::{Clock, IdSource};
use podium_api::patch::Patch;
use podium_api::pipeline::{
    AllocatableCidr, Config, DeleteOptions, PodRange, ReadOptions, WriteOptions,
};
use podium_api::status::Status;
use podium_api::{Pipeline, Target, User};
use podium_store::StoreHandle;
use podium_types::Propagation;
use podium_types::kind::resources;
use podium_types::{GroupResource, Now, ObjectKey};
use serde_json::Value;

use crate::cluster::{Cluster, WorkloadKind};
use crate::executor;
use crate::network::{DeliveryError, Work};
use crate::runtime::{SimRuntime, Sleep};

/// API client timeout.
const PATIENCE: Duration = Duration::from_secs(30);

/// The clock of the node with this number.
struct NodeTime(u16);

impl Clock for NodeTime {
    fn now(&self) -> Now {
        now_of(self.0)
    }
}

/// Reads a node's monotonic and wall clocks.
pub(crate) fn now_of(node: u16) -> Now {
    executor::with(|core| {
        let now = core.now();
        core.clock(node, |clock| clock.read(now))
    })
}

/// An ID generator that is determined by the simulation's seed.
struct SeededIds;

impl IdSource for SeededIds {
    fn random(&self) -> u128 {
        executor::with(|core| (u128::from(core.random()) << 64) | u128::from(core.random()))
    }
}

/// Builds a node's API request pipeline on top of a store.
pub(crate) fn pipeline(cluster: &Cluster, node: u16, store: Arc<dyn StoreHandle>) -> Pipeline {
    let mut config = Config::default();
    // Fully simulated nodes report their own addresses.
    if cluster.load() == WorkloadKind::Forming {
        let cidr = AllocatableCidr::new(Ipv4Addr::new(10, 244, 0, 0), 16);
        config.pods = Some(PodRange { cidr, node_prefix: 24 });
    }
    Pipeline::new(store, Arc::new(NodeTime(node)), Arc::new(SeededIds), config)
        .with_registry(cluster.registry(node))
}

/// An API request.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// A POST that creates an object.
    Create { resource: GroupResource, object: Value },
    /// A GET of one object.
    Get { key: ObjectKey },
    /// A PUT that replaces an object, or its subresource `part`.
    Update { key: ObjectKey, part: Option<&'static str>, object: Value },
    /// A merge PATCH of an object, or of its subresource `part`.
    Patch { key: ObjectKey, part: Option<&'static str>, patch: Value },
    /// A DELETE of one object.
    Delete {
        key: ObjectKey,
        uid: Option<String>,
        grace_seconds: Option<i64>,
        propagation: Option<Propagation>,
    },
    /// A POST that binds these pods to a node.
    Bind { pods: Vec<(ObjectKey, String)>, node: String },
}

/// The result of an API request.
#[derive(Clone, Debug)]
pub(crate) enum Outcome {
    /// The request succeeded.
    Done {
        /// The object in the response.
        object: Value,
    },
    /// The request was rejected and had no effect.
    Refused {
        /// The API server's error.
        status: Status,
    },
    /// The request may or may not have taken effect.
    Unknown,
}

/// Runs a request directly in the API pipeline, without crossing the simulated network.
pub(crate) async fn perform(pipeline: &Pipeline, user: &User, request: Request) -> Outcome {
    let result = attempt(pipeline, user, request).await;
    match result {
        Ok(object) => Outcome::Done { object },
        Err(status) if status.outcome_unknown => Outcome::Unknown,
        Err(status) => Outcome::Refused { status },
    }
}

async fn attempt(pipeline: &Pipeline, user: &User, request: Request) -> Result<Value, Status> {
    let options = WriteOptions::default();
    match request {
        Request::Create { resource, object } => {
            let namespace = podium_types::object::namespace(&object).to_owned();
            let key = ObjectKey::new(resource, namespace, "");
            let written = pipeline
                .create(user, &target(pipeline, &key, None)?, object.into(), &options)
                .await?;
            Ok(written.object)
        }
        Request::Get { key } => {
            let served =
                pipeline.get(user, &target(pipeline, &key, None)?, &ReadOptions::default()).await?;
            Ok(served.value())
        }
        Request::Update { key, part, object } => {
            let written = pipeline
                .update(user, &target(pipeline, &key, part)?, object.into(), &options)
                .await?;
            Ok(written.object)
        }
        Request::Patch { key, part, patch } => {
            let written = pipeline
                .patch(user, &target(pipeline, &key, part)?, &Patch::Merge(patch), &options)
                .await?;
            Ok(written.object)
        }
        Request::Delete { key, uid, grace_seconds, propagation } => {
            let options = DeleteOptions {
                uid,
                grace_period_seconds: grace_seconds,
                propagation,
                ..Default::default()
            };
            pipeline.delete(user, &target(pipeline, &key, None)?, &options).await?;
            Ok(Value::Null)
        }
        Request::Bind { pods, node } => bind(pipeline, user, &pods, &node).await,
    }
}

/// Binds pods to a node. Returns the first rejection if any pod was not bound.
async fn bind(
    pipeline: &Pipeline,
    user: &User,
    pods: &[(ObjectKey, String)],
    node: &str,
) -> Result<Value, Status> {
    for answer in pipeline.bind(user, node, pods).await? {
        answer?;
    }
    Ok(Value::Null)
}

fn target<'a>(
    pipeline: &Pipeline,
    key: &'a ObjectKey,
    part: Option<&str>,
) -> Result<Target<'a>, Status> {
    let target = pipeline.target(key)?;
    match part {
        None => Ok(target),
        Some(part) => target.part(part),
    }
}

/// An API client with a fixed network address and user. Clones are equivalent.
#[derive(Clone)]
pub(crate) struct ApiClient {
    cluster: Cluster,
    from: u16,
    user: User,
}

impl ApiClient {
    pub(crate) fn new(cluster: Cluster, from: u16, user: User) -> Self {
        Self { cluster, from, user }
    }

    /// Reads the client's monotonic and wall clocks.
    pub(crate) fn now(&self) -> Now {
        now_of(self.from)
    }

    /// Sends one request, without retries.
    pub(crate) async fn call(&self, request: Request) -> Outcome {
        let node = self.server();
        let (cluster, user) = (self.cluster.clone(), self.user.clone());
        let work: Work<Outcome> = Arc::new(move || {
            let (store, user, request) = (cluster.store(node), user.clone(), request.clone());
            let pipeline = store.map(|store| pipeline(&cluster, node, store));
            Box::pin(async move {
                match pipeline {
                    Some(pipeline) => perform(&pipeline, &user, request).await,
                    None => Outcome::Refused { status: Status::service_unavailable("starting") },
                }
            })
        });
        let exchange = self.cluster.network().exchange_once(self.from, node, work);
        match SimRuntime::timeout(PATIENCE, exchange).await {
            Err(_) | Ok(Err(DeliveryError::Broken)) => Outcome::Unknown,
            Ok(Err(DeliveryError::Refused)) => {
                Outcome::Refused { status: Status::service_unavailable("refused") }
            }
            Ok(Ok(outcome)) => outcome,
        }
    }

    /// Chooses an API server: usually the presumed leader, sometimes another member.
    fn server(&self) -> u16 {
        let numbers = self.cluster.numbers();
        let leader = self.cluster.leader();
        executor::with(|core| match leader {
            Some(leader) if !core.one_in(5) => leader,
            _ => numbers[usize::try_from(core.below(numbers.len() as u64)).unwrap_or(0)],
        })
    }

    /// Creates the Node, or updates its status if it exists.
    pub(crate) async fn ensure_node(&self, name: &str, node: Value) {
        let status = node["status"].clone();
        let request = Request::Create { resource: resources::NODES, object: node };
        if let Outcome::Refused { status: refusal } = self.insist(request).await
            && refusal.code == 409
        {
            let key = ObjectKey::new(resources::NODES, "", name);
            let patch = serde_json::json!({ "status": status });
            self.insist(Request::Patch { key, part: Some("status"), patch }).await;
        }
    }

    /// Retries a request until its outcome is known, including after transient rejections.
    pub(crate) async fn insist(&self, request: Request) -> Outcome {
        loop {
            match self.call(request.clone()).await {
                Outcome::Unknown => {}
                Outcome::Refused { status } if is_passing(&status) => {}
                outcome => return outcome,
            }
            Sleep::after(executor::with(|core| {
                core.between(Duration::from_millis(100), Duration::from_secs(2))
            }))
            .await;
        }
    }
}

/// Returns whether an error is transient.
pub(crate) fn is_passing(status: &Status) -> bool {
    matches!(status.code, 429 | 500 | 503 | 504 | 507)
}
