//! Persistent device manager state (compare the kubelet's checkpoints).
//!
//! Each pod has a record on disk, and a marker file on tmpfs once its devices are ready in this boot. Each resource of
//! a device plugin or the machine config has a marker file on disk, so that after a restart no pod starts without its
//! devices, even if the resource has no provider any more.
//!
//! The encoding is not self-describing. Never change a released variant of [`VersionedRecord`]; add a new one.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use podium_shim_protocol::record;
use podium_std_ext::format_chain;
use podium_types::k8s::api::core::v1::Container;
use serde::{Deserialize, Serialize};
use tokio::task::JoinError;

use super::cdi::ContainerEdits;
use crate::config::AgentConfig;
use crate::filesystem::disk_usage;

const FILE: &str = "devices";

/// A failure to write or remove a record or a marker file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DeviceRecordError {
    #[error("cannot create {}: {source}", path.display())]
    Create { path: PathBuf, source: io::Error },
    #[error("{}", format_chain(.0))]
    Write(#[from] record::RecordError),
    #[error("cannot remove {}: {source}", path.display())]
    Remove { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Task(#[from] JoinError),
}

#[derive(Serialize, Deserialize)]
enum VersionedRecord {
    V1(PodDevices),
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct PodDevices {
    pub(super) assignments: Vec<Assignment>,
    pub(super) claims: Vec<PreparedClaim>,
}

/// The devices that one container has from one device plugin.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Assignment {
    pub(super) container: String,
    pub(super) resource: String,
    pub(super) ids: Vec<String>,
    pub(super) needs_pre_start: bool,
    pub(super) edits: ContainerEdits,
    pub(super) cdi_names: Vec<String>,
}

/// A ResourceClaim that one DRA driver has been asked to prepare, and so may have prepared.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PreparedClaim {
    /// The name of the entry in the pod's `spec.resourceClaims`.
    pub(super) entry: String,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) driver: String,
    pub(super) devices: Vec<PreparedDevice>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct PreparedDevice {
    /// The names of the claim's requests that this device satisfies. An empty list means all.
    pub(super) requests: Vec<String>,
    pub(super) pool: String,
    pub(super) name: String,
    pub(super) share_id: Option<String>,
    pub(super) cdi_names: Vec<String>,
}

impl PreparedClaim {
    /// Returns the devices that a container's `resources.claims` select.
    pub(super) fn devices_of<'a>(
        &'a self,
        container: &'a Container,
    ) -> impl Iterator<Item = &'a PreparedDevice> {
        self.devices.iter().filter(move |device| {
            let resources = container.resources.iter();
            let mut claims = resources.flat_map(|resources| resources.claims.iter().flatten());
            claims.any(|claim| {
                claim.name == self.entry
                    && device.satisfies(claim.request.as_deref().unwrap_or_default())
            })
        })
    }
}

impl PreparedDevice {
    /// Whether the device was allocated for a request of its claim. An empty name selects all of the claim's devices.
    fn satisfies(&self, request: &str) -> bool {
        // A subrequest is named `request/subrequest`.
        let is_listed = self.requests.iter().any(|name| name.split('/').next() == Some(request));
        request.is_empty() || self.requests.is_empty() || is_listed
    }
}

/// The on-disk storage for device records. All methods block.
#[derive(Clone)]
pub(super) struct Records {
    pods: PathBuf,
    ready: PathBuf,
    resources: PathBuf,
}

impl Records {
    pub(super) fn new(config: &AgentConfig) -> Self {
        Self {
            pods: config.state_dir.clone(),
            ready: config.run_dir.with_file_name("ready-devices"),
            resources: config.state_dir.with_file_name("device-resources"),
        }
    }

    /// Reads the records of all pods. A pod with a corrupt record prepares its devices again.
    pub(super) fn pods(&self) -> BTreeMap<String, PodDevices> {
        let read = |(uid, directory): (String, PathBuf)| {
            let stored = record::read(&directory.join(FILE)).inspect_err(|error| {
                tracing::error!(pod = uid, %error, "cannot read a device record");
                let _on_tmpfs = self.clear_ready(&uid);
            });
            let VersionedRecord::V1(devices) = stored.ok()??;
            Some((uid, devices))
        };
        disk_usage::entries(&self.pods).filter_map(read).collect()
    }

    pub(super) fn write(
        &self,
        uid: &str,
        devices: PodDevices,
        is_ready: bool,
    ) -> Result<(), DeviceRecordError> {
        let directory = self.pods.join(uid);
        fs::create_dir_all(&directory)
            .map_err(|source| DeviceRecordError::Create { path: directory.clone(), source })?;
        record::write(&directory.join(FILE), &VersionedRecord::V1(devices))?;
        if is_ready { touch(&self.ready, uid) } else { Ok(()) }
    }

    pub(super) fn is_ready(&self, uid: &str) -> bool {
        self.ready.join(uid).exists()
    }

    pub(super) fn clear_ready(&self, uid: &str) -> Result<(), DeviceRecordError> {
        remove(&self.ready.join(uid))
    }

    pub(super) fn remove(&self, uid: &str) -> Result<(), DeviceRecordError> {
        remove(&self.pods.join(uid).join(FILE))
    }

    pub(super) fn resources(&self) -> impl Iterator<Item = String> {
        disk_usage::entries(&self.resources).map(|(name, _)| name.replace('~', "/"))
    }

    pub(super) fn add_resource(&self, name: &str) -> Result<(), DeviceRecordError> {
        touch(&self.resources, &name.replace('/', "~"))
    }
}

fn touch(directory: &Path, name: &str) -> Result<(), DeviceRecordError> {
    let path = directory.join(name);
    let created = fs::create_dir_all(directory).and_then(|()| File::create(&path)?.sync_all());
    created.map_err(|source| DeviceRecordError::Create { path, source })
}

fn remove(path: &Path) -> Result<(), DeviceRecordError> {
    match fs::remove_file(path) {
        Err(source) if source.kind() != ErrorKind::NotFound => {
            Err(DeviceRecordError::Remove { path: path.to_owned(), source })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn device_record_format_matches_its_fixtures() {
        podium_formats::Format::new("device-record", 1)
            .postcard::<super::VersionedRecord>("record")
            .check();
    }
}
