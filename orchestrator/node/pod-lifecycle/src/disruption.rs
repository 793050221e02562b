//! Pods that their own node ends: for its disk, or because it goes down and they cannot run again.
//!
//! Such a pod fails, however politely its containers leave: their work is not done. If that is no fault of its own it has the
//! condition `DisruptionTarget`, by which a Job may ignore it (KEP-3329). The API may be out of reach meanwhile, so what has
//! happened stands in the record too, as the reason of a container's end.

use super::container::{State, StopCause};
use super::eviction::{self, EVICTED};
use super::resources::ContainerRole;
use super::{Intent, PodLifecycle, Rejection};

/// The reason of the condition.
pub(super) const BY_NODE: &str = "TerminationByKubelet";
/// The reason of a container that has ended for good with its node, and that of its pod.
const SHUT_DOWN: &str = "NodeShutdown";
const TERMINATED: &str = "Terminated";

impl PodLifecycle {
    /// Whether this container was told to stop because the node goes down.
    pub(super) fn is_halted(&self, index: usize) -> bool {
        let state = self.containers.get(index).map(|known| &known.state);
        self.intent == Intent::Halt
            && matches!(state, Some(State::Stopping { cause: StopCause::Pod, .. }))
    }

    /// The reason of a container that ends now with this code, if the code would not tell what has happened.
    pub(super) fn cut_short(&self, index: usize, code: i32) -> Option<&'static str> {
        if self.is_halted(index) && !self.runs_again(index, code, true) {
            return Some(SHUT_DOWN);
        }
        let is_evicted = self.verdict.as_ref().is_some_and(|it| it.reason == EVICTED);
        (is_evicted && code == 0).then_some(EVICTED)
    }

    /// Fails the pod if the node has cut one of its containers short, in this run of the node program or an earlier one.
    pub(super) fn note_disruption(&mut self) {
        if self.verdict.is_some() {
            return;
        }
        let reported = self.pod.status.iter().filter(|it| it.reason.as_deref() == Some(EVICTED));
        let reported = reported.map(|it| (EVICTED, it.message.as_deref().unwrap_or_default()));
        let own = self.containers.iter().filter(|known| known.role != ContainerRole::Ephemeral);
        let recorded = own.filter_map(|known| match known.ended.as_ref()?.reason.as_str() {
            SHUT_DOWN => Some((TERMINATED, "The node was shut down while the pod ran.")),
            EVICTED => Some((EVICTED, "The pod had to leave for what it took of the disk.")),
            _ => None,
        });
        let Some((reason, message)) = reported.chain(recorded).next() else { return };
        self.verdict = Some(Rejection { reason: reason.to_owned(), message: message.to_owned() });
        self.intent = self.intent.max(Intent::Finish);
    }

    /// Why the node ends the pod, if that is for the node's own sake.
    pub(super) fn disruption(&self) -> Option<&Rejection> {
        self.verdict.as_ref().filter(|it| it.reason == TERMINATED || eviction::is_for_node(it))
    }
}
