//! ReplicatedVolume (`podium.dev/v1`, cluster-scoped): a persistent volume that is mirrored across nodes with the
//! kernel's RAID 1.
//!
//! The controllers write the spec: the size and the replica placement. Only the replicas' nodes write the status: the
//! primary (the node that may write to the volume), the set of in-sync replicas, and each replica's own state. Every
//! status change is conditional on the revision that it was based on, and nothing is written in steady state. The name
//! is the PersistentVolume's handle.
//!
//! ```text
//!   a replica:   stale ──► resyncing ──► in sync        and from either back to stale
//!   the volume:  no primary ──► promoted (epoch + 1) ──► open ──► no primary        a new promotion can start in any state
//! ```
//!
//! Invariants: an in-sync replica has every write whose flush was acknowledged, and the last in-sync replica is never
//! removed.
//!
//! [`transition`] defines the legal status changes, `podium_replicated_volumes` makes them, `podium_controllers` writes
//! the spec, and `podium_disks::replicated` drives the kernel.

pub mod export;
pub mod health;
pub mod rollback;
pub mod transition;

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::allotment::{AllotmentPhase, RepairStatus};
use crate::GroupResource;
use crate::k8s::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use crate::object::{annotation, list_at};
use crate::quantity::Quantity;
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource, SystemWrites};
use crate::table::{AGE, Column, NAME, age_cell, name, string};
use crate::time;
use crate::validation::{Path, Report};

/// The API resource `replicatedvolumes.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "replicatedvolumes");

/// The driver name of replicated volumes.
pub const REPLICATED_DRIVER: &str = "replicated.podium.dev";

/// The `source` of a snapshot's Allotment is this prefix followed by the name of the replicated volume. A
/// [`SnapshotOrder`] tells the nodes to copy the volume into that Allotment.
pub const SOURCE_PREFIX: &str = "replicated:";

/// The annotation that stores [`ReplicatedVolume::min_in_sync`]. It is not a spec field, because an API server of an
/// older release would drop an unknown field on update.
pub const MIN_IN_SYNC: &str = "podium.dev/min-in-sync-copies";

/// The annotation with the period between two comparisons of the replicas.
pub const COMPARE_EVERY: &str = "podium.dev/compare-every";

/// A replica ID. IDs start at 1 and are never reused within a volume.
pub type CopyId = u32;

/// The replica that is cloned from [`ReplicatedVolumeSpec::source`].
pub const FIRST_COPY: CopyId = 1;

/// A volume mirrored across nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicatedVolume {
    pub metadata: ObjectMeta,
    pub spec: ReplicatedVolumeSpec,
    pub status: ReplicatedVolumeStatus,
}

/// The desired state of a replicated volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicatedVolumeSpec {
    /// Minimum size.
    pub bytes: u64,
    /// Whether the volume is a raw block device without a file system.
    pub block: bool,
    /// Desired number of replicas.
    pub replicas: u32,
    /// Replica placement; at most one per node.
    pub copies: Vec<CopyOrder>,
    /// The highest replica ID ever assigned.
    pub last_copy: CopyId,
    /// The name of the Allotment (an existing volume or snapshot) to clone on the node of [`FIRST_COPY`], or empty for
    /// a blank volume.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source: String,
    /// `namespace/name` of the PVC for which the volume was created.
    pub claim: String,
    /// The UID of the PVC for which the volume was created, until a PersistentVolume references this object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub made_for: String,
    /// The currently requested snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<SnapshotOrder>,
    /// An administrator's decision to continue from a stale replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accepted_loss: Option<AcceptedLoss>,
    /// Set if several nodes may mount the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub export: Option<export::NfsExport>,
    /// Requests erasure of all replicas.
    pub erase: bool,
}

/// The desired state of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CopyOrder {
    pub id: CopyId,
    pub node_name: String,
    /// The name of the disk to use, from `machine.disks` in the machine config. If empty, the node chooses.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub disk: String,
    /// Requests erasure of the replica. From then on it no longer counts as a member of the volume.
    pub erase: bool,
}

/// A snapshot request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotOrder {
    /// The name of the Allotment (storage allocation) that receives the snapshot, on the replica's node.
    pub name: String,
    /// The replica to snapshot once it is in sync.
    pub copy: CopyId,
}

