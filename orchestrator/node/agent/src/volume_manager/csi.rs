//! CSI node service client for drivers that run in pods.
//!
//! The controller service is called by the driver's own sidecars, which need only the API server.

mod registry;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_plugin_api::Message;
use podium_plugin_api::client::Service;
use podium_plugin_api::csi::node_service_capability::rpc::Type as Capability;
use podium_plugin_api::csi::volume_capability::access_mode::Mode;
use podium_plugin_api::csi::volume_usage::Unit;
use podium_plugin_api::csi::{self, volume_capability};
use tokio::runtime::Handle;

use super::driver::{
    AccessMode, DriverError, NodeVolume, PublishRequest, UsageAmounts, VolumeDriver,
    VolumeLocation, VolumeUsage,
};
use super::storage_api::NodeInfo;

pub(crate) use registry::CsiRegistrationError;
pub(super) use registry::Registry;

/// Call timeout. Matches the kubelet's, which drivers are designed for.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// A registered CSI node plugin.
pub(super) struct Plugin {
    name: String,
    service: Service,
    capabilities: Vec<Capability>,
    node: NodeInfo,
}

impl Plugin {
    /// Queries a driver's capabilities and node info.
    async fn probe(name: String, socket: PathBuf) -> Result<Self, CsiRegistrationError> {
        let service = Service { socket, name: "csi.v1.Node", timeout: CALL_TIMEOUT };
        let info: csi::NodeGetInfoResponse = service
            .call("NodeGetInfo", csi::NodeGetInfoRequest::new())
            .await
            .map_err(CsiRegistrationError::Call)?;
        let offered: csi::NodeGetCapabilitiesResponse = service
            .call("NodeGetCapabilities", csi::NodeGetCapabilitiesRequest::new())
            .await
            .map_err(CsiRegistrationError::Call)?;
        let node = NodeInfo {
            id: info.node_id,
            volumes_max: unsigned(info.max_volumes_per_node),
            topology: info.accessible_topology.unwrap_or_default().segments.into_iter().collect(),
        };
        let capabilities = offered
            .capabilities
            .iter()
            .map(|capability| capability.rpc().type_.enum_value_or_default())
            .collect();
        Ok(Self { name, service, capabilities, node })
    }

    fn supports(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Calls a node service method. Blocks.
    fn invoke<R: Message>(&self, method: &str, request: impl Message) -> Result<R, DriverError> {
        Handle::current().block_on(self.service.call(method, request)).map_err(DriverError::from)
    }

    /// The staging path. Empty if the driver does not support staging.
    fn staging(&self, location: &VolumeLocation) -> String {
        if self.supports(Capability::STAGE_UNSTAGE_VOLUME) {
            text(&location.staging)
        } else {
            String::new()
        }
    }

    /// Builds the CSI `VolumeCapability`: block or mount access, and the access mode. The group is passed only to a
    /// driver that applies `fsGroup` itself.
    fn capability(&self, volume: &NodeVolume) -> csi::VolumeCapability {
        let mut capability = csi::VolumeCapability::new();
        if volume.block {
            capability.set_block(volume_capability::BlockVolume::new());
        } else {
            let group = match volume.group {
                Some(group) if self.applies_group() => group.to_string(),
                Some(_) | None => String::new(),
            };
            capability.set_mount(volume_capability::MountVolume {
                fs_type: volume.file_system.clone(),
                mount_flags: volume.mount_options.clone(),
                volume_mount_group: group,
                ..Default::default()
            });
        }
        let mode = access_mode(volume.access, self.supports(Capability::SINGLE_NODE_MULTI_WRITER));
        capability.access_mode.mut_or_insert_default().mode = mode.into();
        capability
    }
}

/// Converts an access mode to CSI's. Older drivers do not distinguish single-pod from single-node access.
fn access_mode(access: AccessMode, counts_pods: bool) -> Mode {
    match (access, counts_pods) {
        (AccessMode::OneNode | AccessMode::OnePod, false) => Mode::SINGLE_NODE_WRITER,
        (AccessMode::ManyRead, _) => Mode::MULTI_NODE_READER_ONLY,
        (AccessMode::ManyWrite, _) => Mode::MULTI_NODE_MULTI_WRITER,
        (AccessMode::OnePod, true) => Mode::SINGLE_NODE_SINGLE_WRITER,
        (AccessMode::OneNode, true) => Mode::SINGLE_NODE_MULTI_WRITER,
    }
}

impl VolumeDriver for Plugin {
    fn stage(&self, volume: &NodeVolume) -> Result<(), DriverError> {
        if !self.supports(Capability::STAGE_UNSTAGE_VOLUME) {
            return Ok(());
        }
        let request = csi::NodeStageVolumeRequest {
            volume_id: volume.location.handle.clone(),
            publish_context: map(&volume.attachment),
            staging_target_path: self.staging(&volume.location),
            volume_capability: Some(self.capability(volume)).into(),
            secrets: map(&volume.secrets),
            volume_context: map(&volume.attributes),
            ..Default::default()
        };
        self.invoke::<csi::NodeStageVolumeResponse>("NodeStageVolume", request).map(drop)
    }

