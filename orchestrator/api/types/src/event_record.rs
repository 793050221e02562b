//! Event recording (the counterpart of client-go's EventRecorder).
//!
//! Identical reports about the same object share one Event with an increasing count. The Event's name is derived from
//! its content, so concurrent reporters create a single object and need not remember what they have reported. As in
//! Kubernetes, Events about cluster-scoped objects are in `default`.

use serde_json::json;

use crate::kind::resources;
use crate::names::derived;
use crate::panic_containment::{EVENT_PREFIX, PANICKED, RESUMED};
use crate::step::Step;
use crate::{Now, ObjectKey, namespace};

/// The reason of the Event that a controller repeats while the API server keeps refusing one of its writes.
pub const WRITE_REFUSED: &str = "WriteRefused";
/// The reason of the Event that ends a series of [`WRITE_REFUSED`] Events.
pub const WRITE_UNBLOCKED: &str = "WriteUnblocked";
/// The name prefix of those Events, so that they can be listed without reading all Events.
pub const REFUSAL_PREFIX: &str = "refused.";

/// Returns the name prefix of the Events that `podium why` reports. Only the cluster's components may use their
/// reasons.
#[must_use]
pub fn reserved_prefix(reason: &str) -> Option<&'static str> {
    match reason {
        PANICKED | RESUMED => Some(EVENT_PREFIX),
        WRITE_REFUSED | WRITE_UNBLOCKED => Some(REFUSAL_PREFIX),
        _ => None,
    }
}

/// The type of an Event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Informational.
    Normal,
    /// Something the user may have to act on.
    Warning,
}

impl Severity {
    /// Returns the value used in `Event.type`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// An Event to record about an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventRecord {
    pub regarding: Regarding,
    pub severity: Severity,
    /// A short CamelCase word: `FailedScheduling`.
    pub reason: String,
    /// The human-readable description.
    pub message: String,
    /// The action taken, such as `Scheduling`. Shown by events.k8s.io.
    pub action: &'static str,
    /// The reporting component, such as `default-scheduler`.
    pub component: &'static str,
}

/// The involved object of an Event.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Regarding {
    pub key: ObjectKey,
    /// The object's API version, such as `apps/v1`.
    pub api_version: String,
    /// The object's kind, such as `Deployment`.
    pub kind: String,
    pub uid: String,
    /// The object's resourceVersion at the time of the action that the Event reports.
    pub resource_version: String,
    /// The involved part, such as `spec.containers{web}`. Empty for the entire object.
    pub field_path: String,
}

/// An existing Event with the same content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExistingEvent {
    pub uid: String,
    /// Number of occurrences so far.
    pub count: i64,
}

impl EventRecord {
    /// The key of the Event.
    #[must_use]
    pub fn key(&self) -> ObjectKey {
        let regarding = &self.regarding;
        let object_namespace = &regarding.key.namespace;
        let namespace =
            if object_namespace.is_empty() { namespace::DEFAULT } else { object_namespace };
        let hash = derived::digest(&[
            &regarding.uid,
            &regarding.field_path,
            self.severity.as_str(),
            &self.reason,
            &self.message,
            self.component,
        ]);
        let prefix = reserved_prefix(&self.reason).unwrap_or_default();
        // Clients find Events by the object's name, so keep as much of it as fits in 253 characters.
        let base: String = prefix.chars().chain(regarding.key.name.chars()).take(236).collect();
        let name = format!("{}.{hash:.16}", base.trim_end_matches(['.', '-']));
        ObjectKey::new(resources::EVENTS, namespace, name)
    }

    /// Returns the API call that creates the Event or increments its count.
    #[must_use]
    pub fn record(&self, existing: Option<&ExistingEvent>, now: Now) -> Step {
        match existing {
            Some(existing) => increment_count(self.key(), existing, now),
            None => self.create(now),
        }
    }

    /// Returns the API call that creates the Event with a count of 1.
    fn create(&self, now: Now) -> Step {
        let key = self.key();
        let regarding = &self.regarding;
        let mut involved = json!({
            "apiVersion": regarding.api_version, "kind": regarding.kind, "name": regarding.key.name,
            "uid": regarding.uid, "resourceVersion": regarding.resource_version,
        });
        if !regarding.key.namespace.is_empty() {
            involved["namespace"] = json!(regarding.key.namespace);
        }
        if !regarding.field_path.is_empty() {
            involved["fieldPath"] = json!(regarding.field_path);
        }
        Step::Create {
            resource: resources::EVENTS,
            object: json!({
                "apiVersion": "v1", "kind": "Event",
                "metadata": {"name": key.name, "namespace": key.namespace},
                "involvedObject": involved,
                "type": self.severity.as_str(), "reason": self.reason, "message": self.message,
                "action": self.action,
                "source": {"component": self.component},
                "reportingComponent": self.component, "reportingInstance": self.component,
                "count": 1, "firstTimestamp": now.time(), "lastTimestamp": now.time(),
            }),
        }
    }
}

/// Returns the patch that increments an existing Event's count. It has no resourceVersion, so reporters never retry.
/// Concurrent increments may count as one, so the count is a lower bound.
fn increment_count(key: ObjectKey, existing: &ExistingEvent, now: Now) -> Step {
    Step::Patch {
        key,
        subresource: None,
        patch: json!({
            "metadata": {"uid": existing.uid},
            "count": existing.count.saturating_add(1),
            "lastTimestamp": now.time(),
        }),
    }
}
