//! Volumes that live and end with their pod, such as emptyDir, ConfigMap and Secret (the kubelet's in-tree volume
//! plugins), with one driver per volume type. See [`crate::volume_manager`] for PVC, CSI and NFS volumes.
//!
//! A volume's resources are recorded on disk ([`record`]) before they are created. Teardown uses only that record, so
//! neither a deleted Pod nor a process restart leaks anything. Unrecorded mounts under a pod's directories are left in
//! place ([`crate::filesystem::remove_dir`]).
//!
//! emptyDir is on the node's disk or a tmpfs. ConfigMap and downward API files are on disk. Secret and projected
//! volumes, which may hold secrets, are under the tmpfs runtime directory. Unsupported types are rejected with an error
//! that names the type.

mod atomic_writer;
mod budget;
mod config_map;
mod downward_api;
mod driver;
mod empty_dir;
pub(crate) mod host_path;
pub(crate) mod image;
pub(crate) mod kubelet_layout;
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

use podium_types::config_reference::MissingReference;
use podium_types::k8s::api::core::v1::{Pod, Volume};
use thiserror::Error;

use crate::config::AgentConfig;
use crate::credentials::certificates::Certificates;
use crate::credentials::tokens::Tokens;
use crate::data_disks::DataDisks;
use crate::downward_api::{DownwardApiError, FieldInputs};
use crate::filesystem::remove_dir::{self, RemovalError};
use crate::interface::ObjectReader;
use crate::node::huge_pages::PageSizeError;

use budget::FileBudget;
use driver::{Driver, Request};
use local::LocalVolume;
use record::VolumeRecords;

pub(crate) use driver::PublishedVolume;

