//! The volumes that are a pod's own (the others: [`crate::volume_manager`]): each is made, shown to its pod and taken down by the driver of its kind.
//!
//! What a volume holds of this node is on record on disk ([`record`]) before it is so. Volumes are taken down from that
//! record alone, so a pod that the API has forgotten, or a restart of this program at any moment, leaves nothing
//! behind. What is mounted below a pod's folders and not on record is somebody else's, and stays ([`crate::remove_dir`]).
//!
//! emptyDir lies on the node's disk or is a tmpfs; ConfigMaps and the downward API are files on disk, Secrets and
//! projections (which may hold secrets) are files below the run folder, which is a tmpfs. What this node does not
//! implement is refused by name.

mod atomic_writer;
mod config_map;
mod downward_api;
mod driver;
mod empty_dir;
pub(crate) mod host_path;
pub(crate) mod image;
mod local;
mod object_files;
mod projected;
mod record;
mod secret;
mod trust_bundle;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use podium_types::k8s::api::core::v1::{Pod, Volume};
use thiserror::Error;

use crate::certificates::Certificates;
use crate::config::AgentConfig;
use crate::downward_api::FieldInputs;
use crate::interface::ObjectReader;
use crate::remove_dir::{self, RemovalError};
use crate::tokens::Tokens;

use driver::{Driver, Request};
use local::LocalVolume;
use record::VolumeRecords;

pub(crate) use driver::PublishedVolume;

