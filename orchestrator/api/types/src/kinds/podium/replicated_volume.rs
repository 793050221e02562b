//! ReplicatedVolume, our own kind: `podium.dev/v1`, cluster-scoped. A volume that the kernel mirrors on several nodes.
//!
//! The spec is the leader's order: how large, and who has copies. The status is *the record*, which only those nodes write, each change
//! guarded by the revision that it was decided on: who writes, which copies are in sync, and what each copy says of itself. Nothing is
//! written while nothing happens. The name is the handle that a PersistentVolume has.
//!
//! ```text
//!   a copy:      stale ──► joining ──► in sync        and from both of them back to stale
//!   the volume:  no writer ──► taken (epoch + 1) ──► open ──► no writer        taken anew from any of them
//! ```
//!
//! Invariants: a copy in sync has every write whose flush was acknowledged, and the last one is never given up.
//!
//! Deliberately elsewhere: which changes of the record are legal ([`transition`]), when they are made (`podium_replicated_volumes`), who orders
//! what (`podium_controllers`), and the kernel's side (`podium_disks::replicated`).

pub mod health;
pub mod transition;

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::allotment::AllotmentPhase;
use crate::GroupResource;
use crate::k8s::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use crate::object::{annotation, list_at};
use crate::quantity::Quantity;
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::table::{AGE, Column, NAME, name, since_creation, string};
use crate::validation::{Path, Report};

/// `replicatedvolumes.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "replicatedvolumes");

/// The driver of such volumes.
pub const REPLICATED_DRIVER: &str = "replicated.podium.dev";

/// Before the volume's name in the `source` of an Allotment that a [`SnapshotOrder`] fills.
pub const SOURCE_PREFIX: &str = "replicated:";

/// The annotation behind [`ReplicatedVolume::min_in_sync`]. Unlike a spec field, it survives an update through an API server of a
/// release that does not know it.
pub const MIN_IN_SYNC: &str = "podium.dev/min-in-sync-copies";

/// The number of a copy: from 1, and given once in the life of a volume.
pub type CopyId = u32;

/// The copy that is made from [`ReplicatedVolumeSpec::source`].
pub const FIRST_COPY: CopyId = 1;

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicatedVolume {
    /// Standard metadata.
    pub metadata: ObjectMeta,
    /// The order.
    pub spec: ReplicatedVolumeSpec,
    /// The record.
    pub status: ReplicatedVolumeStatus,
}

/// What the nodes are to keep.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicatedVolumeSpec {
    /// How large it is to be, at least.
    pub bytes: u64,
    /// It is a device without a file system.
    pub block: bool,
    /// How many copies it should have.
    pub replicas: u32,
    /// Who has them; one at most on a node.
    pub copies: Vec<CopyOrder>,
    /// The highest number that a copy has ever had.
    pub last_copy: CopyId,
    /// The Allotment that it begins as a copy of, on the node of [`FIRST_COPY`]; empty if it begins empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source: String,
    /// `namespace/name` of the claim for which it was made.
    pub claim: String,
    /// The uid of that claim, until a volume names it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub made_for: String,
    /// The snapshot that is to be taken now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<SnapshotOrder>,
    /// An administrator's word that a stale copy is to be the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accepted_loss: Option<AcceptedLoss>,
    /// The order to erase all copies.
    pub erase: bool,
}

/// One copy, as it is ordered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CopyOrder {
    /// Its number.
    pub id: CopyId,
    /// Who has it.
    pub node_name: String,
    /// The disk of `machine.disks` that it must lie on; empty leaves that to the node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub disk: String,
    /// The order to erase it. From then on it counts for nothing.
    pub erase: bool,
}

/// A snapshot that is to be taken.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotOrder {
    /// The Allotment that gets it, on the node of the copy.
    pub name: String,
    /// Of which copy, as soon as that is in sync.
    pub copy: CopyId,
}

/// What was written since a copy became stale is given up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcceptedLoss {
    /// The copy that the volume goes on from.
    pub copy: CopyId,
    /// The epoch in which this was said. In any other it means nothing.
    pub epoch: u64,
}

/// The record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReplicatedVolumeStatus {
    /// How often a node has taken the volume.
    pub epoch: u64,
    /// The copy whose node has it now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writer: Option<CopyId>,
    /// The writer has fenced its predecessor, and may write.
    pub open: bool,
    /// It has the volume for pods, not only to bring copies up to date.
    pub serving: bool,
    /// See [`ReplicatedVolume::in_sync`], which leaves out those that no longer count.
    pub in_sync: BTreeSet<CopyId>,
    /// How large the volume is; 0 until a copy is in sync.
    pub bytes: u64,
    /// Those of which something is known.
    pub copies: Vec<CopyStatus>,
}

