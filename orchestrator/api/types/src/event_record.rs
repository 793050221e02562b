//! What users are told about an object, and how it becomes an Event.
//!
//! The same notice about the same object is one Event whose count goes up. Its name is a function of the notice, so two
//! reporters that race make one object, and nobody has to remember what was told. Events of cluster-scoped objects
//! stand in `default`, as Kubernetes has it.

use serde_json::json;

use crate::kind::resources;
use crate::names::derived;
use crate::panic_containment::{EVENT_PREFIX, PANICKED, RESUMED};
use crate::step::Step;
use crate::{Now, ObjectKey, namespace};

/// Whether somebody may have to act.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// As it should be.
    Normal,
    /// Something the user may have to act on.
    Warning,
}

impl Severity {
    /// As `Event.type` spells it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// Something to tell about an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventRecord {
    /// What it is about.
    pub regarding: Regarding,
    /// Whether somebody may have to act.
    pub severity: Severity,
    /// A short CamelCase word: `FailedScheduling`.
    pub reason: String,
    /// For people.
    pub message: String,
    /// What was done: `Scheduling`; shown by events.k8s.io.
    pub action: &'static str,
    /// Who tells: `default-scheduler`.
    pub component: &'static str,
}

/// The object that a notice is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Regarding {
    /// Where it is.
    pub key: ObjectKey,
    /// `apps/v1`.
    pub api_version: String,
    /// `Deployment`.
    pub kind: String,
    /// Its uid.
    pub uid: String,
    /// Its resourceVersion when the decision was made.
    pub resource_version: String,
    /// The part of it: `spec.containers{web}`; empty for all of it.
    pub field_path: String,
}

/// The Event that says the same already.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExistingEvent {
    /// Its uid.
    pub uid: String,
    /// How often it was told.
    pub count: i64,
}

impl EventRecord {
    /// Where its Event stands.
    #[must_use]
    pub fn key(&self) -> ObjectKey {
        let about = &self.regarding;
        let given = &about.key.namespace;
        let namespace = if given.is_empty() { namespace::DEFAULT } else { given };
        let hash = derived::digest(&[
            &about.uid,
            &about.field_path,
            self.severity.as_str(),
            &self.reason,
            &self.message,
            self.component,
        ]);
        let prefix = if [PANICKED, RESUMED].contains(&&*self.reason) { EVENT_PREFIX } else { "" };
        let name = derived::join(&format!("{prefix}{}", about.key.name), '.', &hash, 16);
        ObjectKey::new(resources::EVENTS, namespace, name)
    }

    /// The call that records it: a new Event, or one more count of the one there is.
    #[must_use]
    pub fn record(&self, known: Option<&ExistingEvent>, now: Now) -> Step {
        match known {
            Some(known) => repeat(self.key(), known, now),
            None => self.first(now),
        }
    }

    fn first(&self, now: Now) -> Step {
        let (key, about) = (self.key(), &self.regarding);
        let mut involved = json!({
            "apiVersion": about.api_version, "kind": about.kind, "name": about.key.name,
            "uid": about.uid, "resourceVersion": about.resource_version,
        });
        if !about.key.namespace.is_empty() {
            involved["namespace"] = json!(about.key.namespace);
        }
        if !about.field_path.is_empty() {
            involved["fieldPath"] = json!(about.field_path);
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

/// Counts are a lower bound: two reporters that race may count once. No resourceVersion, so that neither has to retry.
fn repeat(key: ObjectKey, known: &ExistingEvent, now: Now) -> Step {
    Step::Patch {
        key,
        subresource: None,
        patch: json!({
            "metadata": {"uid": known.uid},
            "count": known.count.saturating_add(1),
            "lastTimestamp": now.time(),
        }),
    }
}
