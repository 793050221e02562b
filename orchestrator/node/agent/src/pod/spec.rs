//! Accessors for a Pod's containers and container statuses.

use podium_types::k8s::api::core::v1::{Container, ContainerStatus, Pod};

pub(crate) use podium_pod_lifecycle::container_named as container;

/// The pod's init and regular containers.
pub(crate) fn containers(pod: &Pod) -> impl Iterator<Item = &Container> {
    let spec = pod.spec.iter();
    spec.flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers))
}

/// The container whose PID namespace an ephemeral container joins. `None` if the pod already shares one.
pub(crate) fn target<'a>(pod: &'a Pod, name: &str) -> Option<&'a str> {
    let spec = pod.spec.as_ref()?;
    let sees_all = spec.host_pid == Some(true) || spec.share_process_namespace == Some(true);
    let added = podium_pod_lifecycle::ephemeral_containers(pod).find(|added| added.name == name)?;
    added.target_container_name.as_deref().filter(|target| !target.is_empty() && !sees_all)
}

/// A container's status in the Pod object.
pub(crate) fn status<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let lists = pod.status.iter().flat_map(|it| {
        [&it.container_statuses, &it.init_container_statuses, &it.ephemeral_container_statuses]
    });
    lists.flatten().flatten().find(|known| known.name == name)
}

/// A container's waiting reason.
pub(crate) fn waiting_reason(pod: &Pod, name: &str) -> String {
    status(pod, name)
        .and_then(|known| known.state.as_ref()?.waiting.as_ref()?.reason.clone())
        .unwrap_or_else(|| "ContainerCreating".to_owned())
}
