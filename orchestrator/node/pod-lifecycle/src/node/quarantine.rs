//! Quarantine of a pod: suspends the handling of one pod after its state machine or one of its commands has panicked,
//! so that other pods are unaffected.
//!
//! The pod's state machine is rolled back to its state before the panic, and running containers are left alone. Its
//! input events are queued, and replayed when the pod changes or [`RETRY_INTERVAL`] has passed. If a pod must terminate
//! and still causes a panic, a new state machine that knows only the pod's name kills the sandbox and releases its
//! network and volumes.

use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_types::k8s::api::core::v1::Pod;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::panic_containment::{
    self, PANICKED, Panic, QuarantineToken, RESUMED, RESUMED_MESSAGE, RETRY_INTERVAL, contain,
};
use podium_types::{Now, Severity};

use super::{
    CommandResult, Entry, NodeCommand, NodePods, RecoveredState, emit, references_of, uid_of,
};
use crate::teardown::TeardownStep;
use crate::{Intent, LifecycleEvent, Phase, PodCommand, PodEvent, PodLifecycle, Rejection, Stage};

pub(super) const COMPONENT: &str = "kubelet";

/// The events and commands that are held back for a quarantined pod, one whose processing is suspended after a panic.
#[derive(Debug, Clone, Default)]
pub(super) struct Quarantine {
    retry_at: Duration,
    /// The newest version of the pod.
    pod: Arc<Pod>,
    /// Whether the panic happened while creating the pod's lifecycle, so that the entry holds only a placeholder.
    is_new: bool,
    recovered: Option<RecoveredState>,
    events: Vec<PodEvent>,
    /// Commands that panicked. The queue still counts them as running.
    commands: Vec<PodCommand>,
    _counted: QuarantineToken,
}

impl Quarantine {
    /// Whether this event should trigger a retry of the quarantined pod. A status update does not, because a retry may
    /// itself cause one.
    pub(super) fn is_retry_triggered_by(&self, event: &PodEvent) -> bool {
        let PodEvent::Desired(pod) = event else {
            return matches!(
                event,
                PodEvent::Tick
                    | PodEvent::Removed
                    | PodEvent::Evicted(_)
                    | PodEvent::NodeStopping { .. }
                    | PodEvent::ReferencesChanged
            );
        };
        let old = &self.pod.metadata;
        let new = &pod.metadata;
        self.pod.spec != pod.spec
            || old.labels != new.labels
            || old.annotations != new.annotations
            || old.deletion_timestamp != new.deletion_timestamp
    }

    /// Holds back an event. For kinds of event that can recur without a command, only the latest is kept, which bounds
    /// the list.
    fn hold(&mut self, event: PodEvent) {
        use PodEvent::{Desired, Evicted, NodeAddressesChanged, ReferencesChanged, Removed, Tick};
        if matches!(
            event,
            Desired(_)
                | Evicted(_)
                | NodeAddressesChanged { .. }
                | ReferencesChanged
                | Removed
                | Tick
        ) {
            self.events.retain(|held| discriminant(held) != discriminant(&event));
        }
        if let Desired(pod) = &event {
            // First, so that a corrected spec applies to the event that panicked.
            self.pod = Arc::clone(pod);
            self.events.insert(0, event);
        } else {
            self.events.push(event);
        }
    }
}

impl NodePods {
    /// Adds a pod in quarantine, because creating its lifecycle panicked.
    pub(super) fn begin_suspended(
        &mut self,
        now: Now,
        (pod, recovered): (Arc<Pod>, Option<RecoveredState>),
        panic: &Panic,
        out: &mut Vec<NodeCommand>,
    ) {
        let mut entry = Entry::new(PodLifecycle::before_setup(
            strip_to_identity(&pod),
            self.settings.clone(),
            now,
        ));
        let quarantine = entry.suspend(now, panic, out);
        quarantine.pod = pod;
        quarantine.recovered = recovered;
        quarantine.is_new = true;
        entry.abandon_if_ending(now, out);
        self.insert(entry, Vec::new(), out);
    }

