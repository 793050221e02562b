//! Allotment, our own kind: `podium.dev/v1`, cluster-scoped. The bytes behind a volume or a snapshot of the built-in drivers.
//!
//! It is what a leader and one node say to each other: the spec is an order, the status its answer. Its name is the handle that a
//! PersistentVolume or a VolumeSnapshotContent has.
//!
//! ```text
//!   (none) ◄──► Refused ──► Ready ◄──► Lost           any of them, once `erase` is set ──► Erased
//! ```
//!
//! Invariants: a node erases nothing but by `erase`, and never makes anew what has been Ready.
//!
//! Deliberately elsewhere: who orders what (`podium_controllers::volume_drivers`), and the files (`podium_disks`).

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::GroupResource;
use crate::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use crate::object::{at, bool_at, i64_at};
use crate::quantity::Quantity;
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::table::{self, AGE, Column, NAME, name, since_creation, string};
use crate::validation::{Path, Report, text};

/// `allotments.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "allotments");

/// The driver of volumes that are files on a machine's disks.
pub const LOCAL_DRIVER: &str = "local.podium.dev";
/// The driver of volumes that are folders of an NFS server.
pub const NFS_DRIVER: &str = "nfs.podium.dev";

/// What it is made as.
const FIXED: [&str; 5] = ["block", "snapshot", "disk", "source", "nfs"];

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Allotment {
    /// Standard metadata.
    pub metadata: ObjectMeta,
    /// The order.
    pub spec: AllotmentSpec,
    /// The answer.
    pub status: AllotmentStatus,
}

/// What a node is to keep.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AllotmentSpec {
    /// Who has the bytes; for a folder of a server, who makes and removes it.
    pub node_name: String,
    /// How large it is to be, at least. A copy is never smaller than its source.
    pub bytes: u64,
    /// It is a device without a file system.
    pub block: bool,
    /// It is a copy that is only read.
    pub snapshot: bool,
    /// The disk of `machine.disks` that it must lie on; empty leaves that to the node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub disk: String,
    /// The Allotment of the same node that it begins as a copy of; empty if it begins empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source: String,
    /// It is a folder of this export.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nfs: Option<AllotmentServer>,
    /// `namespace/name` of the claim for which it was made, or of which it is a snapshot.
    pub claim: String,
    /// The uid of that claim, or of a VolumeSnapshotContent, until a volume or the content names it. Should that object go before,
    /// nobody has written to it, and it goes too.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub made_for: String,
    /// The order to erase it.
    pub erase: bool,
}

/// An export of an NFS server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AllotmentServer {
    /// Its name or address.
    pub server: String,
    /// The export's path.
    pub share: String,
    /// Mount options, with commas between them.
    pub options: String,
}

/// What the node says.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AllotmentStatus {
    /// None until it has looked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub phase: Option<AllotmentPhase>,
    /// How large it is.
    pub bytes: u64,
    /// What keeps it from being as it should; empty if nothing does.
    pub message: String,
}

/// How it stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllotmentPhase {
    /// It could not be made; the node tries again.
    Refused,
    /// It is there, and survives a power cut.
    Ready,
    /// It was there, and is not.
    Lost,
    /// It is gone, as ordered.
    Erased,
}

impl AllotmentStatus {
    /// Whether somebody may have written to it.
    #[must_use]
    pub fn was_made(&self) -> bool {
        matches!(self.phase, Some(AllotmentPhase::Ready | AllotmentPhase::Lost))
    }
}

/// What is left of one disk of a machine for new volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskCapacity {
    /// Its name in `machine.disks`; empty for STATE.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub disk: String,
    /// Rounded down, so that it changes seldom.
    pub bytes: u64,
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        counts_generations: true,
        ..ResourceDefinition::new(RESOURCE, "Allotment", AllotmentRules)
    }
}

struct AllotmentRules;

impl Rules for AllotmentRules {
    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let (path, spec) = (Path::Root.child("spec"), at(object, &["spec"]));
        if text(spec, "nodeName").is_empty() {
            report.required(&path.child("nodeName"), "");
        }
        report.not_negative(&path.child("bytes"), &spec["bytes"]);
        let Some(old) = old.map(|old| at(old, &["spec"])) else { return };
        let place = spec.get("nfs").is_none().then_some("nodeName");
        for field in FIXED.into_iter().chain(place).filter(|it| spec.get(it) != old.get(it)) {
            report.forbidden(&path.child(field), "may not change");
        }
        if bool_at(old, &["erase"]) && !bool_at(spec, &["erase"]) {
            report.forbidden(&path.child("erase"), "may not be taken back");
        }
    }

    fn validate_status(&self, report: &mut Report, object: &Value) {
        let (path, status) = (Path::Root.child("status"), &object["status"]);
        report.not_negative(&path.child("bytes"), &status["bytes"]);
        if let Some(phase) = status.get("phase") {
            report.one_of(&path.child("phase"), phase, &["Refused", "Ready", "Lost", "Erased"]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Status", "How it stands."),
            string("Node", "Who keeps it."),
            string("Size", "How large it is."),
            string("Claim", "For which it was made."),
            AGE,
            string("Message", "What keeps it from being as it should.").wide(),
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
            since_creation(object, now),
            table::text(object, &["status", "message"], ""),
        ]
    }
}
