//! CSI node service client (Container Storage Interface 1.11, `csi.proto`) for drivers that run in pods.
//!
//! Field numbers follow `csi.proto`. The controller service is called by the driver's own sidecars, which need only the API server.

mod registry;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use podium_types::protobuf::{Fields, Message, WireValue};
use tokio::net::UnixStream;
use tokio::runtime::Handle;

use super::driver::{
    AccessMode, DriverError, NodeVolume, PublishRequest, UsageAmounts, VolumeDriver,
    VolumeLocation, VolumeUsage,
};
use super::storage_api::NodeInfo;
use crate::grpc;

pub(super) use registry::{Registry, SOCKETS, watch};

/// Call timeout. Matches the kubelet's, which drivers are designed for.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Response size limit, far above any real node service response.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// `NodeServiceCapability.RPC.Type`
const STAGE_UNSTAGE_VOLUME: u64 = 1;
const GET_VOLUME_STATS: u64 = 2;
const EXPAND_VOLUME: u64 = 3;
const SINGLE_NODE_MULTI_WRITER: u64 = 5;
const VOLUME_MOUNT_GROUP: u64 = 6;

/// A registered CSI node plugin.
pub(super) struct Plugin {
    name: String,
    endpoint: PathBuf,
    capabilities: BTreeSet<u64>,
    node: NodeInfo,
}

impl Plugin {
    /// Queries a driver's capabilities and node info.
    async fn probe(name: String, endpoint: PathBuf) -> Result<Self, DriverError> {
        let invoke = |method| call(&endpoint, "csi.v1.Node", method, Message::default());
        let (info, capabilities) =
            (invoke("NodeGetInfo").await?, invoke("NodeGetCapabilities").await?);
        let segments = parts(&info, 3).flat_map(|topology| parts(topology, 1));
        let node = NodeInfo {
            id: text(&info, 1),
            // The field is signed. Negative values are treated as unset.
            volumes_max: Some(number(&info, 2))
                .filter(|it| i64::try_from(*it).is_ok())
                .unwrap_or(0),
            topology: segments.map(|entry| (text(entry, 1), text(entry, 2))).collect(),
        };
        let rpcs = parts(&capabilities, 1).flat_map(|capability| parts(capability, 1));
        let capabilities = rpcs.map(|rpc| number(rpc, 1)).collect();
        Ok(Self { name, endpoint, capabilities, node })
    }

    fn supports(&self, capability: u64) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Calls a node service method. Blocks.
    fn invoke(&self, method: &str, request: Request) -> Result<Bytes, DriverError> {
        Handle::current().block_on(call(&self.endpoint, "csi.v1.Node", method, request.0))
    }

    /// The staging path. Empty if the driver does not support staging.
    fn staging<'a>(&self, location: &'a VolumeLocation) -> &'a Path {
        if self.supports(STAGE_UNSTAGE_VOLUME) { &location.staging } else { Path::new("") }
    }

    /// `VolumeCapability`
    fn capability(&self, volume: &NodeVolume) -> Message {
        let mut capability = Message::default();
        if volume.block {
            capability.message(1, &Message::default());
        } else {
            let group = volume.group.filter(|_| self.applies_group()).map(|it| it.to_string());
            let mount = Request::default().text(1, &volume.file_system);
            let mount = volume.mount_options.iter().fold(mount, |mount, it| mount.text(2, it));
            capability.message(2, &mount.text(3, &group.unwrap_or_default()).0);
        }
        let mut access = Message::default();
        access.number(1, access_mode(volume.access, self.supports(SINGLE_NODE_MULTI_WRITER)));
        capability.message(3, &access);
        capability
    }
}

/// `VolumeCapability.AccessMode.Mode`. Older drivers do not distinguish single-pod from single-node access.
fn access_mode(access: AccessMode, counts_pods: bool) -> u64 {
    match (access, counts_pods) {
        (AccessMode::OneNode | AccessMode::OnePod, false) => 1,
        (AccessMode::ManyRead, _) => 3,
        (AccessMode::ManyWrite, _) => 5,
        (AccessMode::OnePod, true) => 6,
        (AccessMode::OneNode, true) => 7,
    }
}

impl VolumeDriver for Plugin {
    fn stage(&self, volume: &NodeVolume) -> Result<(), DriverError> {
        if !self.supports(STAGE_UNSTAGE_VOLUME) {
            return Ok(());
        }
        let request = Request::for_volume(&volume.location)
            .map(2, &volume.attachment)
            .path(3, &volume.location.staging)
            .message(4, &self.capability(volume))
            .map(5, &volume.secrets)
            .map(6, &volume.attributes);
        self.invoke("NodeStageVolume", request).map(drop)
    }