/// A user's consent to continue from a stale replica, losing all writes since that replica became stale.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcceptedLoss {
    /// The replica from which the volume continues.
    pub copy: CopyId,
    /// The volume's epoch when the loss was accepted. The decision is ignored in any other epoch.
    pub epoch: u64,
}

/// The replication state recorded by the replicas' nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicatedVolumeStatus {
    /// Number of times that a node has become the primary.
    pub epoch: u64,
    /// The primary replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writer: Option<CopyId>,
    /// Whether the primary has fenced the previous primary and may write.
    pub open: bool,
    /// Whether the primary serves pods, rather than only resynchronizing replicas.
    pub serving: bool,
    /// The replicas recorded as in sync. Unlike [`ReplicatedVolume::in_sync`], this may include replicas that are no
    /// longer usable.
    pub in_sync: BTreeSet<CopyId>,
    /// Actual size; 0 until a replica is in sync.
    pub bytes: u64,
    /// The replicas that have a recorded status.
    pub copies: Vec<CopyStatus>,
    /// When the replicas were last compared block by block.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compared_at: Option<String>,
    /// The size of the ranges in which the replicas then differed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub differing_bytes: Option<u64>,
    /// Set while a comparison is unfinished.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub comparison: Option<ComparisonProgress>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repair: Option<RepairStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollback: Option<rollback::RollbackStatus>,
}

/// The point at which a comparison of the replicas resumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ComparisonProgress {
    pub offset: u64,
    /// The size of the ranges in which the replicas have differed so far.
    pub differing_bytes: u64,
}

/// The status of one replica.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CopyStatus {
    pub id: CopyId,
    /// State of the replica's file; `None` until its node's first reconcile.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phase: Option<AllotmentPhase>,
    /// The volume size that the replica's file can hold.
    pub bytes: u64,
    /// The larger size for which its node has allocated space, or 0 if that has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reserved: Option<u64>,
    /// The error on the replica's node, or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Why the replica's node cannot serve the shared volume, while it is to do so.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub export_error: String,
    /// Whether a pod on the replica's node is waiting for the replica to be in sync.
    pub wanted: bool,
    /// Whether the replica's disk hangs while its node has the volume open. The node's pods cannot exit, so the leader
    /// removes them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub hung: bool,
    /// The node's boot ID at the time the replica was last exported.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub boot: String,
    /// The export through which the primary reaches the replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offer: Option<CopyOffer>,
    /// Progress of the snapshot requested from this replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<CopySnapshot>,
    /// Whether the replica was in sync before and no data loss has been accepted since, so that it lacks only the
    /// blocks marked dirty.
    pub was_in_sync: bool,
    /// Replication lag; empty while in sync.
    pub lag: CopyLag,
    /// Rises with each status update by the replica's node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
}

/// The network export of a replica's file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyOffer {
    /// The export's name, which is never reused.
    pub name: String,
    /// The node's address in the pod network.
    pub address: String,
}

/// The progress of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopySnapshot {
    /// The name from the snapshot request.
    pub name: String,
    pub phase: SnapshotPhase,
    /// The cause of a failure.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// The phase of a [`CopySnapshot`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotPhase {
    /// The primary has detached the replica, which is being copied.
    Detached,
    /// The snapshot's contents are fixed. Its file may still be being written.
    Taken,
    /// The snapshot failed and is not retried for this request.
    Failed,
}

/// The replication lag of a replica.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyLag {
    /// When the replica was last in sync, by the clock of the node that marked it stale.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// Bytes left to resynchronize, as last reported by a primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// Whether the primary is resynchronizing the replica.
    pub joining: bool,
    /// Whether a resync started but did not finish. The replica then mixes old and new blocks, and matches no past
    /// state of the volume.
    pub mixed: bool,
}

impl Eq for CopyLag {}

/// The status of a replica whose node has not reported yet.
static EMPTY_STATUS: CopyStatus = CopyStatus {
    id: 0,
    phase: None,
    bytes: 0,
    message: String::new(),
    export_error: String::new(),
    wanted: false,
    hung: false,
    reserved: None,
    sequence: None,
    boot: String::new(),
    offer: None,
    snapshot: None,
    was_in_sync: false,
    lag: CopyLag { since: None, bytes: None, joining: false, mixed: false },
};

