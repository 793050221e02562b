//! What makes a volume that is not the pod's own usable on a node: the seam between the agent and storage.
//!
//! ```text
//!            once per node        once per pod
//! attached ──▶ stage ──────────▶ publish ──▶ the pod runs ──▶ unpublish ──▶ unstage
//!                                            grow, usage
//! ```
//!
//! The steps and their words are those of the node service of the Container Storage Interface (CSI specification 1.11).
//!
//! # What a driver can rely on, and what it owes
//!
//! - Each call may be repeated, also after this program or the machine was stopped in the middle of it, and must then complete
//!   it; what is done already is a success. So is taking down what was never set up.
//! - Calls about one volume come one after the other, but for [`VolumeDriver::usage`]. Each runs on a thread of its own, inside the
//!   runtime's context, and may block for as long as it must: only who needs this volume waits.
//! - That a volume is staged or published is on record before the call, and the way back is gone until it has succeeded. A
//!   driver needs no record of its own for that.
//! - The volume's owner and group (`fsGroup`), `subPath`, and who may use it, are the agent's.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use thiserror::Error;

use super::bind_mount;

/// The drivers that are part of the node, by the name that stands in a PersistentVolume's `spec.csi.driver`. Their volumes are not
/// attached. No driver in a pod can register under one of these names. `nfs.podium.dev` also gets the source `nfs` of pods and of
/// PersistentVolumes, with the attributes `server` and `share`.
pub type BuiltInDrivers = BTreeMap<String, Arc<dyn VolumeDriver>>;

/// A kind of storage, on this node.
pub trait VolumeDriver: Send + Sync + 'static {
    /// Opens the volume on this node: its file system is then mounted on [`VolumeLocation::staging`], a folder that exists. Of a block
    /// volume, the device is then at [`VolumeLocation::staged_device`] (see [`bind_mount`](super::bind_mount::bind_mount)).
    fn stage(&self, volume: &NodeVolume) -> Result<(), DriverError>;

    /// Shows the volume to one pod at [`PublishRequest::target`]. The folder above that exists. As provided, it binds what is staged.
    fn publish(&self, volume: &NodeVolume, to: &PublishRequest) -> Result<(), DriverError> {
        let place = &volume.place;
        let staged = if volume.block { place.staged_device() } else { place.staging.clone() };
        bind_mount::bind_mount(&staged, &to.target, to.read_only)
    }

    /// Whether it sees to [`NodeVolume::group`] itself, so that no file has to be changed for it.
    fn applies_group(&self) -> bool {
        false
    }

    /// Makes what is open on this node as large as [`NodeVolume::capacity_bytes`], while pods use it, one of them at `target`.
    /// Called when a PersistentVolume has more capacity than the status of its claim, which is written afterwards.
    fn grow(&self, volume: &NodeVolume, target: &Path) -> Result<(), DriverError>;

    /// How full the volume is; nothing if that cannot be told. As provided, it asks the file system.
    fn usage(&self, _: &VolumeLocation, target: &Path) -> Result<Option<VolumeUsage>, DriverError> {
        bind_mount::usage(target)
    }

    /// Takes the volume from a pod whose processes are dead. As provided, it unmounts without asking the file system anything.
    fn unpublish(&self, _: &VolumeLocation, target: &Path) -> Result<(), DriverError> {
        bind_mount::unmount_all(target)
    }

    /// Closes the volume on this node; no pod has it any more. Its data stay. When this succeeds, the volume may be opened elsewhere.
    fn unstage(&self, place: &VolumeLocation) -> Result<(), DriverError>;
}

/// Which volume, and where it is on this node: all that is known when it is taken down, since its objects may be gone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeLocation {
    /// `spec.csi.volumeHandle`. Who may write PersistentVolumes chose it: it is no safe part of a path.
    pub handle: String,
    /// The volume's own folder on this node.
    pub staging: PathBuf,
}

impl VolumeLocation {
    /// Where the device of a block volume is while it is staged.
    #[must_use]
    pub fn staged_device(&self) -> PathBuf {
        self.staging.join("device")
    }
}

/// A volume as its PersistentVolume, or the pod that names it directly, describes it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct NodeVolume {
    /// Which, and where.
    pub place: VolumeLocation,
    /// `volumeMode: Block`: pods get a device, and no file system is made or mounted.
    pub block: bool,
    /// `spec.csi.fsType`; empty leaves it to the driver.
    pub file_system: String,
    /// `spec.mountOptions`.
    pub mount_options: Vec<String>,
    /// The first of `spec.accessModes`, unless its claim is only for reading.
    pub access: AccessMode,
    /// The source says `readOnly`: no pod may write.
    pub read_only: bool,
    /// `spec.capacity.storage`; 0 for a volume that a pod names directly.
    pub capacity_bytes: u64,
    /// `spec.csi.volumeAttributes`.
    pub attributes: BTreeMap<String, String>,
    /// What attaching it has yielded: `status.attachmentMetadata` of its VolumeAttachment.
    pub attachment: BTreeMap<String, String>,
    /// The Secret that the volume names for the call at hand.
    pub secrets: BTreeMap<String, String>,
    /// The `fsGroup` of the pod for which the call is made.
    pub group: Option<u32>,
}

/// Who may use a volume at once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AccessMode {
    /// `ReadWriteOnce`: the pods of one node.
    #[default]
    OneNode,
    /// `ReadWriteOncePod`.
    OnePod,
    /// `ReadOnlyMany`.
    ManyRead,
    /// `ReadWriteMany`.
    ManyWrite,
}

/// A volume as one pod is to see it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PublishRequest {
    /// The folder, or for a block volume the device, that the driver makes.
    pub target: PathBuf,
    /// This pod may not write.
    pub read_only: bool,
    /// What the driver's CSIDriver wants to be told of the pod.
    pub context: BTreeMap<String, String>,
}

/// How full a volume is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VolumeUsage {
    /// Its bytes.
    pub bytes: UsageAmounts,
    /// Its files; all 0 if they are not counted.
    pub inodes: UsageAmounts,
}

/// So much of something.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UsageAmounts {
    /// There is in all.
    pub total: u64,
    /// Is taken.
    pub used: u64,
    /// Can still be had.
    pub available: u64,
}

/// Why a driver could not do something. It is tried again; the text goes into the pod's Events and status.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct DriverError(
    /// For people.
    pub String,
);

impl DriverError {
    /// For `map_err`: the system refused to do this to that.
    pub fn of<E: Into<io::Error>>(action: &'static str, path: &Path) -> impl FnOnce(E) -> Self {
        move |cause| Self(format!("cannot {action} {}: {}", path.display(), cause.into()))
    }
}