/// A failed volume setup or teardown.
#[derive(Debug, Error)]
pub(crate) enum VolumeError {
    /// The volume references something that does not exist.
    #[error("{0}")]
    Missing(String),
    #[error(transparent)]
    MissingConfig(#[from] MissingReference),
    /// The volume type is not supported.
    #[error("volumes of type {0} are not supported")]
    Unsupported(String),
    /// The volume spec is invalid.
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    DownwardApi(#[from] DownwardApiError),
    #[error(transparent)]
    PageSize(#[from] PageSizeError),
    #[error(
        "the pod's Secret and projected volumes exceed its memory limit of {limit_bytes} bytes"
    )]
    AboveMemoryLimit { limit_bytes: u64 },
    #[error("the files are too large: {0}")]
    TooLarge(#[from] podium_limits::LimitReached),
    /// A file system operation failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The volume could not be removed completely.
    #[error(transparent)]
    Removal(#[from] RemovalError),
}

/// A failure to set up a pod's local volumes, in the format of the kubelet's Event.
#[derive(Debug, Error)]
pub(crate) enum SetUpError {
    #[error("MountVolume.SetUp failed for volume \"{volume}\" : {source}")]
    Volume { volume: String, source: VolumeError },
    /// The record of the pod's volumes cannot be written.
    #[error(transparent)]
    Record(VolumeError),
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> VolumeError {
    let path = path.to_owned();
    move |source| VolumeError::Io { action, path, source }
}

/// The directories of a pod's volumes.
#[derive(Debug, Clone)]
pub(crate) struct VolumeDirs {
    /// The persistent pod directory, which holds the record: `<state>/<uid>`.
    pub(crate) pod: PathBuf,
    /// The directory of disk-backed volumes: `<state>/<uid>/volumes`.
    pub(crate) disk: PathBuf,
    /// The directory of memory-backed volumes: `<run>/<uid>/volumes`.
    pub(crate) memory: PathBuf,
}

impl VolumeDirs {
    pub(crate) fn new(config: &AgentConfig, uid: &str) -> Self {
        let pod = config.pod_dir(uid);
        let disk = pod.join("volumes");
        Self { pod, disk, memory: config.shim_dir(uid).join("volumes") }
    }
}

/// Published volumes, keyed by name.
pub(crate) type PublishedVolumes = BTreeMap<String, PublishedVolume>;

/// The drivers for pod-local volumes.
pub(crate) struct Volumes {
    drivers: Vec<Box<dyn Driver>>,
}

impl Volumes {
    pub(crate) fn new(
        objects: &Arc<dyn ObjectReader>,
        tokens: &Arc<Tokens>,
        certificates: &Arc<Certificates>,
        data_disks: DataDisks,
    ) -> Self {
        let drivers: Vec<Box<dyn Driver>> = vec![
            Box::new(config_map::ConfigMapDriver { objects: Arc::clone(objects) }),
            Box::new(downward_api::DownwardApiDriver),
            Box::new(empty_dir::EmptyDirDriver),
            Box::new(host_path::HostPathDriver(data_disks)),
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

    /// Prepares and publishes a pod's local volumes.
    pub(crate) fn set_up(
        &self,
        pod: &Pod,
        dirs: &VolumeDirs,
        facts: &FieldInputs,
    ) -> Result<PublishedVolumes, SetUpError> {
        let failed =
            |volume: &Volume, source| SetUpError::Volume { volume: volume.name.clone(), source };
        let mut volume_drivers = Vec::new();
        for volume in volumes_of(pod) {
            volume_drivers
                .push((volume, self.find_driver(volume).map_err(|error| failed(volume, error))?));
        }
        let mut records = VolumeRecords::open(&dirs.pod);
        let names =
            volume_drivers.iter().map(|(volume, driver)| (volume.name.as_str(), driver.name()));
        records.add(names).map_err(SetUpError::Record)?;
        let mut published = PublishedVolumes::new();
        let budget = FileBudget::new(pod);
        for (volume, driver) in volume_drivers {
            let request =
                Request { pod, volume, field_inputs: facts, budget: budget.begin(volume) };
            let mut local =
                LocalVolume { name: &volume.name, folders: dirs, records: &mut records };
            let published_volume = driver
                .prepare(&request, &mut local)
                .and_then(|()| driver.publish(&request, &mut local))
                .map_err(|error| failed(volume, error))?;
            published.insert(volume.name.clone(), published_volume);
        }
        Ok(published)
    }

    /// Refreshes a running pod's volumes. Continues after a failure and returns the first error.
    pub(crate) fn refresh(
        &self,
        pod: &Pod,
        dirs: &VolumeDirs,
        facts: &FieldInputs,
    ) -> Result<(), VolumeError> {
        let mut records = VolumeRecords::open(&dirs.pod);
        let mut result = Ok(());
        let budget = FileBudget::new(pod);
        for volume in volumes_of(pod) {
            if budget.is_exhausted() {
                break;
            }
            let request =
                Request { pod, volume, field_inputs: facts, budget: budget.begin(volume) };
            let mut local =
                LocalVolume { name: &volume.name, folders: dirs, records: &mut records };
            let refreshed = self
                .find_driver(volume)
                .and_then(|driver| driver.publish(&request, &mut local).map(drop));
            result = result.and(refreshed);
        }
        result
    }

    /// Tears down all recorded volumes and removes the pod's volume directories. The caller retries on error.
    pub(crate) fn tear_down(&self, dirs: &VolumeDirs) -> Result<(), VolumeError> {
        let mut records = VolumeRecords::open(&dirs.pod);
        let mut result = Ok(());
        for (name, driver) in records.drivers() {
            let mut local = LocalVolume { name: &name, folders: dirs, records: &mut records };
            let torn_down = self.driver_named(&driver).and_then(|driver| {
                driver.unpublish(&mut local)?;
                driver.clean_up(&mut local)
            });
            result = result.and(torn_down);
        }
        result?;
        remove_dir::remove(&dirs.memory, &[])?;
        remove_dir::remove(&dirs.disk, &[])?;
        records.delete()
    }

    fn find_driver(&self, volume: &Volume) -> Result<&dyn Driver, VolumeError> {
        let driver = self.drivers.iter().find(|driver| driver.serves(volume));
        driver
            .map(AsRef::as_ref)
            .ok_or_else(|| VolumeError::Unsupported(type_of(volume).to_owned()))
    }

    /// Looks up a driver by its recorded name. It may not exist after a downgrade.
    fn driver_named(&self, name: &str) -> Result<&dyn Driver, VolumeError> {
        let driver = self.drivers.iter().find(|driver| driver.name() == name);
        driver.map(AsRef::as_ref).ok_or_else(|| VolumeError::Unsupported(name.to_owned()))
    }
}

fn volumes_of(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter(|volume| !crate::volume_manager::serves(volume))
}

/// The name of an unsupported volume type, for the error message.
fn type_of(volume: &Volume) -> &'static str {
    let kinds = [(volume.iscsi.is_some(), "iscsi"), (volume.fc.is_some(), "fc")];
    kinds.into_iter().find(|(present, _)| *present).map_or("of an unknown plugin", |(_, name)| name)
}

#[cfg(test)]
mod tests;