/// Why a volume could not be made or taken down.
#[derive(Debug, Error)]
pub(crate) enum VolumeError {
    /// It refers to something that is not there.
    #[error("{0}")]
    Missing(String),
    /// This node has no such kind of volume.
    #[error("volumes of type {0} are not supported")]
    Unsupported(String),
    /// What the spec says of it cannot be.
    #[error("{0}")]
    Invalid(String),
    /// The file system refused.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// What was being done.
        action: &'static str,
        /// To what.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// Something is left of it.
    #[error(transparent)]
    Removal(#[from] RemovalError),
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> VolumeError {
    let path = path.to_owned();
    move |source| VolumeError::Io { action, path, source }
}

/// Where a pod's volumes are.
#[derive(Debug, Clone)]
pub(crate) struct VolumeDirs {
    /// The pod's folder that outlives the boot, with the record: `<state>/<uid>`.
    pub(crate) pod: PathBuf,
    /// On disk: `<state>/<uid>/volumes`.
    pub(crate) disk: PathBuf,
    /// In memory: `<run>/<uid>/volumes`.
    pub(crate) memory: PathBuf,
}

impl VolumeDirs {
    pub(crate) fn of(config: &AgentConfig, uid: &str) -> Self {
        let pod = config.pod_dir(uid);
        let disk = pod.join("volumes");
        Self { pod, disk, memory: config.shim_dir(uid).join("volumes") }
    }
}

/// Volumes by name, as containers get them.
pub(crate) type PublishedVolumes = BTreeMap<String, PublishedVolume>;

/// The kinds of volumes that this node has.
pub(crate) struct Volumes {
    drivers: Vec<Box<dyn Driver>>,
}

impl Volumes {
    pub(crate) fn new(
        objects: &Arc<dyn ObjectReader>,
        tokens: &Arc<Tokens>,
        certificates: &Arc<Certificates>,
    ) -> Self {
        let drivers: Vec<Box<dyn Driver>> = vec![
            Box::new(config_map::ConfigMapDriver { objects: Arc::clone(objects) }),
            Box::new(downward_api::DownwardApiDriver),
            Box::new(empty_dir::EmptyDirDriver),
            Box::new(host_path::HostPathDriver),
            Box::new(image::ImageDriver),
            Box::new(projected::ProjectedDriver {
                objects: Arc::clone(objects),
                tokens: Arc::clone(tokens),
                certificates: Arc::clone(certificates),
            }),
            Box::new(secret::SecretDriver { objects: Arc::clone(objects) }),
        ];
        Self { drivers }
    }

    /// Makes all volumes of a pod and shows them to it; the error names the volume as kubelet's event does.
    pub(crate) fn set_up(
        &self,
        pod: &Pod,
        folders: &VolumeDirs,
        facts: &FieldInputs,
    ) -> Result<PublishedVolumes, String> {
        let of = |volume: &Volume, error: &VolumeError| {
            format!("MountVolume.SetUp failed for volume \"{}\" : {error}", volume.name)
        };
        let mut wanted = Vec::new();
        for volume in volumes_of(pod) {
            wanted.push((volume, self.driver_of(volume).map_err(|error| of(volume, &error))?));
        }
        let mut records = VolumeRecords::open(&folders.pod);
        let names = wanted.iter().map(|(volume, driver)| (volume.name.as_str(), driver.name()));
        records.add(names).map_err(|error| error.to_string())?;
        let mut published = PublishedVolumes::new();
        for (volume, driver) in wanted {
            let request = Request { pod, volume, facts };
            let mut local = LocalVolume { name: &volume.name, folders, records: &mut records };
            let shown = driver
                .prepare(&request, &mut local)
                .and_then(|()| driver.publish(&request, &mut local))
                .map_err(|error| of(volume, &error))?;
            published.insert(volume.name.clone(), shown);
        }
        Ok(published)
    }

    /// Brings what a running pod sees up to date. Goes on past a volume that cannot be, and returns the first error.
    pub(crate) fn refresh(
        &self,
        pod: &Pod,
        folders: &VolumeDirs,
        facts: &FieldInputs,
    ) -> Result<(), VolumeError> {
        let mut records = VolumeRecords::open(&folders.pod);
        let mut result = Ok(());
        for volume in volumes_of(pod) {
            let request = Request { pod, volume, facts };
            let mut local = LocalVolume { name: &volume.name, folders, records: &mut records };
            let refreshed = self
                .driver_of(volume)
                .and_then(|driver| driver.publish(&request, &mut local).map(drop));
            result = result.and(refreshed);
        }
        result
    }

    /// Takes down everything that is on record, and removes the pod's folders of volumes. To be repeated after an error.
    pub(crate) fn take_down(&self, folders: &VolumeDirs) -> Result<(), VolumeError> {
        let mut records = VolumeRecords::open(&folders.pod);
        let mut result = Ok(());
        for (name, driver) in records.drivers() {
            let mut local = LocalVolume { name: &name, folders, records: &mut records };
            let taken_down = self.driver_named(&driver).and_then(|driver| {
                driver.unpublish(&mut local)?;
                driver.clean_up(&mut local)
            });
            result = result.and(taken_down);
        }
        result?;
        remove_dir::remove(&folders.memory, &[])?;
        remove_dir::remove(&folders.disk, &[])?;
        records.delete()
    }

    fn driver_of(&self, volume: &Volume) -> Result<&dyn Driver, VolumeError> {
        let driver = self.drivers.iter().find(|driver| driver.serves(volume));
        driver
            .map(AsRef::as_ref)
            .ok_or_else(|| VolumeError::Unsupported(type_of(volume).to_owned()))
    }

    /// The driver that is on record; an older version of this program may not have it.
    fn driver_named(&self, name: &str) -> Result<&dyn Driver, VolumeError> {
        let driver = self.drivers.iter().find(|driver| driver.name() == name);
        driver.map(AsRef::as_ref).ok_or_else(|| VolumeError::Unsupported(name.to_owned()))
    }
}

fn volumes_of(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let all = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    all.filter(|volume| !crate::volume_manager::serves(volume))
}

/// The name of a source that no driver serves, for refusing it.
fn type_of(volume: &Volume) -> &'static str {
    let kinds = [(volume.iscsi.is_some(), "iscsi"), (volume.fc.is_some(), "fc")];
    kinds.into_iter().find(|(present, _)| *present).map_or("of an unknown plugin", |(_, name)| name)
}

#[cfg(test)]
mod tests;
