//! Constructors for pod and container Events.

use podium_types::Severity;

use super::container::Container;
use super::interface::{LifecycleEvent, PodCommand};
use super::resources::ContainerRole;

/// A Normal Event for the pod.
pub(super) fn normal(reason: &'static str, message: String) -> PodCommand {
    record(Severity::Normal, reason.to_owned(), message, None)
}

/// A Warning Event for the pod.
pub(super) fn warning(reason: &'static str, message: String) -> PodCommand {
    record(Severity::Warning, reason.to_owned(), message, None)
}

/// A Warning Event with a computed reason, such as `OutOfcpu`.
pub(super) fn warning_named(reason: String, message: String) -> PodCommand {
    record(Severity::Warning, reason, message, None)
}

impl Container {
    /// A Normal Event for this container.
    pub(super) fn normal(&self, reason: &'static str, message: String) -> PodCommand {
        record(Severity::Normal, reason.to_owned(), message, Some(self.field_path()))
    }

    /// A Warning Event for this container.
    pub(super) fn warning(&self, reason: &'static str, message: String) -> PodCommand {
        record(Severity::Warning, reason.to_owned(), message, Some(self.field_path()))
    }

    fn field_path(&self) -> String {
        let list = match self.role {
            ContainerRole::Init | ContainerRole::Sidecar => "initContainers",
            ContainerRole::Main => "containers",
            ContainerRole::Ephemeral => "ephemeralContainers",
        };
        format!("spec.{list}{{{}}}", self.name)
    }
}

fn record(
    severity: Severity,
    reason: String,
    message: String,
    field_path: Option<String>,
) -> PodCommand {
    PodCommand::Record(LifecycleEvent { severity, reason, message, field_path })
}