impl ReplicatedVolumeStatus {
    /// A replica's status, or an empty one if none is recorded.
    #[must_use]
    pub fn copy(&self, id: CopyId) -> &CopyStatus {
        self.copies.iter().find(|copy| copy.id == id).unwrap_or(&EMPTY_STATUS)
    }

    /// A replica's mutable status, inserted if missing.
    pub fn copy_mut(&mut self, id: CopyId) -> &mut CopyStatus {
        let at = self.copies.iter().position(|copy| copy.id == id).unwrap_or_else(|| {
            self.copies.push(CopyStatus { id, ..CopyStatus::default() });
            self.copies.len() - 1
        });
        &mut self.copies[at]
    }
}

impl ReplicatedVolumeSpec {
    /// The replicas that are not marked for erasure.
    pub fn members(&self) -> impl Iterator<Item = &CopyOrder> {
        self.copies.iter().filter(|copy| !copy.erase && !self.erase)
    }

    /// Whether a replica is one of [`Self::members`].
    #[must_use]
    pub fn is_member(&self, id: CopyId) -> bool {
        self.members().any(|copy| copy.id == id)
    }

    /// The replica on a node, even if it is marked for erasure.
    #[must_use]
    pub fn copy_on(&self, node: &str) -> Option<&CopyOrder> {
        self.copies.iter().find(|copy| copy.node_name == node)
    }

    /// The replica with this ID, even if it is marked for erasure.
    #[must_use]
    pub fn copy(&self, id: CopyId) -> Option<&CopyOrder> {
        self.copies.iter().find(|copy| copy.id == id)
    }
}

impl ReplicatedVolume {
    /// The replicas from which the volume can be opened: in-sync members whose file exists. A suspended volume has
    /// none.
    pub fn in_sync(&self) -> impl Iterator<Item = &CopyOrder> {
        self.spec.members().filter(|copy| {
            self.suspension().is_none()
                && self.status.in_sync.contains(&copy.id)
                && self.status.copy(copy.id).phase == Some(AllotmentPhase::Ready)
        })
    }

    /// Whether a replica is one of [`Self::in_sync`].
    #[must_use]
    pub fn is_in_sync(&self, id: CopyId) -> bool {
        self.in_sync().any(|copy| copy.id == id)
    }

    /// The number of replicas that a write must reach before it is acknowledged: between 1 and `spec.replicas`.
    #[must_use]
    pub fn min_in_sync(&self) -> usize {
        let value =
            self.metadata.annotations.as_ref().and_then(|annotations| annotations.get(MIN_IN_SYNC));
        // Validation rejects a new value that is not a number, so the fallback applies only if there is none.
        let minimum: u32 = value.and_then(|text| text.parse().ok()).unwrap_or(1);
        minimum.min(self.spec.replicas).max(1) as usize
    }

    /// Whether a snapshot may be taken from this in-sync replica. A secondary replica is detached during the snapshot,
    /// and a volume that is in use must not be left with fewer replicas than [`Self::min_in_sync`].
    #[must_use]
    pub fn can_snapshot(&self, id: CopyId) -> bool {
        let is_detached = self.status.serving && self.status.writer != Some(id);
        !is_detached || self.min_in_sync() == 1 || self.in_sync().count() > self.min_in_sync()
    }

    /// The size to which the replicas' files grow. A larger request counts only once every in-sync replica has the
    /// space, because a volume opens at the size of its primary's file, and smaller replicas would have to leave.
    #[must_use]
    pub fn committed_bytes(&self) -> u64 {
        let largest = self
            .spec
            .members()
            .map(|copy| self.status.copy(copy.id).bytes)
            .fold(self.status.bytes, u64::max);
        let mut in_sync = self.in_sync().map(|copy| self.status.copy(copy.id));
        // Each opening of the volume makes the secondaries stale for a moment.
        let is_refused =
            self.spec.members().any(|copy| self.status.copy(copy.id).reserved == Some(0));
        if !is_refused && in_sync.all(|copy| copy.reserved >= Some(self.spec.bytes)) {
            largest.max(self.spec.bytes)
        } else {
            largest
        }
    }

