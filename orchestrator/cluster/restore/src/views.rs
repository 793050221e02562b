//! Read-only views of the fields of built-in kinds that a restore decides on.
//!
//! A view is never written back. Objects stay JSON and are edited in place, so that they keep every field.

use podium_types::kind::resources;
use podium_types::{ObjectKey, object};
use serde::Deserialize;
use serde_json::Value;

/// Reads the field at `path`, or the default if it is absent. An API server has checked the types in every object of a
/// built-in kind, so a field that does not fit belongs to another kind.
pub(crate) fn read_view<'a, T: Deserialize<'a> + Default>(object: &'a Value, path: &[&str]) -> T {
    T::deserialize(object::at(object, path)).unwrap_or_default()
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServiceSpec<'a> {
    #[serde(rename = "type")]
    pub(crate) type_: Option<&'a str>,
    #[serde(rename = "clusterIP")]
    pub(crate) cluster_ip: Option<&'a str>,
    #[serde(rename = "clusterIPs")]
    pub(crate) cluster_ips: Option<Vec<&'a str>>,
    pub(crate) ip_family_policy: Option<&'a str>,
    pub(crate) health_check_node_port: Option<u64>,
    pub(crate) ports: Option<Vec<ServicePort>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServicePort {
    pub(crate) node_port: Option<u64>,
}

#[derive(Deserialize)]
pub(crate) struct LoadBalancerIngress<'a> {
    pub(crate) ip: Option<&'a str>,
}

/// The spec of a PersistentVolumeClaim.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClaimSpec<'a> {
    pub(crate) volume_name: Option<&'a str>,
    pub(crate) storage_class_name: Option<&'a str>,
}

pub(crate) fn read_volume_name(claim: &Value) -> Option<&str> {
    read_view::<ClaimSpec<'_>>(claim, &["spec"]).volume_name
}

/// The `claimRef` of a PersistentVolume.
#[derive(Default, Deserialize)]
pub(crate) struct ClaimRef<'a> {
    namespace: Option<&'a str>,
    name: Option<&'a str>,
    pub(crate) uid: Option<&'a str>,
}

impl ClaimRef<'_> {
    pub(crate) fn to_key(&self) -> ObjectKey {
        let namespace = self.namespace.unwrap_or_default();
        ObjectKey::new(
            resources::PERSISTENT_VOLUME_CLAIMS,
            namespace,
            self.name.unwrap_or_default(),
        )
    }
}

pub(crate) fn read_claim_ref(volume: &Value) -> Option<ClaimRef<'_>> {
    read_view(volume, &["spec", "claimRef"])
}

/// The status of a PersistentVolume or of its claim.
#[derive(Default, Deserialize)]
struct VolumeStatus<'a> {
    phase: Option<&'a str>,
}

pub(crate) fn has_phase(volume_or_claim: &Value, phase: &str) -> bool {
    read_view::<VolumeStatus<'_>>(volume_or_claim, &["status"]).phase == Some(phase)
}

#[derive(Default, Deserialize)]
pub(crate) struct RoleRef<'a> {
    pub(crate) kind: Option<&'a str>,
    pub(crate) name: Option<&'a str>,
}

/// A subject of a RoleBinding.
#[derive(Default, Deserialize)]
pub(crate) struct Subject<'a> {
    pub(crate) name: Option<&'a str>,
    pub(crate) namespace: Option<&'a str>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct JobStatus<'a> {
    pub(crate) succeeded: Option<u64>,
    #[serde(borrow)]
    pub(crate) uncounted_terminated_pods: Option<UncountedPods<'a>>,
}

#[derive(Deserialize)]
pub(crate) struct UncountedPods<'a> {
    #[serde(borrow)]
    pub(crate) succeeded: Option<Vec<&'a str>>,
}

/// The status of a Deployment, ReplicaSet, ReplicationController, DaemonSet or StatefulSet.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct WorkloadStatus {
    pub(crate) observed_generation: Option<i64>,
    pub(crate) replicas: Option<u64>,
}

#[derive(Default, Deserialize)]
pub(crate) struct CrdSpec<'a> {
    pub(crate) group: Option<&'a str>,
    pub(crate) names: Option<CrdNames<'a>>,
    pub(crate) versions: Option<Vec<CrdVersion<'a>>>,
}

#[derive(Deserialize)]
pub(crate) struct CrdNames<'a> {
    pub(crate) kind: Option<&'a str>,
}

#[derive(Deserialize)]
pub(crate) struct CrdVersion<'a> {
    pub(crate) name: Option<&'a str>,
    pub(crate) served: Option<bool>,
}

/// What a pod uses of its node and of NFS servers.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PodSpec<'a> {
    host_network: Option<bool>,
    #[serde(borrow)]
    containers: Option<Vec<Container<'a>>>,
    init_containers: Option<Vec<Container<'a>>>,
    volumes: Option<Vec<Volume<'a>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Container<'a> {
    ports: Option<Vec<ContainerPort>>,
    #[serde(borrow)]
    volume_mounts: Option<Vec<VolumeMount<'a>>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ContainerPort {
    host_port: Option<i64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VolumeMount<'a> {
    name: Option<&'a str>,
    read_only: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Volume<'a> {
    name: Option<&'a str>,
    host_path: Option<Directory<'a>>,
    nfs: Option<Directory<'a>>,
}

#[derive(Deserialize)]
struct Directory<'a> {
    path: Option<&'a str>,
}

impl<'a> PodSpec<'a> {
    /// Returns the path of the first hostPath or NFS volume that a container can write to.
    pub(crate) fn find_writable_directory(&self) -> Option<&'a str> {
        let mut writable = self.volumes.iter().flatten().filter(|volume| self.can_write(volume));
        writable.find_map(|volume| {
            volume.host_path.iter().chain(&volume.nfs).find_map(|directory| directory.path)
        })
    }

    pub(crate) fn uses_host_ports(&self) -> bool {
        let mut ports =
            self.list_containers().flat_map(|container| container.ports.iter().flatten());
        self.host_network == Some(true) || ports.any(|port| port.host_port.is_some())
    }

    fn can_write(&self, volume: &Volume<'_>) -> bool {
        let mut mounts =
            self.list_containers().flat_map(|container| container.volume_mounts.iter().flatten());
        mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true))
    }

    fn list_containers(&self) -> impl Iterator<Item = &Container<'a>> {
        self.containers.iter().chain(&self.init_containers).flatten()
    }
}
