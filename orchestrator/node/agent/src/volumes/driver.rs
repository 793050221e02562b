//! What a kind of volume has to do.
//!
//! ```text
//! prepare ──▶ publish ──▶ the pod runs ──▶ unpublish ──▶ clean up
//!                ▲   │
//!                └───┘ whenever an object that the pod refers to has changed
//! ```
//!
//! The outer pair is about the volume on this node (a folder is made, a disk taken over, its file system checked and
//! opened), the inner one about what this pod sees of it (files, or a mount). The pod's processes are dead before
//! `unpublish`.
//!
//! # What drivers can rely on, and what they owe
//!
//! - Each call may be repeated, also after a restart of this program in the middle of it, and must then complete it.
//! - The calls of one pod come one after the other, those of different pods side by side. They run on a thread that
//!   may block: for the disk, or for the store, by the runtime's handle. What may hang belongs in [`crate::volume_manager`].
//! - To take down there is only the record: the pod's object may be gone.
//! - A driver mounts by [`LocalVolume::mount`] alone, which puts the mount on record first.

use std::path::PathBuf;

use podium_types::k8s::api::core::v1::{Pod, Volume};

use super::{LocalVolume, VolumeError};
use crate::downward_api::FieldInputs;

/// A kind of volume.
pub(crate) trait Driver: Send + Sync {
    /// The name of the volume's source in a pod's spec. Stands in records, so it never changes.
    fn name(&self) -> &'static str;

    /// Whether the volume is of this kind.
    fn serves(&self, volume: &Volume) -> bool;

    /// Makes the volume usable on this node.
    fn prepare(&self, _: &Request<'_>, _: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Shows the volume to the pod, or brings what it sees up to date. What is up to date is not touched.
    fn publish(
        &self,
        request: &Request<'_>,
        local: &mut LocalVolume<'_>,
    ) -> Result<PublishedVolume, VolumeError>;

    /// Takes the volume from the pod.
    fn unpublish(&self, _: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Frees what the volume holds of this node, and deletes its data if they were the pod's alone.
    fn clean_up(&self, _: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        Ok(())
    }
}

/// What a pod asks for.
pub(crate) struct Request<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) volume: &'a Volume,
    pub(crate) facts: &'a FieldInputs,
}

impl Request<'_> {
    pub(super) fn namespace(&self) -> &str {
        self.pod.metadata.namespace.as_deref().unwrap_or_default()
    }

    /// The group to which the pod wants its volumes to belong.
    pub(super) fn fs_group(&self) -> Option<u32> {
        let context = self.pod.spec.as_ref()?.security_context.as_ref()?;
        u32::try_from(context.fs_group?).ok()
    }

    /// The volume's source. Only a volume that the driver does not serve has none.
    pub(super) fn source<T>(source: Option<&T>) -> Result<&T, VolumeError> {
        source.ok_or_else(|| VolumeError::Invalid("the volume is of another type".to_owned()))
    }
}

/// A volume as containers get it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PublishedVolume {
    /// The folder or file that is mounted into them.
    pub(crate) path: PathBuf,
    /// No container may write to it.
    pub(crate) read_only: bool,
    /// The node created the volume for this pod alone, so it may add mount points to it even if the pod mounts it read-only.
    pub(crate) pod_owned: bool,
    /// The path is a block device, for `volumeDevices`.
    pub(crate) block: bool,
    /// The layers of an image, top first, that are mounted in place of the path.
    pub(crate) layers: Vec<String>,
}
