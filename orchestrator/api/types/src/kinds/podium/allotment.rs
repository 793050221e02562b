//! Allotment (`podium.dev/v1`, cluster-scoped): a request to a node to allocate storage for one volume or snapshot. It
//! takes the place of a CSI CreateVolume call for Podium's built-in storage drivers.
//!
//! The controllers write the desired state in the spec, and one node reports the status. The object's name is the
//! volume or snapshot handle in the PersistentVolume or VolumeSnapshotContent. The phases are:
//!
//! ```text
//!   (none) ◄──► Refused ──► Ready ◄──► Lost           any of them, once `erase` is set ──► Erased
//! ```
//!
//! Invariants: a node erases data only when `erase` is set, and never recreates an allocation that has been Ready.
//!
//! Provisioning decisions are in `podium_controllers::volumes::volume_drivers`, and file handling is in `podium_disks`.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::GroupResource;
use crate::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use crate::object::{annotation, at, bool_at, i64_at};
use crate::quantity::Quantity;
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource, SystemWrites};
use crate::table::{self, AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report, text};

/// The API resource `allotments.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "allotments");

/// The name of the built-in driver whose volumes are files on a machine's disks.
pub const LOCAL_DRIVER: &str = "local.podium.dev";
/// The name of the built-in driver whose volumes are directories on an NFS server.
pub const NFS_DRIVER: &str = "nfs.podium.dev";

/// The annotation of an Allotment or ReplicatedVolume that requests a full file system check at the next mount. Each
/// new value is a new request.
pub const REPAIR_REQUEST: &str = "podium.dev/repair";

/// The prefix of a `spec.source` that is a snapshot on another machine. The leader sends its data.
pub const REMOTE_PREFIX: &str = "remote/";

/// The immutable spec fields.
const IMMUTABLE: [&str; 5] = ["block", "snapshot", "disk", "source", "nfs"];

/// The storage allocated to one volume or snapshot of a built-in volume driver.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Allotment {
    pub metadata: ObjectMeta,
    pub spec: AllotmentSpec,
    pub status: AllotmentStatus,
}

/// The storage that a node should allocate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AllotmentSpec {
    /// The node that stores the data. For an NFS directory, the node that creates and removes it.
    pub node_name: String,
    /// Minimum size. A clone is never smaller than its source.
    pub bytes: u64,
    /// Whether the volume is a raw block device without a file system.
    pub block: bool,
    /// Whether this is a read-only snapshot.
    pub snapshot: bool,
    /// The name of the disk to use, from `machine.disks` in the machine config. If empty, the node chooses.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub disk: String,
    /// The Allotment to clone, or empty for a blank volume. It is on the same node, unless it has [`REMOTE_PREFIX`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source: String,
    /// The NFS export in which the volume is a directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nfs: Option<AllotmentServer>,
    /// `namespace/name` of the PVC that this storage was created for, or that it is a snapshot of.
    pub claim: String,
    /// The UID of the PVC or VolumeSnapshotContent that requested the Allotment, until a PersistentVolume or that
    /// content references it. If the requester is deleted before then, nothing has been written, and the Allotment is
    /// deleted too.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub made_for: String,
    /// Requests erasure of the data.
    pub erase: bool,
}

impl AllotmentSpec {
    /// Whether the data is a file on [`Self::node_name`], and so is lost with that machine.
    #[must_use]
    pub fn is_on_node(&self) -> bool {
        self.nfs.is_none()
    }
}

/// An export of an NFS server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AllotmentServer {
    /// Host name or address.
    pub server: String,
    /// The export's path.
    pub share: String,
    /// Comma-separated mount options.
    pub options: String,
}

/// The allocation status reported by the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AllotmentStatus {
    /// The lifecycle phase. `None` until the node first reconciles the Allotment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phase: Option<AllotmentPhase>,
    /// Actual size.
    pub bytes: u64,
    /// Why the desired state has not been reached. Empty if there is no problem.
    pub message: String,
    /// Whether the snapshot has failed permanently. Another attempt would read the whole volume again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub failed: bool,
    /// The time at which a snapshot was taken. Its copy is complete later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub captured_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repair: Option<RepairStatus>,
}

/// The last repair of a volume's file system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepairStatus {
    /// The value of [`REPAIR_REQUEST`] when the repair started.
    pub request: String,
    /// Whether the file system still cannot be mounted.
    pub failed: bool,
    pub message: String,
}

/// Returns the repair request of an Allotment or ReplicatedVolume, unless it has been carried out.
#[must_use]
pub fn pending_repair(storage: &Value) -> Option<&str> {
    annotation(storage, REPAIR_REQUEST)
        .filter(|request| storage["status"]["repair"]["request"] != *request)
}

/// The lifecycle phase of an Allotment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllotmentPhase {
    /// Creation failed, and the node will retry unless [`AllotmentStatus::failed`] is set.
    Refused,
    /// The storage exists and survives a power loss.
    Ready,
    /// The storage existed but is now missing.
    Lost,
    /// The storage was erased on request.
    Erased,
}

impl AllotmentStatus {
    /// Whether the storage was ever created, and so may have held data.
    #[must_use]
    pub fn was_created(&self) -> bool {
        matches!(self.phase, Some(AllotmentPhase::Ready | AllotmentPhase::Lost))
    }
}

/// A disk's free capacity for new volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskCapacity {
    /// The disk's name in `machine.disks`, or empty for the machine's own data partition (STATE).
    #[serde(skip_serializing_if = "String::is_empty")]
    pub disk: String,
    /// The free capacity, rounded down so that the value rarely changes.
    pub bytes: u64,
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        has_generation: true,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "Allotment", AllotmentRules)
    }
}

struct AllotmentRules;

impl Rules for AllotmentRules {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        if text(spec, "nodeName").is_empty() {
            report.required(&path.child("nodeName"), "");
        }
        report.not_negative(&path.child("bytes"), &spec["bytes"]);
        let Some(old) = old.map(|old| at(old, &["spec"])) else { return };
        let node_field = spec.get("nfs").is_none().then_some("nodeName");
        for field in IMMUTABLE
            .into_iter()
            .chain(node_field)
            .filter(|field| spec.get(field) != old.get(field))
        {
            report.forbidden(&path.child(field), "may not change");
        }
        if bool_at(old, &["erase"]) && !bool_at(spec, &["erase"]) {
            report.forbidden(&path.child("erase"), "may not be unset");
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let path = Path::Root.child("status");
        let status = &object["status"];
        report.not_negative(&path.child("bytes"), &status["bytes"]);
        if let Some(phase) = status.get("phase") {
            report.one_of(&path.child("phase"), phase, &["Refused", "Ready", "Lost", "Erased"]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Status", "Phase of the allocation."),
            string("Node", "Node that manages the storage."),
            string("Size", "Actual size."),
            string("Claim", "PVC for which the storage was created."),
            AGE,
            string("Message", "Reason why the desired state is not reached.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let bytes = i64_at(object, &["status", "bytes"]).unwrap_or_default();
        vec![
            name(object),
            table::text(object, &["status", "phase"], "Pending"),
            table::text(object, &["spec", "nodeName"], ""),
            Quantity::from_bytes(bytes).to_string().into(),
            table::text(object, &["spec", "claim"], ""),
            age_cell(object, now),
            table::text(object, &["status", "message"], ""),
        ]
    }
}
