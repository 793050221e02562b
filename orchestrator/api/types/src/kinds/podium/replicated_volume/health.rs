//! How a volume and its copies stand, in the words that people are told: by claims' conditions, by metrics and by `podium volumes`.

use serde::Serialize;

use super::{CopyOrder, ReplicatedVolume};
use crate::kinds::podium::allotment::AllotmentPhase;

/// How a volume stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum VolumeHealth {
    /// No copy has been made yet.
    Making,
    /// As many copies as it should have are in sync, on machines that are there.
    Protected,
    /// Fewer are, and at least one.
    Degraded,
    /// None is: nobody can open it.
    Closed,
    /// Its copies are ordered to be erased.
    Erasing,
}

impl VolumeHealth {
    /// `is_there`: whether the machine of this name is.
    pub fn of(volume: &ReplicatedVolume, is_there: impl Fn(&str) -> bool) -> Self {
        match volume.in_sync().filter(|copy| is_there(&copy.node_name)).count() {
            _ if volume.spec.erase => Self::Erasing,
            0 if volume.status.bytes == 0 => Self::Making,
            0 => Self::Closed,
            copies if copies < volume.spec.replicas as usize => Self::Degraded,
            _ => Self::Protected,
        }
    }
}

/// How one copy stands, as far as the record knows: that of a machine which has just died may still be in sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum CopyStanding {
    /// It has all that was acknowledged.
    InSync,
    /// What it lacks is being copied to it.
    Syncing,
    /// It has been in sync.
    Stale,
    /// It never has, and is not being filled yet.
    New,
    /// Its node cannot make it.
    Refused,
    /// Its file is gone.
    Lost,
    /// It is ordered to be erased.
    Erasing,
}

impl CopyStanding {
    /// Of one of the volume's copies.
    #[must_use]
    pub fn of(volume: &ReplicatedVolume, copy: &CopyOrder) -> Self {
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
