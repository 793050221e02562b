//! PersistentVolumeClaims, StorageClasses, Allotments and ReplicatedVolumes, as commands read them.

use std::collections::BTreeMap;

use podium_types::kinds::podium::allotment::RepairStatus;
use serde::Deserialize;
use serde_json::Value;

use super::Metadata;

/// A PersistentVolumeClaim.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Claim {
    pub(crate) metadata: Metadata,
    pub(crate) spec: ClaimSpec,
    pub(crate) status: PhaseStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClaimSpec {
    pub(crate) volume_name: Option<String>,
    pub(crate) storage_class_name: String,
    resources: ClaimResources,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct ClaimResources {
    /// Quantities, each a string or a number.
    requests: BTreeMap<String, Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct PhaseStatus {
    pub(crate) phase: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StorageClass {
    pub(crate) provisioner: String,
    pub(crate) volume_binding_mode: String,
}

/// An Allotment or a ReplicatedVolume.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Storage {
    pub(crate) metadata: Metadata,
    pub(crate) spec: StorageSpec,
    pub(crate) status: StorageStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct StorageSpec {
    /// `NAMESPACE/NAME`.
    pub(crate) claim: String,
    pub(crate) block: bool,
    /// Only in an Allotment.
    pub(crate) node_name: String,
    /// Only in a ReplicatedVolume, as is `copies`.
    pub(crate) replicas: Option<u32>,
    pub(crate) copies: Vec<ReplicaSpec>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ReplicaSpec {
    pub(crate) node_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct StorageStatus {
    pub(crate) repair: Option<RepairStatus>,
    /// Only in an Allotment.
    phase: String,
    /// Only in a ReplicatedVolume, as is `copies`.
    pub(crate) serving: bool,
    copies: Vec<PhaseStatus>,
}

impl Claim {
    /// Returns the requested size if it is a string, and otherwise an empty string.
    pub(crate) fn size(&self) -> &str {
        self.spec.resources.requests.get("storage").and_then(Value::as_str).unwrap_or_default()
    }
}

impl Storage {
    /// Whether the Allotment, or every replica of the ReplicatedVolume, is Lost.
    pub(crate) fn is_lost(&self) -> bool {
        let StorageStatus { phase, copies, .. } = &self.status;
        phase == "Lost" || (!copies.is_empty() && copies.iter().all(|copy| copy.phase == "Lost"))
    }
}
