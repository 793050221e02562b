//! The status of a pod that the node itself terminates: by eviction for disk usage, or by a node shutdown if the pod
//! cannot restart.
//!
//! Such a pod fails even if its containers exit cleanly, because their work is incomplete. If the pod is not at fault,
//! it gets the `DisruptionTarget` condition, which lets a Job ignore the failure (KEP-3329). The API may be
//! unreachable, so the cause is also stored in the pod record as a container termination reason.

use super::container::{State, StopCause};
use super::eviction::{self, EVICTED};
use super::resources::ContainerRole;
use super::{Intent, PodLifecycle, Rejection};

/// The reason of the `DisruptionTarget` condition when the node terminates a pod.
pub(super) const BY_NODE: &str = "TerminationByKubelet";
/// The status reasons of a container and of its pod when a node shutdown has terminated them permanently.
const SHUT_DOWN: &str = "NodeShutdown";
const TERMINATED: &str = "Terminated";

impl PodLifecycle {
    /// Whether this container is being stopped for node shutdown.
    pub(super) fn is_halted(&self, index: usize) -> bool {
        let state = self.containers.get(index).map(|container| &container.state);
        self.intent == Intent::Halt
            && matches!(state, Some(State::Stopping { cause: StopCause::Pod, .. }))
    }

    /// The termination reason to use if the exit code alone would not show that the node stopped the container.
    pub(super) fn disruption_reason(&self, index: usize, code: i32) -> Option<&'static str> {
        if self.is_halted(index) && !self.should_restart(index, code, true) {
            return Some(SHUT_DOWN);
        }
        let is_evicted = self.failure.as_ref().is_some_and(|verdict| verdict.reason == EVICTED);
        (is_evicted && code == 0).then_some(EVICTED)
    }

    /// Fails the pod if the node interrupted one of its containers, even if that happened before the node process
    /// restarted.
    pub(super) fn fail_if_disrupted(&mut self) {
        if self.failure.is_some() {
            return;
        }
        let from_status = match &self.pod.status {
            Some(status) if status.reason.as_deref() == Some(EVICTED) => {
                Some((EVICTED, status.message.as_deref().unwrap_or_default()))
            }
            _ => None,
        };
        let regular =
            self.containers.iter().filter(|container| container.role != ContainerRole::Ephemeral);
        let mut from_containers =
            regular.filter_map(|container| match container.termination.as_ref()?.reason.as_str() {
                SHUT_DOWN => Some((TERMINATED, "The node was shut down while the pod ran.")),
                EVICTED => Some((EVICTED, "The pod was evicted because of its disk usage.")),
                _ => None,
            });
        let Some((reason, message)) = from_status.or_else(|| from_containers.next()) else {
            return;
        };
        self.failure = Some(Rejection { reason: reason.to_owned(), message: message.to_owned() });
        self.intent = self.intent.max(Intent::Finish);
    }

    /// The termination reason, if the cause lies with the node and not the pod.
    pub(super) fn disruption(&self) -> Option<&Rejection> {
        self.failure
            .as_ref()
            .filter(|verdict| verdict.reason == TERMINATED || eviction::is_node_pressure(verdict))
    }
}
