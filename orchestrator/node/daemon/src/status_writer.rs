//! API writers for the agent's pod statuses and Events.

use std::sync::Arc;

use podium_agent::{BoxFuture, EventSink, PodRef, SinkError, StatusSink};
use podium_api::client::{ApiError, SharedClient};
use podium_api::host_traits::Clock;
use podium_limits::sizing;
use podium_node_common::events::record;
use podium_pod_lifecycle::{LifecycleEvent, merge_status};
use podium_store::StoreHandle;
use podium_types::k8s::api::core::v1::{Pod, PodStatus};
use podium_types::kind::resources;
use podium_types::{EventRecord, ObjectKey, Propagation, Regarding, Step, object};
use serde_json::Value;
use tokio::sync::mpsc;

/// Maximum attempts to merge and write a status on conflict.
const ATTEMPTS: usize = 5;

/// Writes pods' statuses.
pub(crate) struct StatusWriter {
    client: SharedClient,
    cache: Arc<dyn StoreHandle>,
}

impl StatusWriter {
    pub(crate) fn new(client: SharedClient, cache: Arc<dyn StoreHandle>) -> Self {
        Self { client, cache }
    }

    /// Writes the status on the basis of the cached pod, which saves a linearizable read. The cache may be stale, so only success counts.
    async fn write_from_cache(&self, pod: &PodRef, ours: &PodStatus) -> Option<u64> {
        let key = key_of(pod);
        let record = self.cache.local().get(&key.storage_key()).cloned()?;
        let mut cached: Value = serde_json::from_slice(&record.value).ok()?;
        if object::uid(&cached) != pod.uid {
            return None;
        }
        object::set_resource_version(&mut cached, Some(record.mod_revision.0));
        self.client.call(plan_update(key, cached, ours).ok()??).await.ok()
    }

    async fn attempt(&self, pod: &PodRef, ours: &PodStatus) -> Result<(), Attempt> {
        let key = key_of(pod);
        let present = match self.client.get(&key).await {
            // The name now belongs to a pod on another node, which this node may not read.
            Err(refusal) if refusal.is("Forbidden") => None,
            present => present.map_err(ended)?,
        };
        let Some(present) = present.filter(|present| object::uid(present) == pod.uid) else {
            return Err(Attempt::Ended(SinkError::Gone));
        };
        let Some(step) = plan_update(key, present, ours)? else { return Ok(()) };
        match self.client.call(step).await {
            Ok(_) => Ok(()),
            Err(refusal) if refusal.is("Conflict") => Err(Attempt::Again),
            Err(refusal) => Err(ended(refusal)),
        }
    }
}

/// Returns the write that merges the agent's status into the pod, unless nothing would change.
fn plan_update(key: ObjectKey, mut pod: Value, ours: &PodStatus) -> Result<Option<Step>, Attempt> {
    let refuse =
        |error: &dyn std::fmt::Display| Attempt::Ended(SinkError::Refused(error.to_string()));
    let known: Pod = object::from_value(&pod).map_err(|error| refuse(&error))?;
    let known = known.status.unwrap_or_default();
    let merged = merge_status(&known, ours);
    if merged == known {
        return Ok(None);
    }
    let status = object::to_value(&merged).map_err(|error| refuse(&error))?;
    object::map_of(&mut pod).insert("status".to_owned(), status);
    Ok(Some(Step::Update { key, subresource: Some("status"), object: pod }))
}

enum Attempt {
    Again,
    Ended(SinkError),
}

fn ended(refusal: ApiError) -> Attempt {
    Attempt::Ended(sink_error(refusal))
}

fn key_of(pod: &PodRef) -> ObjectKey {
    ObjectKey::new(resources::PODS, pod.namespace.clone(), pod.name.clone())
}

fn sink_error(refusal: ApiError) -> SinkError {
    match refusal {
        refusal if refusal.is("NotFound") => SinkError::Gone,
        refusal if refusal.is_transient() => SinkError::Unavailable(refusal.message),
        refusal => SinkError::Refused(refusal.message),
    }
}

impl StatusSink for StatusWriter {
    fn write<'a>(
        &'a self,
        pod: &'a PodRef,
        status: &'a PodStatus,
    ) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(async move {
            if self.write_from_cache(pod, status).await.is_some() {
                return Ok(());
            }
            for _ in 0..ATTEMPTS {
                match self.attempt(pod, status).await {
                    Err(Attempt::Again) => {}
                    Err(Attempt::Ended(error)) => return Err(error),
                    Ok(()) => return Ok(()),
                }
            }
            Err(SinkError::Unavailable(
                "the status update conflicted repeatedly with other changes to the pod".to_owned(),
            ))
        })
    }

    fn delete<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, Result<(), SinkError>> {
        Box::pin(async move {
            let step = Step::Delete {
                key: key_of(pod),
                uid: pod.uid.clone(),
                grace_seconds: Some(0),
                propagation: Propagation::Background,
            };
            match self.client.call(step).await {
                Ok(_) => Ok(()),
                // Another pod has the name now.
                Err(refusal) if refusal.is("Conflict") => Err(SinkError::Gone),
                Err(refusal) => Err(sink_error(refusal)),
            }
        })
    }
}

/// Writes Events sequentially, in the background.
pub(crate) struct EventWriter {
    queue: mpsc::Sender<EventRecord>,
}

impl EventWriter {
    /// Starts the background task that writes the Events.
    pub(crate) fn start(client: SharedClient, clock: Arc<dyn Clock>) -> Self {
        let (queue, mut waiting) = mpsc::channel(sizing::QUEUED_EVENTS.get());
        podium_tasks::spawn(async move {
            while let Some(notice) = waiting.recv().await {
                record(&client, &*clock, &notice).await;
            }
        });
        Self { queue }
    }
}

impl EventSink for EventWriter {
    fn record(&self, pod: &PodRef, occurrence: &LifecycleEvent) {
        let notice = EventRecord {
            regarding: Regarding {
                key: key_of(pod),
                api_version: "v1".to_owned(),
                kind: "Pod".to_owned(),
                uid: pod.uid.clone(),
                resource_version: String::new(),
                field_path: occurrence.field_path.clone().unwrap_or_default(),
            },
            severity: occurrence.severity,
            reason: occurrence.reason.clone(),
            message: occurrence.message.clone(),
            action: "",
            component: "kubelet",
        };
        if self.queue.try_send(notice).is_err() {
            let limit = sizing::QUEUED_EVENTS.report();
            tracing::warn!(%pod, reason = %occurrence.reason, "dropping an Event: {limit}");
        }
    }
}

#[cfg(test)]
mod tests;