    fn publish(&self, volume: &NodeVolume, to: &PublishRequest) -> Result<(), DriverError> {
        // Pod info from the node overrides attributes that the pod supplied.
        let mut context = volume.attributes.clone();
        context.extend(to.context.clone());
        let mut request = Request::for_volume(&volume.location)
            .map(2, &volume.attachment)
            .path(3, self.staging(&volume.location))
            .path(4, &to.target)
            .message(5, &self.capability(volume))
            .map(7, &volume.secrets)
            .map(8, &context);
        request.0.number(6, to.read_only.into());
        self.invoke("NodePublishVolume", request).map(drop)
    }

    fn applies_group(&self) -> bool {
        self.supports(VOLUME_MOUNT_GROUP)
    }

    fn expand(&self, volume: &NodeVolume, target: &Path) -> Result<(), DriverError> {
        if !self.supports(EXPAND_VOLUME) {
            return Ok(());
        }
        let mut range = Message::default();
        range.number(1, volume.capacity_bytes);
        let request = Request::for_volume(&volume.location)
            .path(2, target)
            .message(3, &range)
            .path(4, self.staging(&volume.location))
            .message(5, &self.capability(volume))
            .map(6, &volume.secrets);
        self.invoke("NodeExpandVolume", request).map(drop)
    }

    fn usage(
        &self,
        location: &VolumeLocation,
        target: &Path,
    ) -> Result<Option<VolumeUsage>, DriverError> {
        if !self.supports(GET_VOLUME_STATS) {
            return Ok(None);
        }
        let request = Request::for_volume(location).path(2, target).path(3, self.staging(location));
        let response = self.invoke("NodeGetVolumeStats", request)?;
        let in_unit = |unit| {
            let usage = parts(&response, 1).find(|usage| number(usage, 4) == unit)?;
            let [available, total, used] = [1, 2, 3].map(|field| number(usage, field));
            Some(UsageAmounts { total, used, available })
        };
        Ok(in_unit(1).map(|bytes| VolumeUsage { bytes, inodes: in_unit(2).unwrap_or_default() }))
    }

    fn unpublish(&self, location: &VolumeLocation, target: &Path) -> Result<(), DriverError> {
        self.invoke("NodeUnpublishVolume", Request::for_volume(location).path(2, target)).map(drop)
    }

    fn unstage(&self, location: &VolumeLocation) -> Result<(), DriverError> {
        if !self.supports(STAGE_UNSTAGE_VOLUME) {
            return Ok(());
        }
        self.invoke("NodeUnstageVolume", Request::for_volume(location).path(2, &location.staging))
            .map(drop)
    }
}

/// A protobuf request builder that omits empty fields.
#[derive(Default)]
struct Request(Message);

impl Request {
    /// Starts a request with the volume ID, which is always field 1.
    fn for_volume(location: &VolumeLocation) -> Self {
        Self::default().text(1, &location.handle)
    }

    fn text(self, field: u32, text: &str) -> Self {
        self.path(field, Path::new(text))
    }

    fn path(mut self, field: u32, path: &Path) -> Self {
        if !path.as_os_str().is_empty() {
            self.0.bytes(field, path.as_os_str().as_bytes());
        }
        self
    }

    fn message(mut self, field: u32, message: &Message) -> Self {
        self.0.message(field, message);
        self
    }

    fn map(self, field: u32, map: &BTreeMap<String, String>) -> Self {
        map.iter().fold(self, |request, (key, value)| {
            request.message(field, &Self::default().text(1, key).text(2, value).0)
        })
    }
}

/// The string or message values of a protobuf field.
fn parts(message: &[u8], field: u32) -> impl Iterator<Item = &[u8]> {
    Fields::of(message).flatten().filter_map(move |found| match found {
        (number, WireValue::Bytes(bytes)) if number == field => Some(bytes),
        _ => None,
    })
}

fn text(message: &[u8], field: u32) -> String {
    String::from_utf8_lossy(parts(message, field).last().unwrap_or_default()).into_owned()
}

fn number(message: &[u8], field: u32) -> u64 {
    Fields::of(message).flatten().fold(0, |before, found| match found {
        (number, WireValue::Number(value)) if number == field => value,
        _ => before,
    })
}

async fn call(
    socket: &Path,
    service: &str,
    method: &str,
    request: Message,
) -> Result<Bytes, DriverError> {
    let asked = async {
        let stream = UnixStream::connect(socket).await.map_err(DriverError::of("reach", socket))?;
        let url = format!("http://localhost/{service}/{method}");
        let response = grpc::call(stream, &url, request, RESPONSE_BYTES_MAX).await;
        response.map_err(|error| DriverError(format!("{method}: {error}")))
    };
    let late = |_| Err(DriverError(format!("{method}: timed out after {CALL_TIMEOUT:?}")));
    tokio::time::timeout(CALL_TIMEOUT, asked).await.unwrap_or_else(late)
}
