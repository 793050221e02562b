//! Legal state transitions of a ReplicatedVolume: spec updates by any client and status updates by a node. The API
//! server rejects all others.
//!
//! A node with an out-of-sync replica cannot promote itself, mark itself in sync or change other replicas' status. What
//! the primary (the node that writes to the volume) reports about its kernel's state cannot be verified, and is
//! trusted.

use std::collections::BTreeSet;

use super::{
    CopyId, CopyStatus, ReplicatedVolume, ReplicatedVolumeSpec, ReplicatedVolumeStatus,
    SnapshotPhase, export,
};
use crate::kinds::podium::allotment::AllotmentPhase;

/// An illegal status update. The message is phrased to follow the node's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StatusError {
    #[error("has no replica of this volume")]
    NoReplica,
    #[error("can only report its own history while the volume is suspended after a rollback")]
    Suspended,
    #[error("can only report the replicas in the spec, once each")]
    UnknownReplica,
    #[error("can only report a comparison as the primary")]
    ComparisonBySecondary,
    #[error(
        "can only change the epoch by incrementing it, with itself as the primary and the volume closed"
    )]
    InvalidPromotion,
    #[error("cannot become the primary: its replica is not in sync")]
    StalePromotion,
    #[error("is not the primary")]
    NotPrimary,
    #[error("can only release the volume by both closing it and clearing the primary")]
    InvalidRelease,
    #[error("can only open the volume when its own replica is the only one in sync")]
    InvalidOpen,
    #[error("can only accept data loss if all other replicas are reset for a full resync")]
    LossWithoutReset,
    #[error("cannot mark a replica as in sync without resynchronizing it")]
    InSyncWithoutResync,
    #[error("cannot mark another replica as stale")]
    MarksOtherStale,
    #[error("cannot mark the last in-sync replica as stale")]
    MarksLastStale,
    #[error("cannot mark a replica as previously in sync")]
    NeverInSync,
    #[error("cannot start a resync unless it is the primary of the open volume")]
    InvalidResync,
    #[error("has rebooted, and its replica is not yet marked stale")]
    Rebooted,
    #[error("cannot change the self-reported status of another replica")]
    ChangesOtherReplica,
}

/// An illegal spec. The message is phrased to follow the name of [`Self::field`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    #[error("an id must be between 1 and spec.lastCopy")]
    IdOutOfRange,
    #[error("each replica must have a unique id and nodeName")]
    DuplicateReplica,
    #[error("may not change")]
    Immutable { field: &'static str },
    #[error("may not be lowered once the replicas grow")]
    Shrinks,
    #[error("may not be lowered")]
    LastCopyLowered,
    #[error("may not be unset")]
    EraseUnset,
    #[error("an id may not be reused, its nodeName may not change, and its erase may not be unset")]
    ReplicaChanged,
    #[error("the last in-sync replica may not be removed")]
    RemovesLastInSync,
    #[error("must be between {} and {}", export::PORTS.start(), export::PORTS.end())]
    PortOutOfRange,
    #[error("a block volume cannot be exported")]
    ExportsBlockVolume,
}

impl SpecError {
    /// The offending spec field.
    pub fn field(self) -> &'static str {
        match self {
            Self::Immutable { field } => field,
            Self::Shrinks => "bytes",
            Self::LastCopyLowered => "lastCopy",
            Self::EraseUnset => "erase",
            Self::PortOutOfRange => "export.port",
            Self::ExportsBlockVolume => "export",
            Self::IdOutOfRange
            | Self::DuplicateReplica
            | Self::ReplicaChanged
            | Self::RemovesLastInSync => "copies",
        }
    }
}

/// Checks whether `node` may change the status of `old` to `new`.
///
/// # Errors
/// The first rule that the update breaks.
pub fn check_status(
    old: &ReplicatedVolume,
    node: &str,
    new: &ReplicatedVolumeStatus,
) -> Result<(), StatusError> {
    let replica = old.spec.copy_on(node).ok_or(StatusError::NoReplica)?;
    // Release 0.3.0 drops the field.
    if old.suspension().is_some() || (new.rollback.is_some() && new.rollback != old.status.rollback)
    {
        return super::rollback::check_status(old, replica, new);
    }
    let ids: BTreeSet<CopyId> = new.copies.iter().map(|copy| copy.id).collect();
    let is_in_spec = |id: &CopyId| old.spec.copy(*id).is_some();
    require(
        ids.len() == new.copies.len() && ids.iter().all(is_in_spec),
        StatusError::UnknownReplica,
    )?;
    let transition = Transition { old, new, own_id: replica.id };
    transition.check_writer()?;
    let keeps_comparison =
        new.differing_bytes.is_none() || new.differing_bytes == old.status.differing_bytes;
    let keeps_progress = new.comparison.is_none() || new.comparison == old.status.comparison;
    require(
        (keeps_comparison && keeps_progress) || transition.is_primary(),
        StatusError::ComparisonBySecondary,
    )?;
    transition.check_in_sync()?;
    old.spec.copies.iter().try_for_each(|copy| transition.check_copy(copy.id))
}

