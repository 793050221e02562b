//! Pod conditions owned by the node (the kubelet's pod conditions).

use std::collections::BTreeMap;

use jiff::Timestamp;
use podium_types::Now;
use podium_types::k8s::api::core::v1::{PodCondition, PodStatus};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::kinds::core::pod::DISRUPTED;

use super::container::Container;
use super::disruption::BY_NODE;
use super::resources::ContainerRole;
use super::status::{Phase, whole_seconds};
use super::{Intent, PodLifecycle, Stage};

/// The types of the pod conditions that the node writes for every pod.
pub(super) const OWNED: [&str; 4] =
    ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady"];

/// The status and `lastTransitionTime` of each condition.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Transitions(BTreeMap<String, (String, Timestamp)>);

impl Transitions {
    pub(super) fn from_status(status: Option<&PodStatus>) -> Self {
        let conditions = status.and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        let transitions = conditions.iter().filter_map(|condition| {
            let since = condition.last_transition_time.as_ref()?.0;
            Some((condition.type_.clone(), (condition.status.clone(), since)))
        });
        Self(transitions.collect())
    }

    /// Returns the last transition time, updating it if the status changed.
    fn since(&mut self, type_: &str, status: &str, now: Now) -> Timestamp {
        match self.0.get(type_) {
            Some((recorded, since)) if recorded == status => *since,
            Some(_) | None => {
                self.0.insert(type_.to_owned(), (status.to_owned(), now.wall));
                now.wall
            }
        }
    }
}

/// The status, reason and message of a condition.
pub(super) struct ConditionState {
    is_true: bool,
    reason: Option<String>,
    message: Option<String>,
}

impl ConditionState {
    pub(super) fn because(reason: &str, message: &str) -> Self {
        Self { is_true: true, reason: Some(reason.to_owned()), message: Some(message.to_owned()) }
    }

    pub(super) fn yes() -> Self {
        Self { is_true: true, reason: None, message: None }
    }

    pub(super) fn no(reason: &'static str, message: Option<String>) -> Self {
        Self { is_true: false, reason: Some(reason.to_owned()), message }
    }
}

impl PodLifecycle {
    /// Returns the pod conditions that the node writes, in the order in which the kubelet lists them.
    pub(super) fn conditions(&mut self, now: Now) -> Vec<PodCondition> {
        let sandbox = ConditionState { is_true: self.sandbox_ready, reason: None, message: None };
        let owned =
            [sandbox, self.find_initialized(), self.find_ready(), self.find_containers_ready()];
        let generation = self.pod.metadata.generation;
        let disrupted = self
            .disruption()
            .map(|cause| (DISRUPTED, ConditionState::because(BY_NODE, &cause.message)));
        // `OWNED` lists the condition types in the order of `owned`.
        let states: Vec<_> = OWNED
            .into_iter()
            .zip(owned)
            .chain(self.find_resize())
            .chain(self.find_restart_of_all())
            .chain(disrupted)
            .collect();
        // Forget the transition times of conditions that no longer exist.
        self.transitions.0.retain(|recorded, _| states.iter().any(|(type_, _)| type_ == recorded));
        states
            .into_iter()
            .map(|(type_, state)| {
                let status = if state.is_true { "True" } else { "False" };
                let since = self.transitions.since(type_, status, now);
                PodCondition {
                    type_: type_.to_owned(),
                    status: status.to_owned(),
                    reason: state.reason,
                    message: state.message,
                    last_transition_time: Some(Time(whole_seconds(since))),
                    last_probe_time: None,
                    observed_generation: generation,
                }
            })
            .collect()
    }

    /// Whether the pod's `Ready` condition is true.
    pub(super) fn is_ready(&self) -> bool {
        self.find_ready().is_true
    }

    /// Computes the `Initialized` condition.
    fn find_initialized(&self) -> ConditionState {
        if self.phase == Phase::Succeeded {
            return ConditionState {
                is_true: true,
                reason: Some("PodCompleted".to_owned()),
                message: None,
            };
        }
        let incomplete = self.container_names(|container| !container.is_initialized());
        if incomplete.is_empty() {
            ConditionState::yes()
        } else {
            let text = format!("containers with incomplete status: [{}]", incomplete.join(" "));
            ConditionState::no("ContainersNotInitialized", Some(text))
        }
    }

    /// Computes the `ContainersReady` condition, from the main containers and sidecars.
    fn find_containers_ready(&self) -> ConditionState {
        match self.phase {
            Phase::Succeeded => return ConditionState::no("PodCompleted", None),
            Phase::Failed => return ConditionState::no("PodFailed", None),
            Phase::Pending | Phase::Running => {}
        }
        let unready = self.container_names(|container| {
            matches!(container.role, ContainerRole::Main | ContainerRole::Sidecar)
                && !container.readiness().ready
        });
        if unready.is_empty() {
            ConditionState::yes()
        } else {
            let text = format!("containers with unready status: [{}]", unready.join(" "));
            ConditionState::no("ContainersNotReady", Some(text))
        }
    }

    /// Computes the `Ready` condition: ready containers, a pod that is not stopping, and satisfied readiness gates.
    fn find_ready(&self) -> ConditionState {
        let containers = self.find_containers_ready();
        if !containers.is_true {
            return containers;
        }
        // A deleted pod leaves its Services through its deletion timestamp. Other stopping pods must become unready.
        if matches!(self.stage, Stage::Stopping(_)) && self.intent < Intent::Delete {
            return ConditionState::no("PodStopping", None);
        }
        let gate_messages: Vec<_> = self.unsatisfied_gates().collect();
        if gate_messages.is_empty() {
            ConditionState::yes()
        } else {
            ConditionState::no("ReadinessGatesNotReady", Some(gate_messages.join(", ")))
        }
    }

    /// Messages for the unsatisfied readiness gates.
    fn unsatisfied_gates(&self) -> impl Iterator<Item = String> {
        let gates =
            self.spec().and_then(|spec| spec.readiness_gates.as_deref()).unwrap_or_default();
        let conditions = self
            .pod
            .status
            .as_ref()
            .and_then(|status| status.conditions.as_deref())
            .unwrap_or_default();
        gates.iter().filter_map(|gate| {
            let type_ = &gate.condition_type;
            match conditions.iter().find(|condition| condition.type_ == *type_) {
                None => Some(format!(
                    "corresponding condition of pod readiness gate \"{type_}\" does not exist."
                )),
                Some(condition) if condition.status == "True" => None,
                Some(condition) => Some(format!(
                    "the status of pod readiness gate \"{type_}\" is not \"True\", but {}",
                    condition.status
                )),
            }
        })
    }

    fn container_names(&self, predicate: fn(&Container) -> bool) -> Vec<&str> {
        self.containers
            .iter()
            .filter(|container| predicate(container))
            .map(|container| container.name.as_str())
            .collect()
    }
}
