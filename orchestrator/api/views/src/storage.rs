//! PersistentVolumeClaims, and the objects behind them.

use std::collections::BTreeMap;

use podium_types::ObjectKey;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::LabelSelector;
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::RepairStatus;
use serde_json::Value;

use crate::{Conditions, NodeSelector, Object, ObjectReference, PhaseStatus, ResourceRequirements};

/// A PersistentVolumeClaim.
pub type Claim = Object<ClaimSpec, ClaimStatus>;
pub type PersistentVolume = Object<PersistentVolumeSpec, PhaseStatus>;
/// An Allotment or a ReplicatedVolume.
pub type Storage = Object<StorageSpec, StorageStatus>;

serde_fields!(LabelSelector, RepairStatus);

views! {
    struct ClaimSpec {
        volume_name: Option<String>,
        storage_class_name: String,
        resources: ResourceRequirements,
        selector: Option<LabelSelector>,
    }

    struct ClaimStatus {
        phase: String,
        conditions: Conditions,
        capacity: ClaimCapacity,
    }

    struct ClaimCapacity {
        /// For `quantity::from_value`.
        storage: Value,
    }

    struct PersistentVolumeSpec {
        claim_ref: Option<ObjectReference>,
        persistent_volume_reclaim_policy: String,
        mount_options: Vec<String>,
        csi: CsiSource,
        node_affinity: VolumeNodeAffinity,
    }

    struct CsiSource {
        driver: String,
        volume_handle: String,
    }

    struct VolumeNodeAffinity {
        required: NodeSelector,
    }

    struct StorageClass {
        provisioner: String,
        volume_binding_mode: String,
        parameters: BTreeMap<String, String>,
        mount_options: Vec<String>,
        reclaim_policy: String,
    }

    struct StorageSpec {
        /// `NAMESPACE/NAME`.
        claim: String,
        block: bool,
        /// Only in an Allotment.
        node_name: String,
        /// Only in a ReplicatedVolume, as is `copies`.
        replicas: Option<u32>,
        copies: Vec<ReplicaSpec>,
    }

    struct ReplicaSpec {
        node_name: String,
    }

    struct StorageStatus {
        repair: Option<RepairStatus>,
        /// Only in an Allotment.
        phase: String,
        /// Only in a ReplicatedVolume, as are the remaining fields.
        serving: bool,
        copies: Vec<PhaseStatus>,
        differing_bytes: u64,
        compared_at: String,
    }
}

impl Claim {
    /// Returns the name of its PersistentVolume, or an empty string.
    pub fn volume_name(&self) -> &str {
        self.spec.volume_name.as_deref().unwrap_or_default()
    }

    /// Returns the requested size if it is a string, and otherwise an empty string.
    pub fn size(&self) -> &str {
        self.spec.resources.requests.get("storage").and_then(Value::as_str).unwrap_or_default()
    }
}

impl ObjectReference {
    /// Returns the key of the PVC that a `claimRef` names.
    pub fn to_claim_key(&self) -> ObjectKey {
        ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, &self.namespace, &self.name)
    }
}

impl Storage {
    /// Whether the Allotment, or every replica of the ReplicatedVolume, is Lost.
    pub fn is_lost(&self) -> bool {
        let StorageStatus { phase, copies, .. } = &self.status;
        phase == "Lost" || (!copies.is_empty() && copies.iter().all(|copy| copy.phase == "Lost"))
    }
}
