//! Volume driver interface between the agent and persistent storage.
//!
//! ```text
//!            once per node        once per pod
//! attached ──▶ stage ──────────▶ publish ──▶ the pod runs ──▶ unpublish ──▶ unstage
//!                                            grow, usage
//! ```
//!
//! The steps and their names follow the CSI node service (Container Storage Interface 1.11).
//!
//! # Driver contract
//!
//! - Calls must be idempotent, and must complete an operation that a process restart or reboot interrupted. Tearing
//!   down a volume that was never set up succeeds.
//! - Calls for one volume are serialized, except for [`VolumeDriver::usage`]. Each runs on its own thread in the async
//!   runtime's context and may block indefinitely: only users of that volume wait.
//! - The agent records staging and publishing before the call, and retries teardown until it succeeds. Drivers need no
//!   records of their own for this. The exception is a CSI driver's [final error](DriverError::is_final), which leaves
//!   nothing to tear down.
//! - The agent handles ownership (`fsGroup`), `subPath` and access control.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use podium_plugin_api::Code;
use podium_plugin_api::client::CallError;
use thiserror::Error;

use super::bind_mount;

/// The built-in drivers, keyed by a PersistentVolume's `spec.csi.driver`. Their volumes need no attach step, and
/// external drivers cannot register these names. `nfs.podium.dev` also handles the `nfs` source of pods and
/// PersistentVolumes, with the attributes `server` and `share`.
pub type BuiltInDrivers = BTreeMap<String, Arc<dyn VolumeDriver>>;

/// The node side of a storage driver.
pub trait VolumeDriver: Send + Sync + 'static {
    /// Stages the volume by mounting its file system on the existing directory [`VolumeLocation::staging`]. A block
    /// volume's device is placed at [`VolumeLocation::staged_device`] (see
    /// [`bind_mount`](super::bind_mount::bind_mount)).
    fn stage(&self, volume: &NodeVolume) -> Result<(), DriverError>;

    /// Publishes the volume to one pod at [`PublishRequest::target`], whose parent directory exists. The default
    /// implementation bind-mounts the staged volume.
    fn publish(&self, volume: &NodeVolume, to: &PublishRequest) -> Result<(), DriverError> {
        let location = &volume.location;
        let staged = if volume.block { location.staged_device() } else { location.staging.clone() };
        bind_mount::bind_mount(&staged, &to.target, to.read_only)
    }

    /// Whether the driver applies [`NodeVolume::group`] itself, so that the agent need not change file ownership.
    fn applies_group(&self) -> bool {
        false
    }

    /// Expands the volume online to [`NodeVolume::capacity_bytes`]. `target` is one of its publish paths. Called when
    /// the PersistentVolume's capacity exceeds that in the PVC status, which is updated afterwards. A new pod waits for
    /// the call.
    fn expand(&self, volume: &NodeVolume, target: &Path) -> Result<(), DriverError>;

    /// Returns the volume's usage, or `None` if unknown. The default implementation queries the file system.
    fn usage(&self, _: &VolumeLocation, target: &Path) -> Result<Option<VolumeUsage>, DriverError> {
        bind_mount::usage(target)
    }

    /// Unpublishes the volume from a pod whose processes have exited. The default implementation unmounts without
    /// accessing the file system.
    fn unpublish(&self, _: &VolumeLocation, target: &Path) -> Result<(), DriverError> {
        bind_mount::unmount_all(target)
    }

    /// Unstages a volume that no pod uses, keeping its data. After success, another node may open the volume.
    fn unstage(&self, location: &VolumeLocation) -> Result<(), DriverError>;
}

/// A volume's handle and staging path. Teardown has only this information, because the API objects may be gone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeLocation {
    /// `spec.csi.volumeHandle`. Chosen by any user who can write PersistentVolumes, so it is unsafe as a path
    /// component.
    pub handle: String,
    /// The volume's staging directory.
    pub staging: PathBuf,
}

impl VolumeLocation {
    /// The device path of a staged block volume.
    #[must_use]
    pub fn staged_device(&self) -> PathBuf {
        self.staging.join("device")
    }
}

/// A volume as described by its PersistentVolume or inline in a pod.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct NodeVolume {
    pub location: VolumeLocation,
    /// `volumeMode: Block`: pods get a device, and no file system is made or mounted.
    pub block: bool,
    /// `spec.csi.fsType`. If empty, the driver chooses.
    pub file_system: String,
    /// `spec.mountOptions`.
    pub mount_options: Vec<String>,
    /// The first of `spec.accessModes`, unless the PVC is read-only.
    pub access: AccessMode,
    /// Whether the volume may be attached to several nodes for this PVC.
    pub is_shared: bool,
    /// The source sets `readOnly`, so no pod may write.
    pub read_only: bool,
    /// `spec.capacity.storage`, or 0 for an inline volume.
    pub capacity_bytes: u64,
    /// `spec.csi.volumeAttributes`.
    pub attributes: BTreeMap<String, String>,
    /// The publish context: `status.attachmentMetadata` of the VolumeAttachment.
    pub attachment: BTreeMap<String, String>,
    /// Data of the Secret that the volume references for this call.
    pub secrets: BTreeMap<String, String>,
    /// The `fsGroup` of the pod for which the call is made.
    pub group: Option<u32>,
}

/// A volume's access mode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AccessMode {
    /// `ReadWriteOnce`: all pods of one node may use the volume.
    #[default]
    OneNode,
    /// `ReadWriteOncePod`.
    OnePod,
    /// `ReadOnlyMany`.
    ManyRead,
    /// `ReadWriteMany`.
    ManyWrite,
}

/// Parameters for publishing a volume to one pod.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PublishRequest {
    /// The directory, or device for a block volume, that the driver creates.
    pub target: PathBuf,
    /// Whether the volume is read-only for this pod.
    pub read_only: bool,
    /// The pod information that the CSIDriver object requests.
    pub context: BTreeMap<String, String>,
}

/// Space and inode usage of a volume.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VolumeUsage {
    pub bytes: UsageAmounts,
    /// Inode usage. All zero if the driver does not count inodes.
    pub inodes: UsageAmounts,
}

/// Usage in bytes or inodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UsageAmounts {
    pub total: u64,
    pub used: u64,
    pub available: u64,
}

/// A failed driver call. The call is retried, and the message appears in the pod's Events and status.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct DriverError {
    pub message: String,
    /// The status code, if a CSI driver returned the error.
    pub(super) code: Option<Code>,
}

impl From<CallError> for DriverError {
    fn from(error: CallError) -> Self {
        Self { message: error.to_string(), code: error.code() }
    }
}

impl DriverError {
    /// Creates an error after which the operation may be partly done.
    #[must_use]
    pub fn new(message: String) -> Self {
        Self { message, code: None }
    }

    /// Whether the operation has certainly failed and is not in progress (the kubelet's `isFinalError`).
    #[must_use]
    pub fn is_final(&self) -> bool {
        const UNCERTAIN: [Code; 5] = [
            Code::Canceled,
            Code::DeadlineExceeded,
            Code::Unavailable,
            Code::ResourceExhausted,
            Code::Aborted,
        ];
        self.code.is_some_and(|code| !UNCERTAIN.contains(&code))
    }

    /// Returns a `map_err` adapter for an I/O error from `action` on `path`.
    pub fn from_io<E: Into<io::Error>>(
        action: &'static str,
        path: &Path,
    ) -> impl FnOnce(E) -> Self {
        move |cause| Self::new(format!("cannot {action} {}: {}", path.display(), cause.into()))
    }
}
