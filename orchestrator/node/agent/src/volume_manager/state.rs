//! Per-volume state machine (compare the kubelet's desired and actual state of world). It does no I/O, and the caller
//! supplies the time.
//!
//! The next step is computed from the pods that want the volume and from its on-disk record. Steps are not stored, only
//! their retry times.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_types::time::InstantExt as _;
use tokio::time::Instant;

use super::record::{MountProgress, Record};
use super::source::PodContext;

/// Initial and maximum backoff for a failed volume operation. It starts short because the driver may still be starting.
/// Object changes trigger an immediate retry.
pub(super) const BACKOFF_INITIAL: Duration = Duration::from_millis(500);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// A volume operation, usually for the pod with a given UID. Due steps run in variant order, so that a terminating pod
/// frees the volume for a new one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// Unpublish the volume from the pod.
    Unpublish(String),
    /// Unstage the unused volume and remove it from `volumesInUse`.
    Close,
    /// Stage the volume if needed and publish it to the pod.
    Publish(String),
    /// Handle object changes while the pod has the volume mounted.
    Maintain(String),
}

/// The reason why a volume operation is incomplete, with a message for pod Events. Later variants take precedence.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{0}")]
pub(crate) enum BlockReason {
    /// The step is in progress.
    InProgress(String),
    /// The volume is not attached to the node yet.
    Unattached(String),
    /// Attaching has failed.
    AttachFailed(String),
    /// Any other failure.
    Failed(String),
}

impl BlockReason {
    /// Reports an error as a failed step.
    pub(crate) fn from_error(error: impl std::error::Error) -> Self {
        Self::Failed(error.to_string())
    }

    /// Whether the step failed, as opposed to being pending.
    pub(super) fn is_failure(&self) -> bool {
        matches!(self, Self::AttachFailed(_) | Self::Failed(_))
    }

    pub(super) fn into_message(self) -> String {
        let (Self::InProgress(message)
        | Self::Unattached(message)
        | Self::AttachFailed(message)
        | Self::Failed(message)) = self;
        message
    }

    /// Prefixes the message with the operation and volume, in the kubelet's format.
    pub(super) fn during(self, operation: &str, volume: &str) -> Self {
        let of =
            |operation, message| format!("{operation} failed for volume \"{volume}\" : {message}");
        match self {
            Self::InProgress(message) => Self::InProgress(of(operation, message)),
            Self::Unattached(message) => Self::Unattached(of("MountVolume.WaitForAttach", message)),
            Self::AttachFailed(message) => Self::AttachFailed(of("AttachVolume.Attach", message)),
            Self::Failed(message) => Self::Failed(of(operation, message)),
        }
    }
}

/// The reconciler's next action.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextAction {
    Do(Step),
    /// Sleep until the given time or until woken.
    Sleep(Option<Instant>),
}

/// The result of a volume operation. On success it holds the delay after which to repeat the operation, if any.
pub(super) type Outcome = Result<Option<Duration>, BlockReason>;

/// Desired and actual state of one volume on this node.
pub(super) struct VolumeState {
    pub(super) record: Record,
    pub(super) done: MountProgress,
    /// The pods that have requested the volume, by UID.
    pub(super) requesters: BTreeMap<String, Arc<PodContext>>,
    /// The UIDs of recorded pods that have released the volume. A recorded pod that is neither here nor in `requesters`
    /// has made no request since this process started.
    leaving: BTreeSet<String>,
    retries: BTreeMap<Step, ScheduledRetry>,
    /// True if an object that the running operation depends on has changed since it started.
    outdated: bool,
}

struct ScheduledRetry {
    at: Instant,
    /// The last attempt's error and the backoff that followed it.
    last_failure: Option<(BlockReason, Duration)>,
}

impl VolumeState {
    pub(super) fn new(record: Record, done: MountProgress) -> Self {
        let (wanted, leaving, retries) = Default::default();
        Self { record, done, requesters: wanted, leaving, retries, outdated: false }
    }

    /// Registers a pod's request for the volume. Idempotent.
    pub(super) fn add_requester(&mut self, requester: PodContext, now: Instant) {
        let uid = requester.pod.uid.clone();
        self.leaving.remove(&uid);
        if self.requesters.insert(uid.clone(), Arc::new(requester)).is_none() {
            self.retries
                .insert(Step::Maintain(uid), ScheduledRetry { at: now, last_failure: None });
        }
    }

    /// Withdraws a pod's request, if any.
    pub(super) fn release(&mut self, uid: &str) {
        self.requesters.remove(uid);
        if self.record.users.contains_key(uid) {
            self.leaving.insert(uid.to_owned());
        }
    }

    /// Handles a change to an object that the volume's operations depend on.
    pub(super) fn dependency_changed(&mut self, now: Instant) {
        self.outdated = true;
        for uid in self.requesters.keys() {
            let step = Step::Maintain(uid.clone());
            self.retries.entry(step).or_insert(ScheduledRetry { at: now, last_failure: None });
        }
        self.retries.values_mut().for_each(|it| it.at = it.at.min(now));
    }

    /// Whether no pod uses or requests the volume.
    pub(super) fn is_unused(&self) -> bool {
        self.requesters.is_empty() && self.record.users.is_empty()
    }

    /// Returns the next action. A returned step must be completed with [`Self::finish`].
    pub(super) fn next(&mut self, now: Instant) -> NextAction {
        let steps = self.steps();
        let at = |step: &Step| self.retries.get(step).map_or(now, |it| it.at);
        let Some(step) = steps.iter().find(|step| at(step) <= now) else {
            return NextAction::Sleep(steps.iter().map(at).min());
        };
        self.outdated = false;
        NextAction::Do(step.clone())
    }

