//! Per-volume state machine (compare the kubelet's desired and actual state of world). Pure: the caller supplies the time.
//!
//! Steps are derived from the requesting pods and the record. Only their retry times are stored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_types::time::InstantExt as _;
use tokio::time::Instant;

use super::record::{MountProgress, Record};
use super::source::PodContext;

/// Initial and maximum retry backoff. Starts short because a driver may be starting. Object changes trigger an immediate retry.
const AGAIN_FIRST: Duration = Duration::from_millis(500);
const AGAIN_LONGEST: Duration = Duration::from_secs(30);

/// A volume operation, usually for the pod with a given UID. Due steps run in variant order, so that a terminating pod frees the volume for
/// a new one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// Unpublish the volume from the pod.
    Unpublish(String),
    /// Unstage the unused volume and remove it from `volumesInUse`.
    Close,
    /// Stage the volume if needed and publish it to the pod.
    Publish(String),
    /// Handle changes while the pod has the volume mounted.
    Tend(String),
}

/// The reason why a step is incomplete, with a message for pod Events. Later variants take precedence.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BlockReason {
    /// The step is in progress.
    Unanswered(String),
    /// The volume is not attached to the node yet.
    Unattached(String),
    /// Attaching has failed.
    AttachFailed(String),
    /// Any other failure.
    Failed(String),
}

impl BlockReason {
    /// Whether the step failed, as opposed to being pending.
    pub(super) fn is_failure(&self) -> bool {
        matches!(self, Self::AttachFailed(_) | Self::Failed(_))
    }

    pub(super) fn into_message(self) -> String {
        let (Self::Unanswered(words)
        | Self::Unattached(words)
        | Self::AttachFailed(words)
        | Self::Failed(words)) = self;
        words
    }

    /// Prefixes the message with the operation and volume, in the kubelet's format.
    pub(super) fn during(self, operation: &str, volume: &str) -> Self {
        let of = |operation, words| format!("{operation} failed for volume \"{volume}\" : {words}");
        match self {
            Self::Unanswered(words) => Self::Unanswered(of(operation, words)),
            Self::Unattached(words) => Self::Unattached(of("MountVolume.WaitForAttach", words)),
            Self::AttachFailed(words) => Self::AttachFailed(of("AttachVolume.Attach", words)),
            Self::Failed(words) => Self::Failed(of(operation, words)),
        }
    }
}

impl From<String> for BlockReason {
    fn from(words: String) -> Self {
        Self::Failed(words)
    }
}

/// The reconciler's next action.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextAction {
    Do(Step),
    /// Sleep until the given time or until woken.
    Rest(Option<Instant>),
}

/// The result of a step, with the delay after which to repeat it, if any.
pub(super) type Outcome = Result<Option<Duration>, BlockReason>;

/// Desired and actual state of one volume on this node.
pub(super) struct VolumeState {
    pub(super) record: Record,
    pub(super) done: MountProgress,
    /// The requesting pods, keyed by UID.
    pub(super) wanted: BTreeMap<String, Arc<PodContext>>,
    /// Recorded pods that have released the volume. A pod in neither set has made no request since this process started.
    leaving: BTreeSet<String>,
    appointments: BTreeMap<Step, ScheduledRetry>,
    /// True if a dependency changed during the current step.
    outdated: bool,
}

struct ScheduledRetry {
    at: Instant,
    /// The last attempt's error and the backoff that followed it.
    setback: Option<(BlockReason, Duration)>,
}

impl VolumeState {
    pub(super) fn new(record: Record, done: MountProgress) -> Self {
        let (wanted, leaving, appointments) = Default::default();
        Self { record, done, wanted, leaving, appointments, outdated: false }
    }

    /// Registers a pod's request for the volume. Idempotent.
    pub(super) fn want(&mut self, asker: PodContext, now: Instant) {
        let uid = asker.pod.uid.clone();
        self.leaving.remove(&uid);
        if self.wanted.insert(uid.clone(), Arc::new(asker)).is_none() {
            self.appointments.insert(Step::Tend(uid), ScheduledRetry { at: now, setback: None });
        }
    }

    /// Withdraws a pod's request, if any.
    pub(super) fn release(&mut self, uid: &str) {
        self.wanted.remove(uid);
        if self.record.users.contains_key(uid) {
            self.leaving.insert(uid.to_owned());
        }
    }

    /// Handles a change to an object that the steps depend on.
    pub(super) fn notice(&mut self, now: Instant) {
        self.outdated = true;
        for uid in self.wanted.keys() {
            let step = Step::Tend(uid.clone());
            self.appointments.entry(step).or_insert(ScheduledRetry { at: now, setback: None });
        }
        self.appointments.values_mut().for_each(|it| it.at = it.at.min(now));
    }

    /// Whether no pod uses or requests the volume.
    pub(super) fn is_deserted(&self) -> bool {
        self.wanted.is_empty() && self.record.users.is_empty()
    }

