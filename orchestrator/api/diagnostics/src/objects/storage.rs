//! The views of PVCs and of the objects behind them.

use serde::de::IgnoredAny;
use serde_json::Value;

use super::pod::NodeSelector;
use super::{Conditions, Object};

pub(crate) type PersistentVolumeClaim = Object<ClaimSpec, ClaimStatus>;
pub(crate) type PersistentVolume = Object<PersistentVolumeSpec, IgnoredAny>;
/// An Allotment or a ReplicatedVolume.
pub(crate) type BackingVolume = Object<IgnoredAny, BackingVolumeStatus>;

views! {
    struct ClaimSpec {
        volume_name: String,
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
        node_affinity: VolumeNodeAffinity,
    }

    struct VolumeNodeAffinity {
        required: NodeSelector,
    }

    struct StorageClass {
        provisioner: String,
        volume_binding_mode: String,
    }

    struct BackingVolumeStatus {
        repair: RepairStatus,
        differing_bytes: u64,
        compared_at: String,
    }

    struct RepairStatus {
        failed: bool,
        message: String,
    }
}