    /// Quarantines a pod whose command panicked.
    pub(super) fn command_panicked(
        &mut self,
        now: Now,
        uid: &str,
        (command, panic): (PodCommand, Panic),
        out: &mut Vec<NodeCommand>,
    ) {
        use PodCommand::{DetachNetwork, RemoveVolumes, StopSandbox};
        let Some(entry) = self.pods.get_mut(uid) else { return };
        if entry.is_abandoned && !matches!(command, StopSandbox | DetachNetwork | RemoveVolumes) {
            // Nothing but the teardown is worth a retry.
            return self.handle_result(now, uid, CommandResult::Done(command.dispatch()), out);
        }
        entry.suspend(now, &panic, out).commands.push(command);
        entry.abandon_if_ending(now, out);
    }

    /// Retries the events and commands that were held back for a quarantined pod.
    pub(super) fn retry(&mut self, now: Now, uid: &str, out: &mut Vec<NodeCommand>) {
        // Taken out, so that admission does not count the pod against itself.
        let Some(mut entry) = self.pods.remove(uid) else { return };
        // A pod whose creation panicked has only a placeholder lifecycle, so it is created again first.
        let uncreated = entry.quarantine.as_ref().filter(|quarantine| quarantine.is_new);
        match uncreated
            .map(|quarantine| self.create(now, &quarantine.pod, quarantine.recovered.as_ref()))
        {
            Some(Err(panic)) => _ = entry.suspend(now, &panic, out),
            Some(Ok((created, commands))) => {
                entry = Entry { quarantine: entry.quarantine, ..created };
                entry.enqueue(uid, commands, out);
                entry.replay(now, out);
            }
            None => entry.replay(now, out),
        }
        self.pods.insert(uid.to_owned(), entry);
    }
}

impl Entry {
    pub(super) fn next_wake(&self) -> Option<Duration> {
        self.quarantine.as_ref().map(|quarantine| quarantine.retry_at).or(self.wake)
    }

    /// Passes an event to the pod's lifecycle, or holds it back if the pod is quarantined.
    pub(super) fn handle_event(&mut self, now: Now, event: PodEvent, out: &mut Vec<NodeCommand>) {
        self.handle_event_with(PodLifecycle::step, now, event, out);
    }

    /// Applies `step` to the lifecycle. If that panics, restores the previous state and quarantines the pod.
    pub(super) fn handle_event_with(
        &mut self,
        step: fn(&mut PodLifecycle, Now, PodEvent, &mut Vec<PodCommand>),
        now: Now,
        mut event: PodEvent,
        out: &mut Vec<NodeCommand>,
    ) {
        if let Some(quarantine) = &mut self.quarantine {
            return quarantine.hold(event);
        }
        if let PodEvent::Desired(pod) = &mut event
            && self.is_abandoned
        {
            *pod = strip_to_identity(pod);
        }
        let snapshot =
            panic_containment::is_enabled().then(|| (self.lifecycle.clone(), event.clone()));
        let uid = self.uid();
        let mut commands = Vec::new();
        let result = contain(COMPONENT, || {
            if let PodEvent::Desired(pod) = &event
                && pod.spec != self.lifecycle.pod().spec
            {
                self.references = references_of(pod);
            }
            step(&mut self.lifecycle, now, event, &mut commands);
            self.wake = self.lifecycle.next_wake();
        });
        match result.err().zip(snapshot) {
            None => {
                // An abandoned lifecycle has no containers, so it would report Failed while they still run.
                if self.is_abandoned && !self.lifecycle.is_at_rest() {
                    commands.retain(|command| !matches!(command, PodCommand::ReportStatus(_)));
                    self.lifecycle.reported = None;
                }
                self.enqueue(&uid, commands, out);
            }
            Some((panic, (lifecycle, event))) => {
                self.lifecycle = lifecycle;
                self.suspend(now, &panic, out).hold(event);
            }
        }
    }

