//! Pod resources API (`podresources/v1`), from which monitoring agents learn which container has which device.
//!
//! No CPUs or memory are assigned exclusively, so those fields are empty.

use std::sync::{Arc, Weak};

use podium_plugin_api::server::Handler;
use podium_plugin_api::{Code, GrpcError, decode, encode, pod_resources as api};
use podium_types::k8s::api::core::v1::{Container, Pod};

use super::record::PreparedClaim;
use super::{DeviceManager, State};
use crate::interface::PodRef;
use crate::pods::Pods;

/// Builds the PodResourcesLister service.
pub(super) fn handler(manager: Arc<DeviceManager>, pods: Weak<Pods>) -> Handler {
    Arc::new(move |method, request| {
        let pods = pods.upgrade().map(|pods| pods.admitted_pods()).unwrap_or_default();
        let state = manager.state();
        let mut pod_resources = pods.iter().map(|(name, pod)| describe_pod(&state, name, pod));
        match method.strip_prefix("/v1.PodResourcesLister/") {
            Some("List") => Ok(encode(&api::ListPodResourcesResponse {
                pod_resources: pod_resources.collect(),
                ..Default::default()
            })),
            Some("Get") => {
                let api::GetPodResourcesRequest { pod_name, pod_namespace, .. } = decode(request)?;
                let pod = pod_resources
                    .find(|pod| pod.name == pod_name && pod.namespace == pod_namespace);
                if pod.is_none() {
                    let message = format!("pod {pod_name} in namespace {pod_namespace} not found");
                    return Err(GrpcError::Status { code: Code::NotFound, message });
                }
                Ok(encode(&api::GetPodResourcesResponse {
                    pod_resources: pod.into(),
                    ..Default::default()
                }))
            }
            Some("GetAllocatableResources") => {
                let devices = state.resources.iter().flat_map(|(name, resource)| {
                    resource.healthy().map(|id| describe_device(&state, name, id))
                });
                Ok(encode(&api::AllocatableResourcesResponse {
                    devices: devices.collect(),
                    ..Default::default()
                }))
            }
            _ => Err(GrpcError::unimplemented(method)),
        }
    })
}

/// Lists the devices and ResourceClaims of a pod's sidecars and regular containers.
fn describe_pod(state: &State, name: &PodRef, pod: &Pod) -> api::PodResources {
    let record = state.pods.get(&name.uid).cloned().unwrap_or_default();
    let long_running = pod.spec.iter().flat_map(|spec| {
        let init = spec.init_containers.iter().flatten();
        init.filter(|container| container.restart_policy.as_deref() == Some("Always"))
            .chain(&spec.containers)
    });
    let containers = long_running.map(|container| {
        let assignments =
            record.assignments.iter().filter(|assignment| assignment.container == container.name);
        api::ContainerResources {
            name: container.name.clone(),
            devices: assignments
                .flat_map(|assignment| {
                    assignment.ids.iter().map(|id| describe_device(state, &assignment.resource, id))
                })
                .collect(),
            dynamic_resources: record
                .claims
                .iter()
                .filter_map(|claim| describe_claim(claim, container))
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

fn describe_device(state: &State, resource: &str, id: &str) -> api::ContainerDevices {
    let topology = state
        .resources
        .get(resource)
        .and_then(|resource| resource.devices.get(id)?.topology.as_ref());
    let topology = topology.map(|topology| api::TopologyInfo {
        nodes: topology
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

fn describe_claim(claim: &PreparedClaim, container: &Container) -> Option<api::DynamicResource> {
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
