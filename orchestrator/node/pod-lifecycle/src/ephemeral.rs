//! Ephemeral containers for `kubectl debug` (KEP-277).
//!
//! They start as soon as the sandbox exists, independently of other containers, and run once. They do not affect the
//! pod's readiness, termination or phase.

use std::borrow::Cow;

use podium_types::k8s::api::core::v1::{self as core, EphemeralContainer, Pod};

use super::container::Container;
use super::resources::ContainerRole;
use super::{Intent, PodLifecycle};

/// Looks up an init, regular or ephemeral container by name.
#[must_use]
pub fn container_named<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, core::Container>> {
    let spec = pod.spec.as_ref()?;
    let mut regular = spec.init_containers.iter().flatten().chain(&spec.containers);
    if let Some(container) = regular.find(|container| container.name == name) {
        return Some(Cow::Borrowed(container));
    }
    let ephemeral = ephemeral_containers(pod).find(|container| container.name == name)?;
    Some(Cow::Owned(as_container(ephemeral)))
}

pub fn ephemeral_containers(pod: &Pod) -> impl Iterator<Item = &EphemeralContainer> {
    pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten())
}

/// Converts an ephemeral container to a regular one, copying all allowed fields except its target container.
fn as_container(ephemeral: &EphemeralContainer) -> core::Container {
    let ephemeral = ephemeral.clone();
    core::Container {
        name: ephemeral.name,
        image: ephemeral.image,
        image_pull_policy: ephemeral.image_pull_policy,
        command: ephemeral.command,
        args: ephemeral.args,
        working_dir: ephemeral.working_dir,
        env: ephemeral.env,
        env_from: ephemeral.env_from,
        volume_devices: ephemeral.volume_devices,
        volume_mounts: ephemeral.volume_mounts,
        security_context: ephemeral.security_context,
        stdin: ephemeral.stdin,
        stdin_once: ephemeral.stdin_once,
        tty: ephemeral.tty,
        termination_message_path: ephemeral.termination_message_path,
        termination_message_policy: ephemeral.termination_message_policy,
        ..core::Container::default()
    }
}

impl PodLifecycle {
    /// Adds new ephemeral containers from the spec, unless the pod is terminating.
    pub(super) fn add_ephemeral_containers(&mut self) {
        if self.intent >= Intent::Finish {
            return;
        }
        for ephemeral in ephemeral_containers(&self.pod) {
            if self.containers.iter().all(|container| container.name != ephemeral.name) {
                self.containers
                    .push(Container::new(&as_container(ephemeral), ContainerRole::Ephemeral));
            }
        }
    }
}
