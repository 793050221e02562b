//! Ephemeral containers for `kubectl debug` (KEP-277).
//!
//! They start as soon as the sandbox exists, independently of other containers, and run once. They do not affect the pod's readiness,
//! termination or phase.

use std::borrow::Cow;

use podium_types::k8s::api::core::v1::{self as core, EphemeralContainer, Pod};

use super::container::Container;
use super::resources::ContainerRole;
use super::{Intent, PodLifecycle};

/// Looks up an init, regular or ephemeral container by name.
#[must_use]
pub fn container_named<'a>(pod: &'a Pod, name: &str) -> Option<Cow<'a, core::Container>> {
    let spec = pod.spec.as_ref()?;
    let mut own = spec.init_containers.iter().flatten().chain(&spec.containers);
    let added = || ephemeral_containers(pod).find(|it| it.name == name).map(as_container);
    own.find(|it| it.name == name).map(Cow::Borrowed).or_else(|| added().map(Cow::Owned))
}

pub fn ephemeral_containers(pod: &Pod) -> impl Iterator<Item = &EphemeralContainer> {
    pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten())
}

/// Converts an ephemeral container to a regular one, copying all allowed fields except its target container.
fn as_container(added: &EphemeralContainer) -> core::Container {
    let added = added.clone();
    core::Container {
        name: added.name,
        image: added.image,
        image_pull_policy: added.image_pull_policy,
        command: added.command,
        args: added.args,
        working_dir: added.working_dir,
        env: added.env,
        env_from: added.env_from,
        volume_devices: added.volume_devices,
        volume_mounts: added.volume_mounts,
        security_context: added.security_context,
        stdin: added.stdin,
        stdin_once: added.stdin_once,
        tty: added.tty,
        termination_message_path: added.termination_message_path,
        termination_message_policy: added.termination_message_policy,
        ..core::Container::default()
    }
}

impl PodLifecycle {
    /// Adds new ephemeral containers from the spec, unless the pod is terminating.
    pub(super) fn add_ephemeral_containers(&mut self) {
        if self.intent >= Intent::Finish {
            return;
        }
        for added in ephemeral_containers(&self.pod) {
            if self.containers.iter().all(|known| known.name != added.name) {
                self.containers
                    .push(Container::new(&as_container(added), ContainerRole::Ephemeral));
            }
        }
    }
}