/// Checks whether the spec may be set to `new`.
///
/// # Errors
/// The first rule that the spec breaks.
pub fn check_spec(
    old: Option<&ReplicatedVolume>,
    new: &ReplicatedVolumeSpec,
) -> Result<(), SpecError> {
    let ids: BTreeSet<CopyId> = new.copies.iter().map(|copy| copy.id).collect();
    let nodes: BTreeSet<&str> = new.copies.iter().map(|copy| copy.node_name.as_str()).collect();
    let are_ids_in_range = ids.iter().all(|id| (1..=new.last_copy).contains(id));
    let are_distinct =
        ids.len() == new.copies.len() && nodes.len() == ids.len() && !nodes.contains("");
    require(are_ids_in_range, SpecError::IdOutOfRange)?;
    require(are_distinct, SpecError::DuplicateReplica)?;
    let port = new.export.as_ref().map(|export| export.port);
    require(port.is_none_or(|port| export::PORTS.contains(&port)), SpecError::PortOutOfRange)?;
    require(port.is_none() || !new.block, SpecError::ExportsBlockVolume)?;
    let Some(old) = old else { return Ok(()) };
    let old_port = old.spec.export.as_ref().map(|export| export.port);
    let keeps_port = old_port.zip(port).is_none_or(|(old_port, port)| old_port == port);
    require(keeps_port, SpecError::Immutable { field: "export.port" })?;
    require(new.block == old.spec.block, SpecError::Immutable { field: "block" })?;
    require(new.source == old.spec.source, SpecError::Immutable { field: "source" })?;
    require(new.bytes >= old.spec.bytes.min(old.committed_bytes()), SpecError::Shrinks)?;
    require(new.last_copy >= old.spec.last_copy, SpecError::LastCopyLowered)?;
    require(new.erase || !old.spec.erase, SpecError::EraseUnset)?;
    let keeps_identities = new.copies.iter().all(|copy| match old.spec.copy(copy.id) {
        Some(old_copy) => old_copy.node_name == copy.node_name && (copy.erase || !old_copy.erase),
        None => copy.id > old.spec.last_copy,
    });
    require(keeps_identities, SpecError::ReplicaChanged)?;
    // A missing file may reappear, so its replica is kept unless a better one exists.
    let mut recorded_in_sync =
        old.spec.members().filter(|copy| old.status.in_sync.contains(&copy.id));
    let keeps_data = match old.in_sync().next() {
        Some(_) => old.in_sync().any(|copy| new.is_member(copy.id)),
        None => recorded_in_sync.all(|copy| new.is_member(copy.id)),
    };
    require(keeps_data || new.erase, SpecError::RemovesLastInSync)
}

fn require<E>(condition: bool, error: E) -> Result<(), E> {
    if condition { Ok(()) } else { Err(error) }
}

/// One status update, made by the node that holds the replica `own_id`.
struct Transition<'a> {
    old: &'a ReplicatedVolume,
    new: &'a ReplicatedVolumeStatus,
    own_id: CopyId,
}

