//! User-facing health states of a replicated volume and its replicas, shown in PVC conditions, metrics and
//! `podium volumes`.

use serde::Serialize;

use super::{CopyOrder, ReplicatedVolume};
use crate::kinds::podium::allotment::AllotmentPhase;

/// The health of a replicated volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum VolumeHealth {
    /// No replica has been created yet.
    Making,
    /// The desired number of replicas are in sync on available machines.
    Protected,
    /// At least one available replica is in sync, but fewer than desired.
    Degraded,
    /// No available replica is in sync, so the volume cannot be opened.
    Closed,
    /// The replicas are marked for erasure.
    Erasing,
}

impl VolumeHealth {
    /// Computes the health of a volume. `is_available` reports whether the named machine is available.
    pub fn compute(volume: &ReplicatedVolume, is_available: impl Fn(&str) -> bool) -> Self {
        match volume.in_sync().filter(|copy| is_available(&copy.node_name)).count() {
            _ if volume.spec.erase => Self::Erasing,
            0 if volume.status.bytes == 0 && volume.suspension().is_none() => Self::Making,
            0 => Self::Closed,
            copies if copies < volume.spec.replicas as usize => Self::Degraded,
            _ => Self::Protected,
        }
    }
}

/// A replica's recorded health. A replica on a machine that has just failed may still show as in sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum ReplicaHealth {
    /// The replica has all acknowledged writes.
    InSync,
    /// The replica is being resynchronized.
    Syncing,
    /// The replica was in sync and has fallen behind.
    Stale,
    /// The replica has never been in sync, and its initial sync has not started.
    New,
    /// The node cannot create the replica.
    Refused,
    /// The replica's file is missing.
    Lost,
    /// The replica is marked for erasure.
    Erasing,
}

impl ReplicaHealth {
    #[must_use]
    pub fn from_status(volume: &ReplicatedVolume, copy: &CopyOrder) -> Self {
        let status = volume.status.copy(copy.id);
        match status.phase {
            _ if !volume.spec.is_member(copy.id) => Self::Erasing,
            _ if volume.is_in_sync(copy.id) => Self::InSync,
            Some(AllotmentPhase::Lost | AllotmentPhase::Erased) => Self::Lost,
            Some(AllotmentPhase::Refused) => Self::Refused,
            Some(AllotmentPhase::Ready) if status.lag.joining => Self::Syncing,
            Some(AllotmentPhase::Ready) if status.was_in_sync => Self::Stale,
            Some(AllotmentPhase::Ready) | None => Self::New,
        }
    }
}
