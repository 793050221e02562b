//! The description of each built-in volume driver: all that the API, the scheduler, backups and diagnoses need to know
//! about it.
//!
//! Only the code that provisions and mounts a driver's volumes names the driver. All other code asks its description.

use serde_json::{Value, json};

use crate::GroupResource;
use crate::kinds::podium::allotment::{self, LOCAL_DRIVER, NFS_DRIVER};
use crate::kinds::podium::replicated_volume::{self, REPLICATED_DRIVER};
use crate::object::str_at;

/// Where a driver keeps the data of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataLocation {
    /// In a file on one machine.
    OneMachine,
    /// In a file on each machine that has a replica.
    Replicas,
    /// On a server outside the cluster.
    External,
}

/// A volume driver that runs inside `node`. Its volumes need no attach step.
#[derive(Debug, PartialEq, Eq)]
pub struct BuiltInDriver {
    /// The `provisioner` of its StorageClasses, and the `spec.csi.driver` of its PersistentVolumes.
    pub name: &'static str,
    pub location: DataLocation,
    /// The StorageClass parameters that it accepts.
    pub parameters: &'static [&'static str],
    /// Whether several nodes can mount a volume's file system at once.
    pub can_share: bool,
}

pub const LOCAL: BuiltInDriver = BuiltInDriver {
    name: LOCAL_DRIVER,
    location: DataLocation::OneMachine,
    parameters: &["disk"],
    can_share: false,
};

pub const REPLICATED: BuiltInDriver = BuiltInDriver {
    name: REPLICATED_DRIVER,
    location: DataLocation::Replicas,
    parameters: &["copies", "disk", "minInSyncCopies", "rebuildAfterSeconds"],
    can_share: true,
};

pub const NFS: BuiltInDriver = BuiltInDriver {
    name: NFS_DRIVER,
    location: DataLocation::External,
    parameters: &["server", "share"],
    can_share: true,
};

pub const ALL: [&BuiltInDriver; 3] = [&LOCAL, &REPLICATED, &NFS];

/// Returns the built-in driver with this name.
#[must_use]
pub fn named(name: &str) -> Option<&'static BuiltInDriver> {
    ALL.into_iter().find(|driver| driver.name == name)
}

/// Returns the built-in driver that mounts a PersistentVolume.
#[must_use]
pub fn of_volume(volume: &Value) -> Option<&'static BuiltInDriver> {
    match str_at(volume, &["spec", "csi", "driver"]) {
        Some(name) => named(name),
        None => volume["spec"]["nfs"].is_object().then_some(&NFS),
    }
}

/// Returns the driver whose storage an Allotment requests.
#[must_use]
pub fn of_allotment(allotment: &Value) -> &'static BuiltInDriver {
    if allotment["spec"]["nfs"].is_null() { &LOCAL } else { &NFS }
}

/// Whether the named driver is built in and keeps its data on the machines' disks.
#[must_use]
pub fn is_on_disks(name: &str) -> bool {
    named(name).is_some_and(BuiltInDriver::is_on_disks)
}

impl BuiltInDriver {
    /// Whether the volumes are files on the machines' disks. Only those have an enforced size, block mode, snapshots and
    /// clones. Backups and the trash have their data, and a restored cluster shares none of it with the original.
    #[must_use]
    pub fn is_on_disks(&self) -> bool {
        self.location != DataLocation::External
    }

    /// The resource whose objects represent the storage of the volumes, and are named by their handles.
    #[must_use]
    pub fn storage_resource(&self) -> GroupResource {
        match self.location {
            DataLocation::OneMachine | DataLocation::External => allotment::RESOURCE,
            DataLocation::Replicas => replicated_volume::RESOURCE,
        }
    }

    /// Builds the driver's CSIDriver object.
    #[must_use]
    pub fn to_csi_driver(&self) -> Value {
        let spec = match self.is_on_disks() {
            true => {
                json!({"attachRequired": false, "storageCapacity": true, "fsGroupPolicy": "File"})
            }
            false => json!({"attachRequired": false, "fsGroupPolicy": "None"}),
        };
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIDriver", "metadata": {"name": self.name}, "spec": spec})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_has_the_driver_of_its_source() {
        let driver = |spec| of_volume(&json!({"spec": spec}));
        assert_eq!(driver(json!({"csi": {"driver": "replicated.podium.dev"}})), Some(&REPLICATED));
        assert_eq!(driver(json!({"nfs": {"server": "files"}})), Some(&NFS));
        assert_eq!(driver(json!({"csi": {"driver": "rbd.csi.ceph.com"}})), None);
        assert_eq!(driver(json!({"hostPath": {"path": "/var/a"}})), None);
    }
}
