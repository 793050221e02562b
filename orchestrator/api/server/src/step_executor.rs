//! Executes the API writes that controllers request (`Step` values, such as create, patch or delete) through the API
//! server's request pipeline. Also issues service account tokens, which are not steps because they write nothing.

mod refusals;

pub use refusals::{execute_and_report, report_result};

use std::collections::BTreeMap;
use std::pin::pin;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt as _};
use podium_types::panic_containment::{Panic, contain_future};
use podium_types::{GroupResource, ObjectKey, Step, object};
use serde_json::{Value, json};

use crate::authentication::User;
use crate::panics::COMPONENT;
use crate::patch::Patch;
use crate::pipeline::{DeleteOptions, Input, Pipeline, Target, WriteOptions};
use crate::status::Status;

/// Maximum concurrent API calls: enough to fill one store commit batch, and a small fraction of the store's queue.
const CONCURRENCY: usize = 64;

/// Executes independent API writes (steps) and returns their results in order. Creations in the same namespace share
/// transactions.
pub async fn execute_all(
    pipeline: &Pipeline,
    user: &User,
    steps: Vec<Step>,
) -> Vec<Result<u64, Status>> {
    make_all_contained(pipeline, user, steps).await.into_iter().map(or_internal_error).collect()
}

/// The result of a call, or its panic.
pub type CallOutcome = Result<Result<u64, Status>, Panic>;

fn or_internal_error(attempt: CallOutcome) -> Result<u64, Status> {
    attempt.map_err(|panic| Status::panicked(&panic))?
}

/// Like [`execute_all`], but returns each call's panic to the caller. A panic in one call does not stop the others.
pub fn make_all_contained<'a>(
    pipeline: &'a Pipeline,
    user: &'a User,
    steps: Vec<Step>,
) -> BoxFuture<'a, Vec<CallOutcome>> {
    Box::pin(async move {
        let mut batches = BTreeMap::<_, CreateBatch>::new();
        let mut calls = Vec::new();
        for (index, step) in steps.into_iter().enumerate() {
            match step {
                Step::Create { resource, object } => {
                    let namespace = object::namespace(&object).to_owned();
                    let batch = batches.entry((resource, namespace)).or_default();
                    batch.indices.push(index);
                    batch.objects.push(object);
                }
                step => calls.push(
                    async move { vec![(index, attempt(pipeline, user, step).await)] }.boxed(),
                ),
            }
        }
        for ((resource, namespace), batch) in batches {
            calls.push(create_batch(pipeline, user, resource, namespace, batch).boxed());
        }
        let per_call: Vec<Vec<_>> = stream::iter(calls).buffered(CONCURRENCY).collect().await;
        let mut outcomes: Vec<_> = per_call.into_iter().flatten().collect();
        outcomes.sort_by_key(|(index, _)| *index);
        outcomes.into_iter().map(|(_, outcome)| outcome).collect()
    })
}

/// Creates a batch of objects, and returns each one's outcome with the index of its step.
async fn create_batch(
    pipeline: &Pipeline,
    user: &User,
    resource: GroupResource,
    namespace: String,
    CreateBatch { indices, objects }: CreateBatch,
) -> Vec<(usize, CallOutcome)> {
    let outcomes = match pipeline.collection(&resource, &namespace) {
        Ok(target) => {
            let create = pin!(pipeline.create_all(user, &target, &objects));
            match contain_future(COMPONENT, create).await {
                Ok(results) => results.into_iter().map(Ok).collect(),
                Err(panic) => vec![Err(panic); indices.len()],
            }
        }
        Err(status) => vec![Ok(Err(status)); indices.len()],
    };
    indices.into_iter().zip(outcomes).collect()
}

/// Objects of one resource to create in one namespace.
#[derive(Default)]
struct CreateBatch {
    /// For each object, the index of its step in the caller's list.
    indices: Vec<usize>,
    objects: Vec<Value>,
}

