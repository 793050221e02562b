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

    /// Writes the status on the basis of the cached pod, which saves a linearizable read. The cache may be stale, so
    /// only success counts.
    async fn write_from_cache(&self, pod: &PodRef, agent_status: &PodStatus) -> Option<u64> {
        let key = key_of(pod);
        let record = self.cache.local().get(&key.storage_key()).cloned()?;
        let mut cached: Value = serde_json::from_slice(&record.value).ok()?;
        if object::uid(&cached) != pod.uid {
            return None;
        }
        object::set_resource_version(&mut cached, Some(record.mod_revision.0));
        self.client.call(plan_update(key, cached, agent_status).ok()??).await.ok()
    }

    /// Reads the pod from the API, and writes the merged status if it differs.
    async fn try_write(&self, pod: &PodRef, agent_status: &PodStatus) -> Result<(), WriteFailure> {
        let key = key_of(pod);
        let current = match self.client.get(&key).await {
            // The name now belongs to a pod on another node, which this node may not read.
            Err(error) if error.is("Forbidden") => None,
            current => current.map_err(to_final_failure)?,
        };
        let Some(current) = current.filter(|current| object::uid(current) == pod.uid) else {
            return Err(WriteFailure::Final(SinkError::Gone));
        };
        let Some(step) = plan_update(key, current, agent_status)? else { return Ok(()) };
        match self.client.call(step).await {
            Ok(_) => Ok(()),
            Err(error) if error.is("Conflict") => Err(WriteFailure::Conflict),
            Err(error) => Err(to_final_failure(error)),
        }
    }
}

/// Returns the write that merges the agent's status into the pod, unless nothing would change.
fn plan_update(
    key: ObjectKey,
    mut pod: Value,
    agent_status: &PodStatus,
) -> Result<Option<Step>, WriteFailure> {
    let refuse =
        |error: &dyn std::fmt::Display| WriteFailure::Final(SinkError::Refused(error.to_string()));
    let current: Pod = object::from_value(&pod).map_err(|error| refuse(&error))?;
    let current = current.status.unwrap_or_default();
    let merged = merge_status(&current, agent_status);
    if merged == current {
        return Ok(None);
    }
    let status = object::to_value(&merged).map_err(|error| refuse(&error))?;
    object::ensure_map(&mut pod).insert("status".to_owned(), status);
    Ok(Some(Step::Update { key, subresource: Some("status"), object: pod }))
}

enum WriteFailure {
    Conflict,
    Final(SinkError),
}

fn to_final_failure(error: ApiError) -> WriteFailure {
    WriteFailure::Final(sink_error(error))
}

fn key_of(pod: &PodRef) -> ObjectKey {
    ObjectKey::new(resources::PODS, pod.namespace.clone(), pod.name.clone())
}

fn sink_error(error: ApiError) -> SinkError {
    match error {
        error if error.is("NotFound") => SinkError::Gone,
        error if error.is_transient() => SinkError::Unavailable(error.message),
        error => SinkError::Refused(error.message),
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
                match self.try_write(pod, status).await {
                    Err(WriteFailure::Conflict) => {}
                    Err(WriteFailure::Final(error)) => return Err(error),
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
                Err(error) if error.is("Conflict") => Err(SinkError::Gone),
                Err(error) => Err(sink_error(error)),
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
            while let Some(event_record) = waiting.recv().await {
                record(&client, &*clock, &event_record).await;
            }
        });
        Self { queue }
    }
}

impl EventSink for EventWriter {
    fn record(&self, pod: &PodRef, event: &LifecycleEvent) {
        let event_record = EventRecord {
            regarding: Regarding {
                key: key_of(pod),
                api_version: "v1".to_owned(),
                kind: "Pod".to_owned(),
                uid: pod.uid.clone(),
                resource_version: String::new(),
                field_path: event.field_path.clone().unwrap_or_default(),
            },
            severity: event.severity,
            reason: event.reason.clone(),
            message: event.message.clone(),
            action: "",
            component: "kubelet",
        };
        if self.queue.try_send(event_record).is_err() {
            let limit = sizing::QUEUED_EVENTS.report();
            tracing::warn!(%pod, reason = %event.reason, "dropping an Event: {limit}");
        }
    }
}

#[cfg(test)]
mod tests;