/// How one copy stands.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct CopyStatus {
    /// Its number.
    pub id: CopyId,
    /// How its file stands; none until its node has looked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phase: Option<AllotmentPhase>,
    /// How large a volume its file holds.
    pub bytes: u64,
    /// What fails on its node; empty if nothing does.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// A pod of its node waits for it to be in sync.
    pub wanted: bool,
    /// The boot of its node in which it was last offered.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub boot: String,
    /// Where the writer reaches it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offer: Option<CopyOffer>,
    /// How far it is with the snapshot that is ordered of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<CopySnapshot>,
    /// It has been in sync, and no loss was accepted since: it lacks only what is marked as changed.
    pub was_in_sync: bool,
    /// What it lacks; all empty while it is in sync.
    pub lag: CopyLag,
}

/// A copy's file on the network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyOffer {
    /// Never used twice.
    pub name: String,
    /// The address of its node in the pods' network.
    pub address: String,
}

/// How far a snapshot is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopySnapshot {
    /// As in the order.
    pub name: String,
    /// How far.
    pub phase: SnapshotPhase,
    /// Why it has failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// See [`CopySnapshot`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotPhase {
    /// The writer has let go of the copy, which is being copied.
    Detached,
    /// The Allotment has its file.
    Taken,
    /// It is not tried again under this order.
    Failed,
}

/// What a copy lacks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyLag {
    /// When it was last in sync, by the clock of who said that it is not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
    /// How much is to be copied to it, as a writer last said.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The writer brings it up to date.
    pub joining: bool,
    /// That was begun and not ended: it has old and new blocks, and is no state that the volume ever had.
    pub mixed: bool,
}

impl Eq for CopyLag {}

/// Of a copy whose node has said nothing.
static UNSAID: CopyStatus = CopyStatus {
    id: 0,
    phase: None,
    bytes: 0,
    message: String::new(),
    wanted: false,
    boot: String::new(),
    offer: None,
    snapshot: None,
    was_in_sync: false,
    lag: CopyLag { since: None, bytes: None, joining: false, mixed: false },
};

impl ReplicatedVolumeStatus {
    /// How a copy stands; all empty if nothing is known of it.
    #[must_use]
    pub fn copy(&self, id: CopyId) -> &CopyStatus {
        self.copies.iter().find(|it| it.id == id).unwrap_or(&UNSAID)
    }

    /// The same, to be changed.
    pub fn copy_mut(&mut self, id: CopyId) -> &mut CopyStatus {
        let at = self.copies.iter().position(|it| it.id == id).unwrap_or_else(|| {
            self.copies.push(CopyStatus { id, ..CopyStatus::default() });
            self.copies.len() - 1
        });
        &mut self.copies[at]
    }
}

impl ReplicatedVolumeSpec {
    /// The copies that count: those that are not to be erased.
    pub fn members(&self) -> impl Iterator<Item = &CopyOrder> {
        self.copies.iter().filter(|it| !it.erase && !self.erase)
    }

    /// Whether a copy is one of [`Self::members`].
    #[must_use]
    pub fn is_member(&self, id: CopyId) -> bool {
        self.members().any(|it| it.id == id)
    }

    /// The copy of a node, whether it counts or not.
    #[must_use]
    pub fn copy_on(&self, node: &str) -> Option<&CopyOrder> {
        self.copies.iter().find(|it| it.node_name == node)
    }

    /// The copy of a number, whether it counts or not.
    #[must_use]
    pub fn copy(&self, id: CopyId) -> Option<&CopyOrder> {
        self.copies.iter().find(|it| it.id == id)
    }
}

impl ReplicatedVolume {
    /// The copies from which the volume can be opened: members that are in sync and have their file.
    pub fn in_sync(&self) -> impl Iterator<Item = &CopyOrder> {
        self.spec.members().filter(|it| {
            self.status.in_sync.contains(&it.id)
                && self.status.copy(it.id).phase == Some(AllotmentPhase::Ready)
        })
    }

    /// Whether a copy is one of [`Self::in_sync`].
    #[must_use]
    pub fn is_in_sync(&self, id: CopyId) -> bool {
        self.in_sync().any(|it| it.id == id)
    }

