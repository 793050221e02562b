//! The restart rule action `RestartAllContainers`: kill all containers, then start the pod again in its sandbox.

use std::time::Duration;

use podium_types::Now;

use crate::conditions::ConditionState;
use crate::container::{Container, State, StopCause};
use crate::resources::ContainerRole;
use crate::{PodCommand, PodLifecycle};

const ACTION: &str = "RestartAllContainers";
pub(super) const CONDITION: &str = "AllContainersRestarting";
/// The termination reason of the container that matched the rule, until all others have exited. It is part of the pod's
/// record, so the restart continues after a restart of the agent.
pub(super) const PENDING: &str = "RestartAllContainersPending";
/// The termination reason of every container that is to run again.
pub(super) const RESTARTING: &str = "RestartingAllContainers";

impl PodLifecycle {
    /// Returns whether the first rule that matches an exit code restarts all containers.
    pub(super) fn restarts_all(&self, index: usize, code: i32) -> bool {
        let Some(spec) = self.container_spec(index) else { return false };
        let rule = spec
            .restart_policy_rules
            .iter()
            .flatten()
            .find(|rule| crate::start::matches_exit_code(rule, code));
        rule.is_some_and(|rule| rule.action == ACTION)
    }

    /// Advances a pending restart. Returns whether containers are still exiting.
    pub(super) fn drive_restart_of_all(&mut self, now: Now, out: &mut Vec<PodCommand>) -> bool {
        if !self.is_restarting_all() || !self.may_start() {
            return false;
        }
        for index in 0..self.containers.len() {
            self.begin_stop(index, StopCause::RestartAll, Some(Duration::ZERO), now, out);
        }
        if self.containers.iter().any(Container::is_waited_for) {
            return true;
        }
        for container in self
            .containers
            .iter_mut()
            .filter(|container| container.role != ContainerRole::Ephemeral)
        {
            container.has_started = false;
            if matches!(container.state, State::Done) {
                container.state = State::Waiting;
            }
            if let Some(termination) = &mut container.termination {
                RESTARTING.clone_into(&mut termination.reason);
            }
        }
        self.persist(now, out);
        false
    }

    /// Returns the pod condition, if the pod has a rule that restarts all containers.
    pub(super) fn find_restart_of_all(&self) -> Option<(&'static str, ConditionState)> {
        let spec = self.spec()?;
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        let mut rules =
            containers.flat_map(|container| container.restart_policy_rules.iter().flatten());
        if !rules.any(|rule| rule.action == ACTION) {
            return None;
        }
        let state = if self.is_restarting_all() && self.may_start() {
            ConditionState::because(
                "RestartAllContainersStarted",
                "a container exited with a code that restarts the pod",
            )
        } else {
            ConditionState::no("NotRestarting", None)
        };
        Some((CONDITION, state))
    }

    fn is_restarting_all(&self) -> bool {
        self.containers.iter().any(|container| container.ended_with(PENDING))
    }
}

impl Container {
    pub(super) fn ended_with(&self, reason: &str) -> bool {
        self.termination.as_ref().is_some_and(|termination| termination.reason == reason)
    }
}