    /// Returns the next action. A returned step must be completed with [`Self::finish`].
    pub(super) fn next(&mut self, now: Instant) -> NextAction {
        let steps = self.steps();
        let at = |step: &Step| self.appointments.get(step).map_or(now, |it| it.at);
        let Some(step) = steps.iter().find(|step| at(step) <= now) else {
            return NextAction::Rest(steps.iter().map(at).min());
        };
        self.outdated = false;
        NextAction::Do(step.clone())
    }

    /// Records the result of a step.
    pub(super) fn finish(&mut self, step: Step, outcome: Outcome, now: Instant) {
        let before = self.appointments.remove(&step).and_then(|it| it.setback);
        let (wait, setback) = match outcome {
            Ok(wait) => (wait, None),
            Err(obstacle) => {
                let wait = before
                    .map_or(AGAIN_FIRST, |(_, wait)| AGAIN_LONGEST.min(wait.saturating_mul(2)));
                (Some(wait), Some((obstacle, wait)))
            }
        };
        let is_repeated = setback.is_some() || matches!(step, Step::Tend(_));
        let wait = if self.outdated && is_repeated { Some(Duration::ZERO) } else { wait };
        self.appointments.extend(
            wait.map(|wait| (step, ScheduledRetry { at: now.saturating_add(wait), setback })),
        );
        self.leaving.retain(|uid| self.record.users.contains_key(uid));
        let is_deserted = self.is_deserted();
        self.appointments.retain(|step, _| match step {
            Step::Unpublish(uid) => self.leaving.contains(uid),
            Step::Close => is_deserted,
            Step::Publish(uid) | Step::Tend(uid) => self.wanted.contains_key(uid),
        });
    }

    /// The reason why a required step is incomplete. `None` if the step is not required.
    pub(super) fn obstacle(&self, step: &Step) -> Option<BlockReason> {
        self.steps().contains(step).then(|| {
            let setback = self.appointments.get(step).and_then(|it| it.setback.clone());
            let silence = format!("driver {} has not responded yet", self.record.id.driver);
            let obstacle =
                setback.map_or(BlockReason::Unanswered(silence), |(obstacle, _)| obstacle);
            let operation = match step {
                Step::Publish(_) | Step::Tend(_) => "MountVolume.SetUp",
                Step::Unpublish(_) | Step::Close => "UnmountVolume.TearDown",
            };
            obstacle.during(operation, &self.record.name)
        })
    }

    /// All outstanding steps, whether or not they are due.
    fn steps(&self) -> BTreeSet<Step> {
        let leaving = self.leaving.iter().filter(|uid| self.record.users.contains_key(*uid));
        let mut steps: BTreeSet<Step> = leaving.cloned().map(Step::Unpublish).collect();
        steps.extend(self.is_deserted().then_some(Step::Close));
        for uid in self.wanted.keys() {
            let tend = Step::Tend(uid.clone());
            if !self.done.published.contains(uid) {
                steps.insert(Step::Publish(uid.clone()));
            } else if self.appointments.contains_key(&tend) {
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

    fn asker(uid: &str) -> PodContext {
        PodContext {
            pod: PodRef { uid: uid.to_owned(), ..PodRef::default() },
            ..PodContext::default()
        }
    }

    /// The state recovered after a process restart while pod `a` has the volume.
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
        let (mut standing, now) = (found(), Instant::now());
        assert_eq!(standing.next(now), NextAction::Rest(None));
        standing.want(asker("a"), now);
        assert_eq!(standing.obstacle(&Step::Publish("a".into())), None);
        assert_eq!(standing.next(now), NextAction::Do(Step::Tend("a".into())));
        standing.finish(Step::Tend("a".into()), Ok(None), now);
        assert_eq!(standing.next(now), NextAction::Rest(None));
    }

    #[test]
    fn unpublish_runs_first_and_failure_does_not_block_other_pods() {
        let (mut standing, now) = (found(), Instant::now());
        standing.want(asker("b"), now);
        standing.release("a");
        assert_eq!(standing.next(now), NextAction::Do(Step::Unpublish("a".into())));
        standing.finish(Step::Unpublish("a".into()), failure(), now);
        assert_eq!(standing.next(now), NextAction::Do(Step::Publish("b".into())));
        standing.release("b");
        assert_eq!(standing.next(now), NextAction::Rest(Some(now + AGAIN_FIRST)));
        standing.record.users.clear();
        assert_eq!(standing.next(now), NextAction::Do(Step::Close));
    }

    #[test]
    fn failed_step_backs_off_and_retries_immediately_on_change() {
        let mut standing = VolumeState::new(Record::default(), MountProgress::default());
        let (step, mut now) = (Step::Publish("a".into()), Instant::now());
        standing.want(asker("a"), now);
        for wait in [AGAIN_FIRST, AGAIN_FIRST * 2, AGAIN_FIRST * 4] {
            assert_eq!(standing.next(now), NextAction::Do(step.clone()));
            standing.finish(step.clone(), failure(), now);
            assert_eq!(standing.next(now), NextAction::Rest(Some(now + wait)));
            now += wait;
        }
        assert_eq!(standing.next(now), NextAction::Do(step.clone()));
        standing.notice(now);
        standing.finish(step.clone(), failure(), now);
        assert_eq!(
            standing.next(now),
            NextAction::Do(step),
            "the news came while it was under way"
        );
    }
}