    /// The number of replicas that a write must reach before it is acknowledged: between 1 and `spec.replicas`.
    #[must_use]
    pub fn min_in_sync(&self) -> usize {
        let value = self.metadata.annotations.as_ref().and_then(|all| all.get(MIN_IN_SYNC));
        let minimum: u32 = value.and_then(|it| it.parse().ok()).unwrap_or(1);
        minimum.min(self.spec.replicas).max(1) as usize
    }

    /// Whether a snapshot may be read from this in-sync replica. A secondary is detached for a snapshot, which must not take a
    /// volume that pods use below [`Self::min_in_sync`].
    #[must_use]
    pub fn can_snapshot(&self, id: CopyId) -> bool {
        let is_detached = self.status.serving && self.status.writer != Some(id);
        !is_detached || self.min_in_sync() == 1 || self.in_sync().count() > self.min_in_sync()
    }

    /// The copy whose node has the volume.
    #[must_use]
    pub fn writer(&self) -> Option<&CopyOrder> {
        self.spec.copy(self.status.writer?)
    }

    /// Whether the volume may go on from this stale copy.
    #[must_use]
    pub fn is_loss_accepted(&self, id: CopyId) -> bool {
        let copy = self.status.copy(id);
        self.spec.accepted_loss == Some(AcceptedLoss { copy: id, epoch: self.status.epoch })
            && self.spec.is_member(id)
            && !self.status.in_sync.contains(&id)
            && copy.was_in_sync
            && copy.phase == Some(AllotmentPhase::Ready)
    }

    /// Whether a copy that was just made, of this size, is in sync as it is: nobody has written yet, and it is like the others.
    #[must_use]
    pub fn is_founder(&self, id: CopyId, bytes: u64) -> bool {
        self.status.epoch == 0
            && self.spec.is_member(id)
            && (self.spec.source.is_empty() || id == FIRST_COPY)
            && [0, bytes].contains(&self.status.bytes)
    }
}

/// Whether a node has a copy of a volume, or has yet to erase one. It sees no other volumes.
#[must_use]
pub fn has_copy_on(volume: &Value, node: &str) -> bool {
    list_at(volume, &["spec", "copies"]).iter().any(|copy| copy["nodeName"] == node)
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        counts_generations: true,
        ..ResourceDefinition::new(RESOURCE, "ReplicatedVolume", ReplicatedVolumeRules)
    }
}

struct ReplicatedVolumeRules;

impl Rules for ReplicatedVolumeRules {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = match object.get("spec").map(ReplicatedVolumeSpec::deserialize).transpose() {
            Ok(spec) => spec.unwrap_or_default(),
            Err(error) => return report.forbidden(&path, &error.to_string()),
        };
        let minimum = annotation(object, MIN_IN_SYNC);
        if let Some(value) = minimum
            && minimum != old.and_then(|old| annotation(old, MIN_IN_SYNC))
            && !value.parse::<u32>().is_ok_and(|it| (1..=spec.replicas).contains(&it))
        {
            let detail = format!("must be between 1 and spec.replicas ({})", spec.replicas);
            report.invalid(
                &Path::Root.child("metadata").child("annotations").key(MIN_IN_SYNC),
                value,
                &detail,
            );
        }
        let old = old.and_then(|old| ReplicatedVolume::deserialize(old).ok());
        if let Err((field, why)) = transition::check_order(old.as_ref(), &spec) {
            report.forbidden(&path.child(field), why);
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
            string("In-Sync", "How many copies have everything, of how many there should be."),
            string("Writer", "The node that has it open."),
            string("Size", "How large it is."),
            string("Claim", "For which it was made."),
            AGE,
            string("Nodes", "Who has copies.").wide(),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let volume = ReplicatedVolume::deserialize(object).unwrap_or_default();
        let nodes: Vec<&str> = volume.spec.members().map(|it| it.node_name.as_str()).collect();
        let bytes = i64::try_from(volume.status.bytes).unwrap_or(i64::MAX);
        vec![
            name(object),
            format!("{}/{}", volume.in_sync().count(), volume.spec.replicas).into(),
            volume.writer().map_or("<none>", |it| it.node_name.as_str()).into(),
            Quantity::from_bytes(bytes).to_string().into(),
            volume.spec.claim.as_str().into(),
            since_creation(object, now),
            nodes.join(",").into(),
        ]
    }
}