    fn publish(&self, volume: &NodeVolume, to: &PublishRequest) -> Result<(), DriverError> {
        // Pod info from the node overrides attributes that the pod supplied.
        let mut volume_context = map(&volume.attributes);
        volume_context.extend(to.context.clone());
        let request = csi::NodePublishVolumeRequest {
            volume_id: volume.location.handle.clone(),
            publish_context: map(&volume.attachment),
            staging_target_path: self.staging(&volume.location),
            target_path: text(&to.target),
            volume_capability: Some(self.capability(volume)).into(),
            readonly: to.read_only,
            secrets: map(&volume.secrets),
            volume_context,
            ..Default::default()
        };
        self.invoke::<csi::NodePublishVolumeResponse>("NodePublishVolume", request).map(drop)
    }

    fn applies_group(&self) -> bool {
        self.supports(Capability::VOLUME_MOUNT_GROUP)
    }

    fn expand(&self, volume: &NodeVolume, target: &Path) -> Result<(), DriverError> {
        if !self.supports(Capability::EXPAND_VOLUME) {
            return Ok(());
        }
        let required_bytes = volume.capacity_bytes.try_into().unwrap_or(i64::MAX);
        let request = csi::NodeExpandVolumeRequest {
            volume_id: volume.location.handle.clone(),
            volume_path: text(target),
            capacity_range: Some(csi::CapacityRange { required_bytes, ..Default::default() })
                .into(),
            staging_target_path: self.staging(&volume.location),
            volume_capability: Some(self.capability(volume)).into(),
            secrets: map(&volume.secrets),
            ..Default::default()
        };
        self.invoke::<csi::NodeExpandVolumeResponse>("NodeExpandVolume", request).map(drop)
    }

    fn usage(
        &self,
        location: &VolumeLocation,
        target: &Path,
    ) -> Result<Option<VolumeUsage>, DriverError> {
        if !self.supports(Capability::GET_VOLUME_STATS) {
            return Ok(None);
        }
        let request = csi::NodeGetVolumeStatsRequest {
            volume_id: location.handle.clone(),
            volume_path: text(target),
            staging_target_path: self.staging(location),
            ..Default::default()
        };
        let response: csi::NodeGetVolumeStatsResponse =
            self.invoke("NodeGetVolumeStats", request)?;
        let in_unit = |unit| {
            let usage = response.usage.iter().find(|usage| usage.unit.enum_value() == Ok(unit))?;
            let [total, used, available] = [usage.total, usage.used, usage.available].map(unsigned);
            Some(UsageAmounts { total, used, available })
        };
        Ok(in_unit(Unit::BYTES)
            .map(|bytes| VolumeUsage { bytes, inodes: in_unit(Unit::INODES).unwrap_or_default() }))
    }

    fn unpublish(&self, location: &VolumeLocation, target: &Path) -> Result<(), DriverError> {
        let request = csi::NodeUnpublishVolumeRequest {
            volume_id: location.handle.clone(),
            target_path: text(target),
            ..Default::default()
        };
        self.invoke::<csi::NodeUnpublishVolumeResponse>("NodeUnpublishVolume", request).map(drop)
    }

    fn unstage(&self, location: &VolumeLocation) -> Result<(), DriverError> {
        if !self.supports(Capability::STAGE_UNSTAGE_VOLUME) {
            return Ok(());
        }
        let request = csi::NodeUnstageVolumeRequest {
            volume_id: location.handle.clone(),
            staging_target_path: self.staging(location),
            ..Default::default()
        };
        self.invoke::<csi::NodeUnstageVolumeResponse>("NodeUnstageVolume", request).map(drop)
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn map(entries: &BTreeMap<String, String>) -> HashMap<String, String> {
    entries.clone().into_iter().collect()
}

/// Converts a number from a driver, treating a negative one as unset.
fn unsigned(number: i64) -> u64 {
    number.try_into().unwrap_or(0)
}
