//! How one volume stands on this node, and what is to be done about it next. Pure: time is handed in.
//!
//! What is to be done follows from who wants the volume and what is on record. Only when it is tried again is remembered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use podium_types::time::InstantExt as _;
use tokio::time::Instant;

use super::record::{MountProgress, Record};
use super::source::PodContext;

/// When what has failed is tried again, unless there is news before: soon, as a driver may be starting, then ever less often.
const AGAIN_FIRST: Duration = Duration::from_millis(500);
const AGAIN_LONGEST: Duration = Duration::from_secs(30);

/// Something to be done for a volume, mostly for the pod of a uid. Of those that are due the first goes first, so that a pod that
/// leaves makes room for one that comes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// Take it from the pod.
    Unpublish(String),
    /// Nobody has or wants it: unstage it, and say so.
    Close,
    /// Open it unless it is open, and show it to the pod.
    Publish(String),
    /// See to what has changed while the pod has it.
    Tend(String),
}

/// Why a step is not done, in words for the pod's Events. Later ones tell more.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum BlockReason {
    /// It is under way.
    Unanswered(String),
    /// The node may not open the volume yet.
    Unattached(String),
    /// Attaching has failed.
    AttachFailed(String),
    /// Anything else has.
    Failed(String),
}

impl BlockReason {
    /// Whether something has gone wrong, and is not just taking its time.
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

    /// The same with the operation and the volume before it, as kubelet says them.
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

/// What the keeper does next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextAction {
    Do(Step),
    /// Nothing, until then or until it is woken.
    Rest(Option<Instant>),
}

/// What came of a step: after how long it is due again, if it is.
pub(super) type Outcome = Result<Option<Duration>, BlockReason>;

/// See the module.
pub(super) struct VolumeState {
    pub(super) record: Record,
    pub(super) done: MountProgress,
    /// By uid.
    pub(super) wanted: BTreeMap<String, Arc<PodContext>>,
    /// Pods on record that want it no more. One that is neither here nor there has not spoken since this program started.
    leaving: BTreeSet<String>,
    appointments: BTreeMap<Step, ScheduledRetry>,
    /// There was news since the step that is under way began.
    outdated: bool,
}

struct ScheduledRetry {
    at: Instant,
    /// What came of the last attempt, and how long was waited after it.
    setback: Option<(BlockReason, Duration)>,
}

impl VolumeState {
    pub(super) fn new(record: Record, done: MountProgress) -> Self {
        let (wanted, leaving, appointments) = Default::default();
        Self { record, done, wanted, leaving, appointments, outdated: false }
    }

    /// A pod wants the volume, or still does.
    pub(super) fn want(&mut self, asker: PodContext, now: Instant) {
        let uid = asker.pod.uid.clone();
        self.leaving.remove(&uid);
        if self.wanted.insert(uid.clone(), Arc::new(asker)).is_none() {
            self.appointments.insert(Step::Tend(uid), ScheduledRetry { at: now, setback: None });
        }
    }

    /// A pod wants it no more, if it ever did.
    pub(super) fn release(&mut self, uid: &str) {
        self.wanted.remove(uid);
        if self.record.users.contains_key(uid) {
            self.leaving.insert(uid.to_owned());
        }
    }

    /// Something has changed that the steps depend on.
    pub(super) fn notice(&mut self, now: Instant) {
        self.outdated = true;
        for uid in self.wanted.keys() {
            let step = Step::Tend(uid.clone());
            self.appointments.entry(step).or_insert(ScheduledRetry { at: now, setback: None });
        }
        self.appointments.values_mut().for_each(|it| it.at = it.at.min(now));
    }

    /// Whether nobody has the volume or wants it.
    pub(super) fn is_deserted(&self) -> bool {
        self.wanted.is_empty() && self.record.users.is_empty()
    }

    /// What is to be done now. A step that it gives is to be [`Self::finish`]ed.
    pub(super) fn next(&mut self, now: Instant) -> NextAction {
        let steps = self.steps();
        let at = |step: &Step| self.appointments.get(step).map_or(now, |it| it.at);
        let Some(step) = steps.iter().find(|step| at(step) <= now) else {
            return NextAction::Rest(steps.iter().map(at).min());
        };
        self.outdated = false;
        NextAction::Do(step.clone())
    }

    /// Takes what came of a step.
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

    /// Why a step that is needed is not done; nothing if it is not needed.
    pub(super) fn obstacle(&self, step: &Step) -> Option<BlockReason> {
        self.steps().contains(step).then(|| {
            let setback = self.appointments.get(step).and_then(|it| it.setback.clone());
            let silence = format!("{} has not answered yet", self.record.id.driver);
            let obstacle =
                setback.map_or(BlockReason::Unanswered(silence), |(obstacle, _)| obstacle);
            let operation = match step {
                Step::Publish(_) | Step::Tend(_) => "MountVolume.SetUp",
                Step::Unpublish(_) | Step::Close => "UnmountVolume.TearDown",
            };
            obstacle.during(operation, &self.record.name)
        })
    }

    /// All that is to be done, now or later.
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

    /// As it is found after a restart of this program, while the pod `a` has it.
    fn found() -> VolumeState {
        let users = BTreeMap::from([("a".to_owned(), PodMount::default())]);
        let done = MountProgress { staged: true, published: BTreeSet::from(["a".to_owned()]) };
        VolumeState::new(Record { users, ..Record::default() }, done)
    }

    fn failure() -> Outcome {
        Err(BlockReason::Failed("no".to_owned()))
    }

    #[test]
    fn a_pod_on_record_keeps_its_volume_until_it_has_spoken() {
        let (mut standing, now) = (found(), Instant::now());
        assert_eq!(standing.next(now), NextAction::Rest(None));
        standing.want(asker("a"), now);
        assert_eq!(standing.obstacle(&Step::Publish("a".into())), None);
        assert_eq!(standing.next(now), NextAction::Do(Step::Tend("a".into())));
        standing.finish(Step::Tend("a".into()), Ok(None), now);
        assert_eq!(standing.next(now), NextAction::Rest(None));
    }

    #[test]
    fn a_pod_that_leaves_goes_first_and_one_that_fails_keeps_no_other_waiting() {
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
    fn a_failure_is_repeated_ever_later_and_at_once_after_news() {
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
