//! Pod resources API (`podresources/v1`), from which monitoring agents learn which container has which device.
//!
//! No CPUs or memory are assigned exclusively, so those fields are empty.

use std::sync::{Arc, Weak};

use podium_plugin_api::server::Handler;
use podium_plugin_api::{GrpcError, NOT_FOUND, decode, encode, pod_resources as api};
use podium_types::k8s::api::core::v1::{Container, Pod};

use super::record::PreparedClaim;
use super::{DeviceManager, State};
use crate::interface::PodRef;
use crate::pods::Pods;

/// Builds the PodResourcesLister service.
pub(super) fn handler(manager: Arc<DeviceManager>, pods: Weak<Pods>) -> Handler {
    Arc::new(move |method, request| {
        let pods = pods.upgrade().map(|it| it.residents()).unwrap_or_default();
        let state = manager.state();
        let mut all = pods.iter().map(|(name, pod)| of_pod(&state, name, pod));
        match method.strip_prefix("/v1.PodResourcesLister/") {
            Some("List") => Ok(encode(&api::ListPodResourcesResponse {
                pod_resources: all.collect(),
                ..Default::default()
            })),
            Some("Get") => {
                let api::GetPodResourcesRequest { pod_name, pod_namespace, .. } = decode(request)?;
                let found = all.find(|it| it.name == pod_name && it.namespace == pod_namespace);
                if found.is_none() {
                    let message = format!("pod {pod_name} in namespace {pod_namespace} not found");
                    return Err(GrpcError::Status { code: NOT_FOUND, message });
                }
                Ok(encode(&api::GetPodResourcesResponse {
                    pod_resources: found.into(),
                    ..Default::default()
                }))
            }
            Some("GetAllocatableResources") => {
                let devices = state
                    .resources
                    .iter()
                    .flat_map(|(name, it)| it.healthy().map(|id| device(&state, name, id)));
                Ok(encode(&api::AllocatableResourcesResponse {
                    devices: devices.collect(),
                    ..Default::default()
                }))
            }
            _ => Err(GrpcError::unimplemented(method)),
        }
    })
}

fn of_pod(state: &State, name: &PodRef, pod: &Pod) -> api::PodResources {
    let record = state.pods.get(&name.uid).cloned().unwrap_or_default();
    let long_running = pod.spec.iter().flat_map(|spec| {
        let init = spec.init_containers.iter().flatten();
        init.filter(|it| it.restart_policy.as_deref() == Some("Always")).chain(&spec.containers)
    });
    let containers = long_running.map(|container| {
        let assignments = record.assignments.iter().filter(|it| it.container == container.name);
        api::ContainerResources {
            name: container.name.clone(),
            devices: assignments
                .flat_map(|it| it.ids.iter().map(|id| device(state, &it.resource, id)))
                .collect(),
            dynamic_resources: record
                .claims
                .iter()
                .filter_map(|it| of_claim(it, container))
                .collect(),
            ..Default::default()
        }
    });
    api::PodResources {
        name: name.name.clone(),
        namespace: name.namespace.clone(),
        containers: containers.collect(),
        ..Default::default()
    }
}

fn device(state: &State, resource: &str, id: &str) -> api::ContainerDevices {
    let topology =
        state.resources.get(resource).and_then(|it| it.devices.get(id)?.topology.as_ref());
    let topology = topology.map(|it| api::TopologyInfo {
        nodes: it
            .nodes
            .iter()
            .map(|node| api::NUMANode { ID: node.ID, ..Default::default() })
            .collect(),
        ..Default::default()
    });
    api::ContainerDevices {
        resource_name: resource.to_owned(),
        device_ids: vec![id.to_owned()],
        topology: topology.into(),
        ..Default::default()
    }
}

fn of_claim(claim: &PreparedClaim, container: &Container) -> Option<api::DynamicResource> {
    let devices = claim.devices_of(container).cloned().map(|device| api::ClaimResource {
        cdi_devices: device
            .cdi_names
            .into_iter()
            .map(|name| api::CDIDevice { name, ..Default::default() })
            .collect(),
        driver_name: claim.driver.clone(),
        pool_name: device.pool,
        device_name: device.name,
        share_id: device.share_id,
        ..Default::default()
    });
    let claim_resources: Vec<_> = devices.collect();
    (!claim_resources.is_empty()).then(|| api::DynamicResource {
        claim_name: claim.name.clone(),
        claim_namespace: claim.namespace.clone(),
        claim_resources,
        ..Default::default()
    })
}
