//! Which changes of a ReplicatedVolume are legal: of its order by anybody, of its record by a node. The API refuses all others.
//!
//! A node whose copy is not in sync can make itself neither writer nor in sync, and says nothing of the others. Whether a writer tells
//! the truth about its kernel, nobody can check.

use std::collections::BTreeSet;

use super::{
    CopyId, CopyStatus, ReplicatedVolume, ReplicatedVolumeSpec, ReplicatedVolumeStatus,
    SnapshotPhase,
};
use crate::kinds::podium::allotment::AllotmentPhase;

/// Whether `node` may turn the record of `old` into `new`.
///
/// # Errors
/// Why not, to follow the node's name.
pub fn check_record(
    old: &ReplicatedVolume,
    node: &str,
    new: &ReplicatedVolumeStatus,
) -> Result<(), &'static str> {
    let me = old.spec.copy_on(node).ok_or("has no copy of this volume")?.id;
    let ids: BTreeSet<CopyId> = new.copies.iter().map(|it| it.id).collect();
    let is_ordered = |id: &CopyId| old.spec.copy(*id).is_some();
    let named = ids.len() == new.copies.len() && ids.iter().all(is_ordered);
    require(named, "can only tell of the copies that are ordered, once each")?;
    let step = Transition { old, new, me };
    step.check_writer()?;
    step.check_in_sync()?;
    old.spec.copies.iter().try_for_each(|copy| step.check_copy(copy.id))
}

/// Whether the order may be `new`.
///
/// # Errors
/// The field of the spec, and why not.
pub fn check_order(
    old: Option<&ReplicatedVolume>,
    new: &ReplicatedVolumeSpec,
) -> Result<(), (&'static str, &'static str)> {
    let ids: BTreeSet<CopyId> = new.copies.iter().map(|it| it.id).collect();
    let nodes: BTreeSet<&str> = new.copies.iter().map(|it| it.node_name.as_str()).collect();
    let numbered = ids.iter().all(|id| (1..=new.last_copy).contains(id));
    let apart = ids.len() == new.copies.len() && nodes.len() == ids.len() && !nodes.contains("");
    require(numbered, ("copies", "an id must be between 1 and spec.lastCopy"))?;
    require(apart, ("copies", "each must have an id and a nodeName of its own"))?;
    let Some(old) = old else { return Ok(()) };
    let spec = &old.spec;
    require(new.block == spec.block, ("block", "may not change"))?;
    require(new.source == spec.source, ("source", "may not change"))?;
    require(new.bytes >= spec.bytes, ("bytes", "may not be lowered"))?;
    require(new.last_copy >= spec.last_copy, ("lastCopy", "may not be lowered"))?;
    require(new.erase || !spec.erase, ("erase", "may not be taken back"))?;
    let lasting = new.copies.iter().all(|copy| match spec.copy(copy.id) {
        Some(was) => was.node_name == copy.node_name && (copy.erase || !was.erase),
        None => copy.id > spec.last_copy,
    });
    require(lasting, ("copies", "an id is given once, and keeps its nodeName and its erase"))?;
    // One whose file is missing may find it again, so it is kept as long as there is no better one.
    let mut marked = spec.members().filter(|it| old.status.in_sync.contains(&it.id));
    let kept = match old.in_sync().next() {
        Some(_) => old.in_sync().any(|it| new.is_member(it.id)),
        None => marked.all(|it| new.is_member(it.id)),
    };
    require(kept || new.erase, ("copies", "the last copy that is in sync may not be given up"))
}

fn require<E>(holds: bool, otherwise: E) -> Result<(), E> {
    if holds { Ok(()) } else { Err(otherwise) }
}

/// One change of the record, by the node of the copy `me`.
struct Transition<'a> {
    old: &'a ReplicatedVolume,
    new: &'a ReplicatedVolumeStatus,
    me: CopyId,
}

