//! Legal state transitions of a ReplicatedVolume: spec updates by any client and status updates by a node. The API server rejects all
//! others.
//!
//! A node with an out-of-sync replica cannot promote itself, mark itself in sync or change other replicas' status. What the primary (the
//! node that writes to the volume) reports about its kernel's state cannot be verified, and is trusted.

use std::collections::BTreeSet;

use super::{
    CopyId, CopyStatus, ReplicatedVolume, ReplicatedVolumeSpec, ReplicatedVolumeStatus,
    SnapshotPhase,
};
use crate::kinds::podium::allotment::AllotmentPhase;

/// Checks whether `node` may change the status of `old` to `new`.
///
/// # Errors
/// The reason, phrased to follow the node's name.
pub fn check_status(
    old: &ReplicatedVolume,
    node: &str,
    new: &ReplicatedVolumeStatus,
) -> Result<(), &'static str> {
    let own = old.spec.copy_on(node).ok_or("has no replica of this volume")?;
    // Release 0.3.0 drops the field.
    if old.suspension().is_some() || (new.rollback.is_some() && new.rollback != old.status.rollback)
    {
        return super::rollback::check_status(old, own, new);
    }
    let me = own.id;
    let ids: BTreeSet<CopyId> = new.copies.iter().map(|it| it.id).collect();
    let is_ordered = |id: &CopyId| old.spec.copy(*id).is_some();
    let named = ids.len() == new.copies.len() && ids.iter().all(is_ordered);
    require(named, "can only report the replicas in the spec, once each")?;
    let step = Transition { old, new, me };
    step.check_writer()?;
    let keeps_comparison =
        new.differing_bytes.is_none() || new.differing_bytes == old.status.differing_bytes;
    let keeps_progress = new.comparison.is_none() || new.comparison == old.status.comparison;
    require(
        (keeps_comparison && keeps_progress) || step.is_primary(),
        "can only report a comparison as the primary",
    )?;
    step.check_in_sync()?;
    old.spec.copies.iter().try_for_each(|copy| step.check_copy(copy.id))
}

/// Checks whether the spec may be set to `new`.
///
/// # Errors
/// The offending spec field and the reason.
pub fn check_spec(
    old: Option<&ReplicatedVolume>,
    new: &ReplicatedVolumeSpec,
) -> Result<(), (&'static str, &'static str)> {
    let ids: BTreeSet<CopyId> = new.copies.iter().map(|it| it.id).collect();
    let nodes: BTreeSet<&str> = new.copies.iter().map(|it| it.node_name.as_str()).collect();
    let numbered = ids.iter().all(|id| (1..=new.last_copy).contains(id));
    let apart = ids.len() == new.copies.len() && nodes.len() == ids.len() && !nodes.contains("");
    require(numbered, ("copies", "an id must be between 1 and spec.lastCopy"))?;
    require(apart, ("copies", "each replica must have a unique id and nodeName"))?;
    let Some(old) = old else { return Ok(()) };
    let spec = &old.spec;
    require(new.block == spec.block, ("block", "may not change"))?;
    require(new.source == spec.source, ("source", "may not change"))?;
    require(
        new.bytes >= spec.bytes.min(old.committed_bytes()),
        ("bytes", "may not be lowered once the replicas grow"),
    )?;
    require(new.last_copy >= spec.last_copy, ("lastCopy", "may not be lowered"))?;
    require(new.erase || !spec.erase, ("erase", "may not be unset"))?;
    let lasting = new.copies.iter().all(|copy| match spec.copy(copy.id) {
        Some(was) => was.node_name == copy.node_name && (copy.erase || !was.erase),
        None => copy.id > spec.last_copy,
    });
    require(
        lasting,
        (
            "copies",
            "an id may not be reused, its nodeName may not change, and its erase may not be unset",
        ),
    )?;
    // A missing file may reappear, so its replica is kept unless a better one exists.
    let mut marked = spec.members().filter(|it| old.status.in_sync.contains(&it.id));
    let kept = match old.in_sync().next() {
        Some(_) => old.in_sync().any(|it| new.is_member(it.id)),
        None => marked.all(|it| new.is_member(it.id)),
    };
    require(kept || new.erase, ("copies", "the last in-sync replica may not be removed"))
}

fn require<E>(holds: bool, otherwise: E) -> Result<(), E> {
    if holds { Ok(()) } else { Err(otherwise) }
}

/// One status update, made by the node that holds the replica `me`.
struct Transition<'a> {
    old: &'a ReplicatedVolume,
    new: &'a ReplicatedVolumeStatus,
    me: CopyId,
}

