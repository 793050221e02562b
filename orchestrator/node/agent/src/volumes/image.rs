//! `image` volumes: the read-only contents of a container image (KEP-4639).
//!
//! The image is pulled before volume setup. The volume keeps that exact image until the node reboots, even if the tag
//! moves, or the containers or the node process restart. The shim mounts the layers, so no teardown is needed.

use std::{fs, io};

use podium_shim_protocol::record::{self, RecordError};
use podium_std_ext::format_chain;
use podium_types::k8s::api::core::v1::{ImageVolumeSource, Pod, Volume};
use serde::{Deserialize, Serialize};

use super::driver::Driver;
use super::{LocalVolume, PublishedVolume, Request, VolumeDirs, VolumeError, volumes_of};

/// A failure to record a volume's image.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PinError {
    #[error(transparent)]
    CreateDir(io::Error),
    #[error("{}", format_chain(.0))]
    Write(#[from] RecordError),
}

/// The image that an image volume uses for the life of its pod.
#[derive(Serialize, Deserialize)]
pub(crate) struct PinnedImage {
    /// The image reference by digest.
    pub(crate) id: String,
    /// The directories of the unpacked layers, topmost first.
    pub(crate) layers: Vec<String>,
}

impl PinnedImage {
    pub(crate) fn read(folders: &VolumeDirs, volume: &str) -> Option<Self> {
        record::read(&folders.memory.join(volume)).ok().flatten()
    }

    pub(crate) fn write(&self, folders: &VolumeDirs, volume: &str) -> Result<(), PinError> {
        fs::create_dir_all(&folders.memory).map_err(PinError::CreateDir)?;
        Ok(record::write(&folders.memory.join(volume), self)?)
    }
}

/// A pod's image volumes and their names.
pub(crate) fn list(pod: &Pod) -> Vec<(&str, &ImageVolumeSource)> {
    volumes_of(pod)
        .filter_map(|volume| Some((volume.name.as_str(), volume.image.as_ref()?)))
        .collect()
}

pub(super) struct ImageDriver;

impl Driver for ImageDriver {
    fn name(&self) -> &'static str {
        "image"
    }

    fn serves(&self, volume: &Volume) -> bool {
        volume.image.is_some()
    }

    fn publish(
        &self,
        _: &Request<'_>,
        local: &mut LocalVolume<'_>,
    ) -> Result<PublishedVolume, VolumeError> {
        let Some(PinnedImage { id, layers }) = PinnedImage::read(local.folders, local.name) else {
            return Err(VolumeError::Missing(
                "the volume's image is not present on the node".to_owned(),
            ));
        };
        if layers.is_empty() {
            return Err(VolumeError::Invalid(format!("the image {id} has no layers")));
        }
        Ok(PublishedVolume { layers, read_only: true, ..PublishedVolume::default() })
    }
}