/// Executes one API write (step) and returns the store revision at which it took effect.
///
/// # Errors
/// Returns the pipeline's error. For a Bind, this is the first rejected pod's; other pods may have been bound.
pub async fn execute_step(pipeline: &Pipeline, user: &User, step: Step) -> Result<u64, Status> {
    or_internal_error(attempt(pipeline, user, step).await)
}

fn attempt<'a>(pipeline: &'a Pipeline, user: &'a User, step: Step) -> BoxFuture<'a, CallOutcome> {
    Box::pin(async move {
        let target = match &step {
            Step::Update { key, .. }
            | Step::Patch { key, .. }
            | Step::Delete { key, .. }
            | Step::Evict { pod: key, .. } => Some(key.clone()),
            Step::Create { .. } | Step::Bind { .. } => None,
        };
        let result = contain_future(COMPONENT, pin!(dispatch(pipeline, user, step))).await;
        result.map_err(|panic| Panic { culprit: target.map(Box::new), ..panic })
    })
}

/// Executes a step with the matching pipeline verb, and returns the revision at which it took effect.
async fn dispatch(pipeline: &Pipeline, user: &User, step: Step) -> Result<u64, Status> {
    let options = WriteOptions::default();
    match step {
        Step::Create { resource, object } => {
            let namespace = object::namespace(&object).to_owned();
            let name = object::name(&object).to_owned();
            let key = ObjectKey::new(resource, namespace, name);
            let target = Target { name: "", ..target(pipeline, &key, None)? };
            Ok(pipeline.create_served(user, &target, object.into(), &options).await?.revision)
        }
        Step::Update { key, subresource, object } => {
            update(pipeline, user, &key, subresource, object.into()).await
        }
        Step::Patch { key, subresource, patch } => {
            let target = target(pipeline, &key, subresource)?;
            Ok(pipeline.patch(user, &target, &Patch::Merge(patch), &options).await?.revision)
        }
        Step::Delete { key, uid, grace_seconds, propagation } => {
            let options = DeleteOptions {
                grace_period_seconds: grace_seconds,
                uid: Some(uid),
                propagation: Some(propagation),
                ..DeleteOptions::default()
            };
            Ok(pipeline.delete(user, &target(pipeline, &key, None)?, &options).await?.revision)
        }
        Step::Evict { pod, uid } => {
            let eviction = json!({
                "metadata": {"name": pod.name, "namespace": pod.namespace},
                "deleteOptions": {"preconditions": {"uid": uid}},
            });
            let target = target(pipeline, &pod, Some("eviction"))?;
            Ok(pipeline.create(user, &target, eviction.into(), &options).await?.revision)
        }
        Step::Bind { pods } => {
            let mut latest_revision = 0;
            for bound in pipeline.bind_all(user, &pods).await? {
                latest_revision = latest_revision.max(bound?);
            }
            Ok(latest_revision)
        }
    }
}

/// Executes a [`Step::Update`]. The object may still be undecoded.
pub async fn update(
    pipeline: &Pipeline,
    user: &User,
    key: &ObjectKey,
    subresource: Option<&str>,
    object: Input,
) -> Result<u64, Status> {
    let target = target(pipeline, key, subresource)?;
    Ok(pipeline.update(user, &target, object, &WriteOptions::default()).await?.revision)
}

/// Submits a TokenRequest for a ServiceAccount and returns the response.
pub async fn token(
    pipeline: &Pipeline,
    user: &User,
    account: &ObjectKey,
    request: Value,
) -> Result<Value, Status> {
    let target = target(pipeline, account, Some("token"))?;
    Ok(pipeline.create(user, &target, request.into(), &WriteOptions::default()).await?.object)
}

fn target<'a>(
    pipeline: &Pipeline,
    key: &'a ObjectKey,
    subresource: Option<&str>,
) -> Result<Target<'a>, Status> {
    let target = pipeline.target(key)?;
    match subresource {
        None => Ok(target),
        Some(part) => target.part(part),
    }
}
