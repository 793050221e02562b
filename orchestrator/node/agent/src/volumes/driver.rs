//! Driver interface for the volume types that live and end with their pod, such as emptyDir, ConfigMap and Secret.
//!
//! ```text
//! prepare ──▶ publish ──▶ the pod runs ──▶ unpublish ──▶ clean up
//!                ▲   │
//!                └───┘ whenever an object that the pod refers to has changed
//! ```
//!
//! `prepare` and cleanup manage the volume on the node, such as creating a directory or checking and mounting a disk.
//! `publish` and `unpublish` manage the files or mount that the pod sees. The pod's processes have exited before
//! `unpublish`.
//!
//! # Driver contract
//!
//! - Calls must be idempotent, and must complete an operation that a process restart interrupted.
//! - Calls are serialized per pod and concurrent across pods. They may block on the disk, or on the store through the
//!   runtime handle. Operations that can hang belong in [`crate::volume_manager`].
//! - Teardown can use only the record, because the Pod may be gone.
//! - Drivers mount only through [`LocalVolume::mount`], which records the mount first.

use std::path::PathBuf;

use podium_types::k8s::api::core::v1::{Pod, Volume};

use super::{FileBudget, LocalVolume, VolumeError};
use crate::downward_api::FieldInputs;

/// The driver of one pod-local volume type.
pub(crate) trait Driver: Send + Sync {
    /// The volume source's field name in a pod spec. Stored in records, so it must not change.
    fn name(&self) -> &'static str;

    /// Whether this driver handles the volume.
    fn serves(&self, volume: &Volume) -> bool;

    /// Makes the volume usable on this node.
    fn prepare(&self, _: &Request<'_>, _: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Publishes the volume to the pod or refreshes it. Unchanged content is not rewritten.
    fn publish(
        &self,
        request: &Request<'_>,
        local: &mut LocalVolume<'_>,
    ) -> Result<PublishedVolume, VolumeError>;

    /// Unpublishes the volume from the pod.
    fn unpublish(&self, _: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Frees the volume's node resources, and deletes its data if only this pod owned it.
    fn clean_up(&self, _: &mut LocalVolume<'_>) -> Result<(), VolumeError> {
        Ok(())
    }
}

/// A pod's request for a volume.
pub(crate) struct Request<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) volume: &'a Volume,
    pub(crate) field_inputs: &'a FieldInputs,
    pub(crate) budget: &'a FileBudget,
}

impl Request<'_> {
    pub(super) fn namespace(&self) -> &str {
        self.pod.metadata.namespace.as_deref().unwrap_or_default()
    }

    /// The pod's `fsGroup`.
    pub(super) fn fs_group(&self) -> Option<u32> {
        let context = self.pod.spec.as_ref()?.security_context.as_ref()?;
        u32::try_from(context.fs_group?).ok()
    }

    /// Returns the volume's source, which is only missing if this driver does not handle the volume.
    pub(super) fn source<T>(source: Option<&T>) -> Result<&T, VolumeError> {
        source.ok_or_else(|| {
            VolumeError::Invalid("the volume type does not match its driver".to_owned())
        })
    }
}

/// A volume that is ready to be mounted into containers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PublishedVolume {
    /// The directory or file to mount.
    pub(crate) path: PathBuf,
    /// Whether the volume is read-only for all containers.
    pub(crate) read_only: bool,
    /// Whether the node created the volume for this pod alone. If so, the node may add mount points to it even if the
    /// pod mounts it read-only.
    pub(crate) pod_owned: bool,
    /// Whether the path is a block device, for `volumeDevices`.
    pub(crate) block: bool,
    /// For an image volume, the layers to mount instead of `path`, topmost first.
    pub(crate) layers: Vec<String>,
}
