//! Recording of Kubernetes Events.

use podium_api::client::{ApiError, SharedClient};
use podium_api::host_traits::Clock;
use podium_types::event_record::ExistingEvent;
use podium_types::kind::resources;
use podium_types::{EventRecord, ObjectKey, Regarding, Severity, object};

/// Builds an Event about a Node.
pub fn node_event(name: &str, severity: Severity, reason: &str, message: String) -> EventRecord {
    EventRecord {
        regarding: Regarding {
            key: ObjectKey::new(resources::NODES, "", name),
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            // Node Events use the name as the UID, because kubectl searches for them that way.
            uid: name.to_owned(),
            resource_version: String::new(),
            field_path: String::new(),
        },
        severity,
        reason: reason.to_owned(),
        message,
        action: "",
        component: "kubelet",
    }
}

/// Creates an Event or increments the count of an identical one. Best effort: a rejected Event is dropped.
pub async fn record(client: &SharedClient, clock: &dyn Clock, event_record: &EventRecord) {
    if let Err(refusal) = write(client, event_record, clock).await {
        tracing::debug!(reason = %event_record.reason, %refusal, "cannot record Event");
    }
}

async fn write(
    client: &SharedClient,
    event_record: &EventRecord,
    clock: &dyn Clock,
) -> Result<(), ApiError> {
    let existing = client.get(&event_record.key()).await?.map(|event| ExistingEvent {
        uid: object::uid(&event).to_owned(),
        count: object::i64_at(&event, &["count"]).unwrap_or(1),
    });
    client.call(event_record.record(existing.as_ref(), clock.now())).await.map(drop)
}
