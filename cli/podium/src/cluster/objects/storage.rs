//! PersistentVolumeClaims, Allotments and ReplicatedVolumes, as commands read them.

use podium_types::kinds::podium::allotment::RepairStatus;
use serde::Deserialize;

use super::Metadata;

/// A PersistentVolumeClaim.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Claim {
    pub(crate) spec: ClaimSpec,
    pub(crate) status: PhaseStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ClaimSpec {
    pub(crate) volume_name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct PhaseStatus {
    pub(crate) phase: String,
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

impl Storage {
    /// Whether the Allotment, or every replica of the ReplicatedVolume, is Lost.
    pub(crate) fn is_lost(&self) -> bool {
        let StorageStatus { phase, copies, .. } = &self.status;
        phase == "Lost" || (!copies.is_empty() && copies.iter().all(|copy| copy.phase == "Lost"))
    }
}
