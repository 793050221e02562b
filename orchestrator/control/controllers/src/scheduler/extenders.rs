//! Servers of others that have a say in where a pod runs: what they are asked, and how far each pod is with them.
//!
//! ```text
//!   fits somewhere ──► Asking ──► Advised ──┬─► Placed ─────────────┬─► on its node: forgotten
//!        ▲               │           │      └─► Binding ──► Bound ──┘
//!        │               ▼           ▼ no node     │          │ it is not
//!        └─────────── Resting ◄── told why ◄── Failed ◄───────┘
//! ```
//!
//! A pass says what to ask ([`ExtenderWork`]), the surroundings ask, and the [`ExtenderResponse`] is in the world for the next pass. Nothing of it is
//! stored: another leader asks again.
//!
//! Extenders keep books of their own, so they hear of the next pod when the last is bound, as in Kubernetes. Only pods that need the same
//! extenders wait for each other (a [`ExtenderChain`]), and the one that is asked about keeps room on a node meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use podium_types::ObjectKey;
use podium_types::kinds::podium::scheduler_profile::Extender;

/// How long it may take until a binding that an extender has made is seen here.
const BINDING_TIME: Duration = Duration::from_secs(10);

/// Some extenders of one generation of a profile.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExtenderChain {
    pub(super) profile: (Arc<str>, Option<i64>),
    pub(super) extenders: Vec<usize>,
}

/// What the surroundings have to ask.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExtenderRequest {
    /// The pod.
    pub pod: ObjectKey,
    /// Of the pod.
    pub uid: Arc<str>,
    /// Where it waits.
    pub lane: ExtenderChain,
    /// Whom, and what.
    pub task: ExtenderVerb,
}

/// What is wanted of extenders.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExtenderVerb {
    /// To filter and to prioritize.
    Advise {
        /// In their order.
        extenders: Vec<Extender>,
        /// Those on which the pod fits.
        nodes: Vec<Arc<str>>,
    },
    /// To bind the pod.
    Bind {
        /// The one that does.
        extender: Box<Extender>,
        /// Where to.
        node: Arc<str>,
    },
}

/// What has come of a question.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExtenderResponse {
    uid: Arc<str>,
    lane: ExtenderChain,
    outcome: Outcome,
}

/// What extenders have said.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// To [`ExtenderVerb::Advise`].
    Advised(ExtenderScores),
    /// To [`ExtenderVerb::Bind`]: that is done.
    Bound,
    /// To [`ExtenderVerb::Bind`]: it has failed, and may be done without.
    Ignored,
    /// One has failed that is needed; why, for the pod's user.
    Failed(String),
}

/// What they think of the nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExtenderScores {
    /// Those that all let pass, with their points times the weights.
    pub nodes: BTreeMap<Arc<str>, i64>,
    /// Why not the others, and for how many.
    pub reasons: BTreeMap<String, usize>,
}

impl ExtenderRequest {
    /// The answer to it.
    #[must_use]
    pub fn answer(self, outcome: Outcome) -> ExtenderResponse {
        ExtenderResponse { uid: self.uid, lane: self.lane, outcome }
    }
}

/// One pod that extenders have been asked about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExtenderPod {
    pub(super) pod: Arc<ObjectKey>,
    pub(super) lane: ExtenderChain,
    /// Where room is kept for it.
    pub(super) node: Arc<str>,
    /// How often it has come to nothing.
    pub(super) failures: u32,
    pub(super) stage: Stage,
}

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Stage {
    Asking,
    Advised(ExtenderScores),
    Placed,
    Binding,
    /// Its extender has not bound it, and need not.
    Returned,
    Bound {
        until: Duration,
    },
    Failed(String),
    Resting {
        until: Duration,
    },
}

/// What a plan wants beside its steps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExtenderWork {
    /// What becomes of cases, by the uids of their pods; `None` forgets one.
    pub(super) cases: Vec<(Arc<str>, Option<ExtenderPod>)>,
    pub(super) questions: Vec<ExtenderRequest>,
}

/// All cases, by the uids of their pods.
#[derive(Debug, Clone, Default)]
pub(crate) struct ExtenderPods(pub(super) BTreeMap<Arc<str>, ExtenderPod>);

impl ExtenderPods {
    /// Notes what a plan has decided, and gives what is to be asked.
    pub(crate) fn note(&mut self, errands: ExtenderWork) -> Vec<ExtenderRequest> {
        for (uid, case) in errands.cases {
            match case {
                Some(case) => self.0.insert(uid, case),
                None => self.0.remove(&uid),
            };
        }
        errands.questions
    }

    /// Takes in an answer, unless the pod has gone on to other extenders.
    pub(crate) fn hear(&mut self, answer: ExtenderResponse, now: Duration) {
        let Some(case) = self.0.get_mut(&answer.uid).filter(|it| it.lane == answer.lane) else {
            return;
        };
        case.stage = match answer.outcome {
            Outcome::Advised(advice) => Stage::Advised(advice),
            Outcome::Bound => Stage::Bound { until: now.saturating_add(BINDING_TIME) },
            Outcome::Ignored => Stage::Returned,
            Outcome::Failed(why) => Stage::Failed(why),
        };
    }
}