impl Transition<'_> {
    fn takes(&self) -> bool {
        self.new.epoch != self.old.status.epoch
    }

    fn writes(&self) -> bool {
        self.takes() || self.old.status.writer == Some(self.me)
    }

    fn accepts_loss(&self) -> bool {
        self.takes() && self.old.is_loss_accepted(self.me)
    }

    fn is_alone(&self) -> bool {
        self.new.in_sync.iter().eq([&self.me])
    }

    fn founds(&self) -> bool {
        let (was, is) = (self.old.status.copy(self.me), self.new.copy(self.me));
        matches!(was.phase, None | Some(AllotmentPhase::Refused))
            && is.phase == Some(AllotmentPhase::Ready)
            && self.old.is_founder(self.me, is.bytes)
            && self.new.bytes == is.bytes
    }

    fn check_writer(&self) -> Result<(), &'static str> {
        let (old, new) = (&self.old.status, self.new);
        if self.takes() {
            let next = old.epoch.checked_add(1) == Some(new.epoch);
            let taken = next && new.writer == Some(self.me) && !new.open;
            require(taken, "can only begin the next epoch, as its writer, and closed")?;
            let may = self.old.is_in_sync(self.me) || self.accepts_loss();
            return require(may, "can not take the volume: its copy is not in sync");
        }
        if !self.writes() {
            let same = (old.writer, old.open, old.serving) == (new.writer, new.open, new.serving);
            return require(same && (old.bytes == new.bytes || self.founds()), "is not the writer");
        }
        let stays = new.writer == old.writer && (new.open || !old.open);
        require(stays || (new.writer.is_none() && !new.open), "can only let go of the volume")?;
        let alone = self.is_alone() && self.old.is_in_sync(self.me);
        require(old.open || !new.open || alone, "can only open with its own copy alone in sync")
    }

    fn check_in_sync(&self) -> Result<(), &'static str> {
        let (old, new) = (&self.old.status, self.new);
        if self.accepts_loss() {
            let mut others = new.copies.iter().filter(|it| it.id != self.me);
            let anew = self.is_alone() && others.all(|it| !it.was_in_sync);
            return require(anew, "can only accept a loss if all other copies begin anew");
        }
        let has_it_open = self.writes() && new.open;
        for &id in new.in_sync.difference(&old.in_sync) {
            let joined = has_it_open && old.copy(id).lag.joining && self.old.spec.is_member(id);
            let founds = id == self.me && self.founds();
            require(joined || founds, "can not call a copy in sync that it has not joined")?;
        }
        let is_member = |id: &&CopyId| self.old.spec.is_member(**id);
        for &id in old.in_sync.difference(&new.in_sync).filter(is_member) {
            require(has_it_open || id == self.me, "can not call another copy stale")?;
            let remains = self.old.in_sync().any(|it| new.in_sync.contains(&it.id));
            require(remains, "can not call the last copy in sync stale")?;
        }
        Ok(())
    }

    fn check_copy(&self, id: CopyId) -> Result<(), &'static str> {
        let (was, is) = (self.old.status.copy(id), self.new.copy(id));
        let earned = !is.was_in_sync || was.was_in_sync || self.new.in_sync.contains(&id);
        require(earned, "can not say that a copy has been in sync")?;
        let joins = is.lag.joining && !was.lag.joining;
        require(!joins || (self.writes() && self.new.open), "can not join a copy")?;
        if id == self.me {
            // It may have lost what the writer takes for written.
            let counts = self.old.status.in_sync.contains(&id) || was.lag.joining;
            return require(!counts || is.boot == was.boot, "has rebooted, and is not yet stale");
        }
        require(said(was) == said(is), "can not speak for another copy")?;
        if !self.writes() {
            let same = (&was.offer, &was.snapshot, was.was_in_sync, &was.lag)
                == (&is.offer, &is.snapshot, is.was_in_sync, &is.lag);
            return require(same, "is not the writer");
        }
        let detached = is.snapshot.as_ref().is_some_and(|it| it.phase == SnapshotPhase::Detached);
        let withdrawn = is.offer.is_none() || is.offer == was.offer;
        let allowed = withdrawn && (detached || is.snapshot == was.snapshot);
        require(allowed, "can not speak for another copy")
    }
}

/// What only a copy's own node says.
fn said(copy: &CopyStatus) -> (Option<AllotmentPhase>, u64, &str, bool, &str) {
    (copy.phase, copy.bytes, &copy.message, copy.wanted, &copy.boot)
}
