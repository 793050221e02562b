//! State machine for scheduler extenders, the external HTTP services that filter, score or bind pods as in
//! kube-scheduler. Defines the requests, the responses and the state of each pod.
//!
//! ```text
//!   has a feasible node ──► AwaitingScores ──► Advised ──┬─► Placed ────────────┬─► bound: state dropped
//!           ▲                     │               │      └─► Binding ──► Bound ─┘
//!           │                     ▼               ▼ no node     │          │ still unbound
//!           └─── BackingOff ◄── failure reported on the pod ◄───┴──────────┘
//! ```
//!
//! A scheduling cycle emits requests ([`ExtenderWork`]), `podium_leader` sends them, and the [`ExtenderResponse`] is
//! cached for the next cycle. Nothing is persisted: a new leader repeats the requests.
//!
//! Extenders track resource usage themselves, so they are asked about the next pod only after the previous one is
//! bound, as in Kubernetes. Only pods that need the same extenders (a [`ExtenderChain`]) wait for each other, and the
//! pod in flight reserves capacity on a node meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use podium_types::ObjectKey;
use podium_types::kinds::podium::scheduler_profile::Extender;

/// How long to wait for a binding made by an extender to appear in the cache.
const BINDING_TIME: Duration = Duration::from_secs(10);

/// The set of extenders that a pod needs, from one generation of a SchedulerProfile. Pods that need the same set are
/// processed one at a time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExtenderChain {
    pub(super) profile: (Arc<str>, Option<i64>),
    pub(super) extenders: Vec<usize>,
}

/// A request to a scheduler extender, which `podium_leader` sends on the scheduler's behalf.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExtenderRequest {
    pub pod: ObjectKey,
    /// The pod's UID.
    pub uid: Arc<str>,
    /// The scheduler extenders that the pod needs.
    pub extender_chain: ExtenderChain,
    /// The extenders to call and the operation.
    pub task: ExtenderVerb,
}

/// An extender operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExtenderVerb {
    /// Filter and prioritize nodes.
    Advise {
        /// The extenders, in call order.
        extenders: Vec<Extender>,
        /// The feasible nodes.
        nodes: Vec<Arc<str>>,
    },
    /// Bind the pod.
    Bind {
        /// The binding extender.
        extender: Box<Extender>,
        /// The target node.
        node: Arc<str>,
    },
}

/// The response to an extender request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExtenderResponse {
    uid: Arc<str>,
    extender_chain: ExtenderChain,
    outcome: Outcome,
}

/// The result of an extender operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The result of [`ExtenderVerb::Advise`].
    Advised(ExtenderScores),
    /// [`ExtenderVerb::Bind`] succeeded.
    Bound,
    /// [`ExtenderVerb::Bind`] failed on an ignorable extender.
    Ignored,
    /// A required extender failed, with a user-facing message.
    Failed(String),
}

/// The extenders' combined filter and prioritize results.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExtenderScores {
    /// The nodes that passed all filters, with their weighted scores.
    pub nodes: BTreeMap<Arc<str>, i64>,
    /// The number of rejected nodes, by reason.
    pub reasons: BTreeMap<String, usize>,
}

impl ExtenderRequest {
    /// Builds the response to this request.
    #[must_use]
    pub fn answer(self, outcome: Outcome) -> ExtenderResponse {
        ExtenderResponse { uid: self.uid, extender_chain: self.extender_chain, outcome }
    }
}

/// The extender state of one pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ExtenderPod {
    pub(super) pod: Arc<ObjectKey>,
    pub(super) extender_chain: ExtenderChain,
    /// The node on which capacity is reserved for the pod.
    pub(super) node: Arc<str>,
    /// The number of failed attempts.
    pub(super) failures: u32,
    pub(super) stage: Stage,
}

/// A pod's progress through the extenders.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Stage {
    AwaitingScores,
    Advised(ExtenderScores),
    Placed,
    Binding,
    /// An ignorable extender failed to bind the pod, so the scheduler binds it.
    BindFallback,
    Bound {
        until: Duration,
    },
    Failed(String),
    BackingOff {
        until: Duration,
    },
}

/// The extender requests and state updates of a plan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExtenderWork {
    /// State updates by pod UID; `None` removes the entry.
    pub(super) updates: Vec<(Arc<str>, Option<ExtenderPod>)>,
    pub(super) requests: Vec<ExtenderRequest>,
}

/// The extender state of all pods, by UID.
#[derive(Debug, Clone, Default)]
pub(crate) struct ExtenderPods(pub(super) BTreeMap<Arc<str>, ExtenderPod>);

impl ExtenderPods {
    /// Applies a plan's state updates and returns the requests to send.
    pub(crate) fn apply(&mut self, work: ExtenderWork) -> Vec<ExtenderRequest> {
        for (uid, progress) in work.updates {
            match progress {
                Some(progress) => self.0.insert(uid, progress),
                None => self.0.remove(&uid),
            };
        }
        work.requests
    }

    /// Records a response, unless the pod now needs different extenders.
    pub(crate) fn record_response(&mut self, answer: ExtenderResponse, now: Duration) {
        let Some(progress) = self
            .0
            .get_mut(&answer.uid)
            .filter(|entry| entry.extender_chain == answer.extender_chain)
        else {
            return;
        };
        progress.stage = match answer.outcome {
            Outcome::Advised(advice) => Stage::Advised(advice),
            Outcome::Bound => Stage::Bound { until: now.saturating_add(BINDING_TIME) },
            Outcome::Ignored => Stage::BindFallback,
            Outcome::Failed(message) => Stage::Failed(message),
        };
    }
}