    /// The primary replica.
    #[must_use]
    pub fn writer(&self) -> Option<&CopyOrder> {
        self.spec.copy(self.status.writer?)
    }

    /// Whether data loss has been accepted, so that the volume may continue from this stale replica.
    #[must_use]
    pub fn is_loss_accepted(&self, id: CopyId) -> bool {
        let copy = self.status.copy(id);
        self.spec.accepted_loss == Some(AcceptedLoss { copy: id, epoch: self.status.epoch })
            && self.spec.is_member(id)
            && !self.status.in_sync.contains(&id)
            && copy.was_in_sync
            && copy.phase == Some(AllotmentPhase::Ready)
    }

    /// Whether a new replica of this size is in sync without a resync, because nothing has been written to the volume
    /// and its size matches the other replicas'.
    #[must_use]
    pub fn is_initially_in_sync(&self, id: CopyId, bytes: u64) -> bool {
        self.status.epoch == 0
            && self.spec.is_member(id)
            && (self.spec.source.is_empty() || id == FIRST_COPY)
            && [0, bytes].contains(&self.status.bytes)
    }
}

/// Lists the nodes that may read the ReplicatedVolume with this spec: those with a replica, including one that is waiting
/// to be erased, and the clients of its export.
#[must_use]
pub fn list_nodes(spec: &Value) -> BTreeSet<&str> {
    let entries = list_at(spec, &["copies"]).iter().chain(list_at(spec, &["export", "clients"]));
    entries.filter_map(|entry| entry["nodeName"].as_str()).collect()
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        has_generation: true,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "ReplicatedVolume", ReplicatedVolumeRules)
    }
}

struct ReplicatedVolumeRules;

impl Rules for ReplicatedVolumeRules {
    /// Validates the annotations and checks that the spec change is legal.
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = match object.get("spec").map(ReplicatedVolumeSpec::deserialize).transpose() {
            Ok(spec) => spec.unwrap_or_default(),
            Err(error) => return report.forbidden(&path, &error.to_string()),
        };
        if let Some(period) =
            annotation(object, COMPARE_EVERY).filter(|period| time::parse_period(period).is_none())
        {
            report.invalid(
                &Path::Root.child("metadata").child("annotations").key(COMPARE_EVERY),
                period,
                time::PERIOD_SYNTAX,
            );
        }
        let minimum = annotation(object, MIN_IN_SYNC);
        if let Some(value) = minimum
            && minimum != old.and_then(|old| annotation(old, MIN_IN_SYNC))
            && !value.parse::<u32>().is_ok_and(|count| (1..=spec.replicas).contains(&count))
        {
            let detail = format!("must be between 1 and spec.replicas ({})", spec.replicas);
            report.invalid(
                &Path::Root.child("metadata").child("annotations").key(MIN_IN_SYNC),
                value,
                &detail,
            );
        }
        let old = old.and_then(|old| ReplicatedVolume::deserialize(old).ok());
        if let Err(error) = transition::check_spec(old.as_ref(), &spec) {
            report.forbidden(&path.child(error.field()), &error.to_string());
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        if let Some(Err(error)) = object.get("status").map(ReplicatedVolumeStatus::deserialize) {
            report.forbidden(&Path::Root.child("status"), &error.to_string());
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("In-Sync", "Number of in-sync replicas out of the desired number."),
            string("Writer", "Node of the primary replica."),
            string("Size", "Actual size."),
            string("Claim", "PVC for which the volume was created."),
            AGE,
            string("Nodes", "Nodes with replicas.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        // Validation has deserialized the spec and the status. An empty row would only affect the display.
        let volume = ReplicatedVolume::deserialize(object).unwrap_or_default();
        let nodes: Vec<&str> = volume.spec.members().map(|copy| copy.node_name.as_str()).collect();
        let bytes = i64::try_from(volume.status.bytes).unwrap_or(i64::MAX);
        vec![
            name(object),
            format!("{}/{}", volume.in_sync().count(), volume.spec.replicas).into(),
            volume.writer().map_or("<none>", |copy| copy.node_name.as_str()).into(),
            Quantity::from_bytes(bytes).to_string().into(),
            volume.spec.claim.as_str().into(),
            age_cell(object, now),
            nodes.join(",").into(),
        ]
    }
}