    /// Begins or extends the pod's quarantine, which suspends its processing after a panic.
    fn suspend(&mut self, now: Now, panic: &Panic, out: &mut Vec<NodeCommand>) -> &mut Quarantine {
        self.record(Severity::Warning, PANICKED, panic.event_message(), out);
        let pod = Arc::clone(self.lifecycle.pod());
        let quarantine = self
            .quarantine
            .get_or_insert_with(|| Box::new(Quarantine { pod, ..Quarantine::default() }));
        quarantine.retry_at = now.monotonic.saturating_add(RETRY_INTERVAL);
        quarantine
    }

    fn replay(&mut self, now: Now, out: &mut Vec<NodeCommand>) {
        let Some(quarantine) = self.quarantine.take() else { return };
        for event in quarantine.events {
            self.handle_event(now, event, out);
        }
        if let Some(renewed) = &mut self.quarantine {
            renewed.commands = quarantine.commands;
        } else {
            self.record(Severity::Normal, RESUMED, RESUMED_MESSAGE.to_owned(), out);
            emit(&self.uid(), quarantine.commands, out);
        }
    }

    /// Forcibly tears down a quarantined pod if it is deleted or evicted.
    pub(super) fn abandon_if_ending(&mut self, now: Now, out: &mut Vec<NodeCommand>) {
        if self.is_abandoned {
            return;
        }
        let Some(quarantine) = &self.quarantine else { return };
        let old = &self.lifecycle;
        let removed =
            old.removed || quarantine.events.iter().any(|event| matches!(event, PodEvent::Removed));
        let as_eviction = |event: &PodEvent| match event {
            PodEvent::Evicted(failure) => Some(failure.clone()),
            _ => None,
        };
        let failure =
            old.failure.clone().or_else(|| quarantine.events.iter().find_map(as_eviction));
        let is_deleted = removed || quarantine.pod.metadata.deletion_timestamp.is_some();
        if !is_deleted && failure.is_none() {
            return;
        }
        let message = "The pod was killed because the node hit an internal error (a panic) while handling it.".to_owned();
        self.lifecycle = PodLifecycle {
            stage: Stage::Teardown(TeardownStep::first()),
            intent: if is_deleted { Intent::Delete } else { Intent::Finish },
            removed,
            is_status_final: removed
                || Phase::from_status(quarantine.pod.status.as_ref()).is_terminal(),
            failure: Some(failure.unwrap_or(Rejection { reason: PANICKED.to_owned(), message })),
            ..PodLifecycle::before_setup(
                strip_to_identity(&quarantine.pod),
                old.settings.clone(),
                now,
            )
        };
        self.queue.cancel_waiting();
        for command in &quarantine.commands {
            self.queue.done(command.dispatch(), &mut Vec::new());
        }
        self.quarantine = None;
        self.is_abandoned = true;
        self.handle_event(now, PodEvent::Tick, out);
    }

    /// Records an Event, bypassing the command queue, which a command that panicked may be blocking.
    fn record(
        &self,
        severity: Severity,
        reason: &str,
        message: String,
        out: &mut Vec<NodeCommand>,
    ) {
        let event =
            LifecycleEvent { severity, reason: reason.to_owned(), message, field_path: None };
        out.push(NodeCommand { uid: self.uid(), command: PodCommand::Record(event) });
    }

    fn uid(&self) -> String {
        uid_of(self.lifecycle.pod()).to_owned()
    }
}

/// Returns a copy of the pod with only its identity, and so without any field that may have caused the panic.
fn strip_to_identity(pod: &Pod) -> Arc<Pod> {
    let from = &pod.metadata;
    let mut bare = Pod::default();
    bare.metadata.uid.clone_from(&from.uid);
    bare.metadata.namespace.clone_from(&from.namespace);
    bare.metadata.name.clone_from(&from.name);
    bare.metadata.deletion_timestamp =
        from.deletion_timestamp.as_ref().map(|_| Time(Timestamp::UNIX_EPOCH));
    Arc::new(bare)
}