impl Transition<'_> {
    fn is_promotion(&self) -> bool {
        self.new.epoch != self.old.status.epoch
    }

    fn is_primary(&self) -> bool {
        self.is_promotion() || self.old.status.writer == Some(self.me)
    }

    fn accepts_loss(&self) -> bool {
        self.is_promotion() && self.old.is_loss_accepted(self.me)
    }

    fn is_alone(&self) -> bool {
        self.new.in_sync.iter().eq([&self.me])
    }

    fn is_initial_sync(&self) -> bool {
        let (was, is) = (self.old.status.copy(self.me), self.new.copy(self.me));
        matches!(was.phase, None | Some(AllotmentPhase::Refused))
            && is.phase == Some(AllotmentPhase::Ready)
            && self.old.is_initially_in_sync(self.me, is.bytes)
            && self.new.bytes == is.bytes
    }

    fn check_writer(&self) -> Result<(), &'static str> {
        let (old, new) = (&self.old.status, self.new);
        if self.is_promotion() {
            let next = old.epoch.checked_add(1) == Some(new.epoch);
            let taken = next && new.writer == Some(self.me) && !new.open;
            require(
                taken,
                "can only change the epoch by incrementing it, with itself as the primary and the volume closed",
            )?;
            let may = self.old.is_in_sync(self.me) || self.accepts_loss();
            return require(may, "cannot become the primary: its replica is not in sync");
        }
        if !self.is_primary() {
            let same = (old.writer, old.open, old.serving) == (new.writer, new.open, new.serving);
            return require(
                same && (old.bytes == new.bytes || self.is_initial_sync()),
                "is not the primary",
            );
        }
        let stays = new.writer == old.writer && (new.open || !old.open);
        require(
            stays || (new.writer.is_none() && !new.open),
            "can only release the volume by both closing it and clearing the primary",
        )?;
        let alone = self.is_alone() && self.old.is_in_sync(self.me);
        require(
            old.open || !new.open || alone,
            "can only open the volume when its own replica is the only one in sync",
        )
    }

    fn check_in_sync(&self) -> Result<(), &'static str> {
        let (old, new) = (&self.old.status, self.new);
        if self.accepts_loss() {
            let mut others = new.copies.iter().filter(|it| it.id != self.me);
            let anew = self.is_alone() && others.all(|it| !it.was_in_sync);
            return require(
                anew,
                "can only accept data loss if all other replicas are reset for a full resync",
            );
        }
        let has_it_open = self.is_primary() && new.open;
        for &id in new.in_sync.difference(&old.in_sync) {
            let joined = has_it_open && old.copy(id).lag.joining && self.old.spec.is_member(id);
            let is_initial_sync = id == self.me && self.is_initial_sync();
            require(
                joined || is_initial_sync,
                "cannot mark a replica as in sync without resynchronizing it",
            )?;
        }
        let is_member = |id: &&CopyId| self.old.spec.is_member(**id);
        for &id in old.in_sync.difference(&new.in_sync).filter(is_member) {
            require(has_it_open || id == self.me, "cannot mark another replica as stale")?;
            let remains = self.old.in_sync().any(|it| new.in_sync.contains(&it.id));
            require(remains, "cannot mark the last in-sync replica as stale")?;
        }
        Ok(())
    }

    fn check_copy(&self, id: CopyId) -> Result<(), &'static str> {
        let (was, is) = (self.old.status.copy(id), self.new.copy(id));
        let earned = !is.was_in_sync || was.was_in_sync || self.new.in_sync.contains(&id);
        require(earned, "cannot mark a replica as previously in sync")?;
        let joins = is.lag.joining && !was.lag.joining;
        require(
            !joins || (self.is_primary() && self.new.open),
            "cannot start a resync unless it is the primary of the open volume",
        )?;
        if id == self.me {
            // After a reboot, the replica may have lost writes that the primary considers complete.
            let counts = self.old.status.in_sync.contains(&id) || was.lag.joining;
            return require(
                !counts || is.boot == was.boot,
                "has rebooted, and its replica is not yet marked stale",
            );
        }
        require(
            self_reported(was) == self_reported(is),
            "cannot change the self-reported status of another replica",
        )?;
        if !self.is_primary() {
            let same = (&was.offer, &was.snapshot, was.was_in_sync, &was.lag)
                == (&is.offer, &is.snapshot, is.was_in_sync, &is.lag);
            return require(same, "is not the primary");
        }
        let detached = is.snapshot.as_ref().is_some_and(|it| it.phase == SnapshotPhase::Detached);
        let withdrawn = is.offer.is_none() || is.offer == was.offer;
        let allowed = withdrawn && (detached || is.snapshot == was.snapshot);
        require(allowed, "cannot change the self-reported status of another replica")
    }
}

/// The status fields that only a replica's own node may set.
fn self_reported(copy: &CopyStatus) -> impl PartialEq {
    (copy.phase, copy.bytes, copy.reserved, &copy.message, copy.wanted, copy.hung, &copy.boot)
}