impl Transition<'_> {
    fn is_promotion(&self) -> bool {
        self.new.epoch != self.old.status.epoch
    }

    fn is_primary(&self) -> bool {
        self.is_promotion() || self.old.status.writer == Some(self.own_id)
    }

    fn accepts_loss(&self) -> bool {
        self.is_promotion() && self.old.is_loss_accepted(self.own_id)
    }

    fn is_only_one_in_sync(&self) -> bool {
        self.new.in_sync.iter().eq([&self.own_id])
    }

    fn is_initial_sync(&self) -> bool {
        let old_copy = self.old.status.copy(self.own_id);
        let new_copy = self.new.copy(self.own_id);
        matches!(old_copy.phase, None | Some(AllotmentPhase::Refused))
            && new_copy.phase == Some(AllotmentPhase::Ready)
            && self.old.is_initially_in_sync(self.own_id, new_copy.bytes)
            && self.new.bytes == new_copy.bytes
    }

    /// Checks the epoch, the primary and the open state: a node may promote itself, and the primary may open or release
    /// the volume.
    fn check_writer(&self) -> Result<(), StatusError> {
        let old = &self.old.status;
        let new = self.new;
        if self.is_promotion() {
            let is_next_epoch = old.epoch.checked_add(1) == Some(new.epoch);
            require(
                is_next_epoch && new.writer == Some(self.own_id) && !new.open,
                StatusError::InvalidPromotion,
            )?;
            return require(
                self.old.is_in_sync(self.own_id) || self.accepts_loss(),
                StatusError::StalePromotion,
            );
        }
        if !self.is_primary() {
            let is_unchanged =
                (old.writer, old.open, old.serving) == (new.writer, new.open, new.serving);
            return require(
                is_unchanged && (old.bytes == new.bytes || self.is_initial_sync()),
                StatusError::NotPrimary,
            );
        }
        let keeps_volume = new.writer == old.writer && (new.open || !old.open);
        let releases_volume = new.writer.is_none() && !new.open;
        require(keeps_volume || releases_volume, StatusError::InvalidRelease)?;
        let opens_volume = !old.open && new.open;
        let may_open = self.is_only_one_in_sync() && self.old.is_in_sync(self.own_id);
        require(!opens_volume || may_open, StatusError::InvalidOpen)
    }

    /// Checks the replicas that enter and leave the in-sync set.
    fn check_in_sync(&self) -> Result<(), StatusError> {
        let old = &self.old.status;
        let new = self.new;
        if self.accepts_loss() {
            let mut others = new.copies.iter().filter(|copy| copy.id != self.own_id);
            let resets_others = self.is_only_one_in_sync() && others.all(|copy| !copy.was_in_sync);
            return require(resets_others, StatusError::LossWithoutReset);
        }
        let is_open_primary = self.is_primary() && new.open;
        for &id in new.in_sync.difference(&old.in_sync) {
            let is_resynchronized =
                is_open_primary && old.copy(id).lag.joining && self.old.spec.is_member(id);
            let is_initial_sync = id == self.own_id && self.is_initial_sync();
            require(is_resynchronized || is_initial_sync, StatusError::InSyncWithoutResync)?;
        }
        let is_member = |id: &&CopyId| self.old.spec.is_member(**id);
        for &id in old.in_sync.difference(&new.in_sync).filter(is_member) {
            require(is_open_primary || id == self.own_id, StatusError::MarksOtherStale)?;
            let keeps_one_in_sync = self.old.in_sync().any(|copy| new.in_sync.contains(&copy.id));
            require(keeps_one_in_sync, StatusError::MarksLastStale)?;
        }
        Ok(())
    }

    /// Checks the changes to one replica's status. Only the primary may change that of another replica, and only in
    /// part.
    fn check_copy(&self, id: CopyId) -> Result<(), StatusError> {
        let old = self.old.status.copy(id);
        let new = self.new.copy(id);
        let sets_was_in_sync = new.was_in_sync && !old.was_in_sync;
        require(!sets_was_in_sync || self.new.in_sync.contains(&id), StatusError::NeverInSync)?;
        let starts_resync = new.lag.joining && !old.lag.joining;
        require(
            !starts_resync || (self.is_primary() && self.new.open),
            StatusError::InvalidResync,
        )?;
        if id == self.own_id {
            // After a reboot, the replica may have lost writes that the primary considers complete.
            let receives_writes = self.old.status.in_sync.contains(&id) || old.lag.joining;
            return require(!receives_writes || new.boot == old.boot, StatusError::Rebooted);
        }
        require(self_reported(old) == self_reported(new), StatusError::ChangesOtherReplica)?;
        if !self.is_primary() {
            let is_unchanged = (&old.offer, &old.snapshot, old.was_in_sync, &old.lag)
                == (&new.offer, &new.snapshot, new.was_in_sync, &new.lag);
            return require(is_unchanged, StatusError::NotPrimary);
        }
        // The primary may withdraw the replica's export, and detach it for a snapshot.
        let is_detached =
            new.snapshot.as_ref().is_some_and(|snapshot| snapshot.phase == SnapshotPhase::Detached);
        let is_offer_allowed = new.offer.is_none() || new.offer == old.offer;
        let is_snapshot_allowed = is_detached || new.snapshot == old.snapshot;
        require(is_offer_allowed && is_snapshot_allowed, StatusError::ChangesOtherReplica)
    }
}

/// The status fields that only a replica's own node may set.
fn self_reported(copy: &CopyStatus) -> impl PartialEq {
    let errors = (&copy.message, &copy.export_error);
    (copy.phase, copy.bytes, copy.reserved, errors, copy.wanted, copy.hung, &copy.boot)
}