    /// Records the result of a step, schedules its repetition or its retry with backoff, and drops the retries that no
    /// longer apply.
    pub(super) fn finish(&mut self, step: Step, outcome: Outcome, now: Instant) {
        let previous_failure = self.retries.remove(&step).and_then(|retry| retry.last_failure);
        let (wait, last_failure) = match outcome {
            Ok(wait) => (wait, None),
            Err(block_reason) => {
                let wait = previous_failure
                    .map_or(BACKOFF_INITIAL, |(_, wait)| BACKOFF_MAX.min(wait.saturating_mul(2)));
                (Some(wait), Some((block_reason, wait)))
            }
        };
        // Run again at once if an object that the step depends on has changed while it ran.
        let is_repeated = last_failure.is_some() || matches!(step, Step::Maintain(_));
        let wait = if self.outdated && is_repeated { Some(Duration::ZERO) } else { wait };
        if let Some(wait) = wait {
            self.retries
                .insert(step, ScheduledRetry { at: now.saturating_add(wait), last_failure });
        }
        self.leaving.retain(|uid| self.record.users.contains_key(uid));
        let is_unused = self.is_unused();
        self.retries.retain(|step, _| match step {
            Step::Unpublish(uid) => self.leaving.contains(uid),
            Step::Close => is_unused,
            Step::Publish(uid) | Step::Maintain(uid) => self.requesters.contains_key(uid),
        });
    }

    /// The reason why this volume operation is incomplete. `None` if it is not required.
    pub(super) fn block_reason(&self, step: &Step) -> Option<BlockReason> {
        self.steps().contains(step).then(|| {
            let last_failure = self.retries.get(step).and_then(|it| it.last_failure.clone());
            let silence = format!("driver {} has not responded yet", self.record.id.driver);
            let block_reason = last_failure
                .map_or(BlockReason::InProgress(silence), |(block_reason, _)| block_reason);
            let operation = match step {
                Step::Publish(_) | Step::Maintain(_) => "MountVolume.SetUp",
                Step::Unpublish(_) | Step::Close => "UnmountVolume.TearDown",
            };
            block_reason.during(operation, &self.record.name)
        })
    }

    /// All outstanding volume operations, whether or not they are due.
    fn steps(&self) -> BTreeSet<Step> {
        let leaving = self.leaving.iter().filter(|uid| self.record.users.contains_key(*uid));
        let mut steps: BTreeSet<Step> = leaving.cloned().map(Step::Unpublish).collect();
        steps.extend(self.is_unused().then_some(Step::Close));
        for uid in self.requesters.keys() {
            let tend = Step::Maintain(uid.clone());
            if !self.done.published.contains(uid) {
                steps.insert(Step::Publish(uid.clone()));
            } else if self.retries.contains_key(&tend) {
                steps.insert(tend);
            }
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::PodMount;
    use super::*;
    use crate::interface::PodRef;

    fn requester(uid: &str) -> PodContext {
        PodContext {
            pod: PodRef { uid: uid.to_owned(), ..PodRef::default() },
            ..PodContext::default()
        }
    }

    /// Returns the state recovered after a process restart, in which pod `a` uses the volume.
    fn found() -> VolumeState {
        let users = BTreeMap::from([("a".to_owned(), PodMount::default())]);
        let done = MountProgress { staged: true, published: BTreeSet::from(["a".to_owned()]) };
        VolumeState::new(Record { users, ..Record::default() }, done)
    }

    fn failure() -> Outcome {
        Err(BlockReason::Failed("no".to_owned()))
    }

    #[test]
    fn recovered_pod_keeps_its_volume_until_released() {
        let (mut state, now) = (found(), Instant::now());
        assert_eq!(state.next(now), NextAction::Sleep(None));
        state.add_requester(requester("a"), now);
        assert_eq!(state.block_reason(&Step::Publish("a".into())), None);
        assert_eq!(state.next(now), NextAction::Do(Step::Maintain("a".into())));
        state.finish(Step::Maintain("a".into()), Ok(None), now);
        assert_eq!(state.next(now), NextAction::Sleep(None));
    }

    #[test]
    fn unpublish_runs_first_and_failure_does_not_block_other_pods() {
        let (mut state, now) = (found(), Instant::now());
        state.add_requester(requester("b"), now);
        state.release("a");
        assert_eq!(state.next(now), NextAction::Do(Step::Unpublish("a".into())));
        state.finish(Step::Unpublish("a".into()), failure(), now);
        assert_eq!(state.next(now), NextAction::Do(Step::Publish("b".into())));
        state.release("b");
        assert_eq!(state.next(now), NextAction::Sleep(Some(now + BACKOFF_INITIAL)));
        state.record.users.clear();
        assert_eq!(state.next(now), NextAction::Do(Step::Close));
    }

    #[test]
    fn failed_step_backs_off_and_retries_immediately_on_change() {
        let mut state = VolumeState::new(Record::default(), MountProgress::default());
        let (step, mut now) = (Step::Publish("a".into()), Instant::now());
        state.add_requester(requester("a"), now);
        for wait in [BACKOFF_INITIAL, BACKOFF_INITIAL * 2, BACKOFF_INITIAL * 4] {
            assert_eq!(state.next(now), NextAction::Do(step.clone()));
            state.finish(step.clone(), failure(), now);
            assert_eq!(state.next(now), NextAction::Sleep(Some(now + wait)));
            now += wait;
        }
        assert_eq!(state.next(now), NextAction::Do(step.clone()));
        state.dependency_changed(now);
        state.finish(step.clone(), failure(), now);
        assert_eq!(state.next(now), NextAction::Do(step), "the news came while it was under way");
    }
}
