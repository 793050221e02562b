//! Manages the members of a replicated volume's RAID 1 array on the primary (the node that writes): drops replicas that
//! have failed and adds them back (rules 2 and 3 in the crate documentation).
//!
//! ```text
//! record:  stale ── invited ──► joining ──────────► in sync ──► stale
//! kernel:                         └─ join ─ in sync ─┘   held ──┘  └─ drop
//! ```
//!
//! A member is "held" while its I/O is queued after a failure. It can also recover by reconnecting to a new NVMe/TCP
//! export of the replica.

use std::time::Duration;

use podium_types::kinds::podium::allotment::AllotmentPhase;
use podium_types::kinds::podium::replicated_volume::{ComparisonProgress, CopyId, CopyLag};

use super::ReconcilePass;
use crate::interface::{DiskOperation, IoHoldOperation, OpenVolume, RaidMember, RaidMemberState};
use crate::planted_bugs::{self, Bug};

/// Initial backoff before a failed replica may rejoin. It doubles with each failure, because every failure stalls the
/// primary.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// Maximum number of times that the rejoin backoff doubles, which caps it at about a minute.
const MAX_DOUBLINGS: u32 = 8;
/// The rejoin backoff resets after this long without a failure.
const BACKOFF_RESET: Duration = Duration::from_secs(120);
/// The interval for committing resync progress when there are no other changes.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The primary's in-memory state for one replica.
#[derive(Debug, Default)]
pub(super) struct Peer {
    hold: Option<IoHold>,
    /// Whether this reconciler marked the replica as joining and has not tried to connect to its export yet.
    is_invited: bool,
    /// Whether the replica has been a RAID member, or a join was attempted, since its last failure.
    is_tried: bool,
    failures: u32,
    failed_at: Duration,
}

#[derive(Debug, Clone, Copy)]
struct IoHold {
    since: Duration,
    /// Whether the replica's I/O is held because of a disk error. Writes lost in a failed flush would not be replayed.
    is_disk_error: bool,
    /// When this reconciler first saw the volume's status request or contain a new export of the replica.
    reconnecting_since: Option<Duration>,
}

impl Peer {
    /// Records whether the member's I/O is held (queued), and returns for how long. A hold on a connected member means
    /// a disk error, except during a reconnect, where the connection comes up before the hold is released.
    pub(super) fn track_hold(
        &mut self,
        member: Option<&RaidMember>,
        is_reconnecting: bool,
        now: Duration,
    ) -> Option<Duration> {
        self.is_tried |= member.is_some();
        let Some(member) = member.filter(|member| member.state == RaidMemberState::Held) else {
            self.hold = None;
            return None;
        };
        let new = IoHold { since: now, is_disk_error: false, reconnecting_since: None };
        let hold = self.hold.get_or_insert(new);
        hold.is_disk_error |= member.connected && !is_reconnecting;
        Some(now.saturating_sub(hold.since))
    }

    pub(super) fn begin_join(&mut self) {
        self.is_invited = false;
        self.is_tried = true;
    }

    /// Counts a join attempt since the last call as a failure, because the replica needs to rejoin again. Returns
    /// whether its rejoin backoff has elapsed.
    fn update_backoff(&mut self, now: Duration) -> bool {
        if std::mem::take(&mut self.is_tried) {
            let has_reset = now >= self.failed_at.saturating_add(BACKOFF_RESET);
            let earlier_failures = if has_reset { 0 } else { self.failures };
            self.failures = earlier_failures.saturating_add(1).min(MAX_DOUBLINGS + 1);
            self.failed_at = now;
        }
        let wait = INITIAL_BACKOFF.saturating_mul(1 << self.failures.saturating_sub(1));
        self.failures == 0 || now >= self.failed_at.saturating_add(wait)
    }
}

impl ReconcilePass<'_> {
    /// Drops the RAID members whose replicas are recorded as stale, reconciles the others, and rejoins the replicas
    /// that are not in the array.
    pub(super) fn reconcile_members(&mut self, open: &OpenVolume) {
        for (&id, member) in &open.raid_members {
            let is_in_sync = self.volume.status.in_sync.contains(&id);
            // The simulator injects these bugs to test itself.
            let early_release_bug =
                if is_in_sync { Bug::ReleaseBeforeCommit } else { Bug::ReleaseInDoubt };
            let is_held = member.state == RaidMemberState::Held;
            // Drop a member only after its join operation ends, unless its hold is blocking that operation.
            let can_drop = is_held || !self.is_being_joined(id);
            if (!self.is_in_sync_or_joining(id) && can_drop)
                || (is_held && planted_bugs::active(early_release_bug))
            {
                self.operations.io_holds.insert(0, IoHoldOperation::DropMember(id));
            }
            if !self.is_in_sync_or_joining(id) {
                continue;
            }
            if member.state == RaidMemberState::Damaged {
                self.discard_contents(id, open);
            } else if is_in_sync {
                self.reconcile_in_sync_member(id, member, open);
            } else {
                self.follow_join(id, member);
            }
        }
        let volume = self.volume;
        for replica in
            volume.spec.members().filter(|replica| !open.raid_members.contains_key(&replica.id))
        {
            if !volume.status.in_sync.contains(&replica.id) {
                self.rejoin(replica.id, open);
            } else if !planted_bugs::active(Bug::OthersStayInSync) {
                self.reconciler.self_fence("the volume was left partially closed");
            }
        }
    }

    /// Makes a damaged replica rejoin with a full resync. The mount that found the damage must end first, or it would
    /// count as a writer.
    fn discard_contents(&mut self, id: CopyId, open: &OpenVolume) {
        let has_source = self.count_others(id, open, &[RaidMemberState::InSync]) > 0;
        if has_source && self.reconciler.running_operation() != Some(&DiskOperation::Mount) {
            self.mark_stale(id);
            self.next_status.copy_mut(id).was_in_sync = false;
        }
    }

    fn is_being_joined(&self, id: CopyId) -> bool {
        match self.reconciler.running_operation() {
            Some(DiskOperation::Join { leg, .. } | DiskOperation::Seed(leg)) => *leg == id,
            Some(_) | None => false,
        }
    }

    /// The number of other replicas that stay in sync and whose RAID member is in one of these states.
    pub(super) fn count_others(
        &self,
        id: CopyId,
        open: &OpenVolume,
        states: &[RaidMemberState],
    ) -> usize {
        let others = self.others_in_sync(id);
        others
            .iter()
            .filter_map(|other| open.raid_members.get(other))
            .filter(|member| states.contains(&member.state))
            .count()
    }

    /// Handles a failure of an in-sync replica's RAID member: marks a broken one stale if enough others remain,
    /// self-fences if the last one has failed, and tries to reconnect a disconnected one.
    fn reconcile_in_sync_member(&mut self, id: CopyId, member: &RaidMember, open: &OpenVolume) {
        let hold = self.reconciler.session.peers.get(&id).and_then(|peer| peer.hold);
        let is_broken =
            member.state == RaidMemberState::Failed || hold.is_some_and(|hold| hold.is_disk_error);
        // A disconnected replica is preferable to a broken one, but not to another disconnected one.
        let usable_states: &[_] = if is_broken {
            &[RaidMemberState::InSync, RaidMemberState::Held]
        } else {
            &[RaidMemberState::InSync]
        };
        // Dropping below the minimum kills the pods, so a lost connection gets the time to heal first.
        let required = if is_broken { 1 } else { self.required_replicas() };
        let is_dispensable = self.count_others(id, open, usable_states) >= required
            || planted_bugs::active(Bug::LastCopyStale);
        match hold {
            _ if is_broken && is_dispensable => self.mark_stale(id),
            _ if member.state == RaidMemberState::Failed => {
                self.reconciler.self_fence("the volume's last in-sync replica has failed");
            }
            Some(hold) if !is_broken => {
                self.reconnect_or_mark_stale(id, member, hold, is_dispensable);
            }
            Some(_) | None => {}
        }
    }

    /// Handles an in-sync replica whose connection is lost and whose I/O is held (queued). Marks it stale if it is
    /// dispensable, unless the hold is so long that this node was probably the one cut off. Otherwise requests a new
    /// export by clearing the used one, and reconnects to it.
    fn reconnect_or_mark_stale(
        &mut self,
        id: CopyId,
        member: &RaidMember,
        mut hold: IoHold,
        is_dispensable: bool,
    ) {
        let timings = self.reconciler.timings;
        let now = self.now.monotonic;
        let export = self.volume.status.copy(id).offer.as_ref();
        let is_export_used =
            export.is_some_and(|export| Some(&export.name) == member.export_name.as_ref());
        if !is_export_used {
            hold.reconnecting_since.get_or_insert(now);
            self.reconciler.session.peers.entry(id).or_default().hold = Some(hold);
        }
        let should_reconnect = match hold.reconnecting_since {
            // An attempt that has begun gets its time to finish.
            Some(since) => now < since.saturating_add(timings.reconnect),
            // After a long hold, reconnecting is cheaper than a resync.
            None => now >= hold.since.saturating_add(timings.long_hold),
        };
        if is_dispensable && !should_reconnect {
            self.mark_stale(id);
        } else if is_export_used {
            self.next_status.copy_mut(id).offer = None;
        } else if let Some(export) = export {
            self.operations.io_holds.push(IoHoldOperation::Reconnect(id, export.clone()));
        }
    }

    /// Follows the resync of a joining replica: reports its progress, and marks it in sync on success or stale on
    /// failure.
    fn follow_join(&mut self, id: CopyId, member: &RaidMember) {
        let is_progress_due = self.now.monotonic
            >= self.reconciler.store.committed_at.saturating_add(PROGRESS_INTERVAL);
        match member.state {
            RaidMemberState::Held => self.mark_stale(id),
            _ if self.is_being_joined(id) => {}
            RaidMemberState::Failed | RaidMemberState::Damaged => self.mark_stale(id),
            _ if id == self.own_replica.id && self.observed.bytes.is_none() => self.mark_stale(id),
            RaidMemberState::Seeding { left_bytes } => {
                self.operations.disk.push(DiskOperation::Seed(id));
                if is_progress_due {
                    self.next_status.copy_mut(id).lag.bytes = Some(left_bytes);
                }
            }
            RaidMemberState::Syncing { left_bytes }
                if !planted_bugs::active(Bug::InSyncTooSoon) =>
            {
                if is_progress_due {
                    self.next_status.copy_mut(id).lag.bytes = Some(left_bytes);
                }
            }
            RaidMemberState::InSync | RaidMemberState::Syncing { .. } => {
                // The new replica may have replaced one that differed.
                if !self.next_status.copy(id).was_in_sync
                    && self.next_status.differing_bytes > Some(0)
                {
                    self.next_status.comparison = Some(ComparisonProgress::default());
                }
                self.next_status.in_sync.insert(id);
                let replica = self.next_status.copy_mut(id);
                replica.was_in_sync = true;
                replica.lag = CopyLag::default();
            }
        }
    }

    /// Rejoins a replica that is neither in sync nor a RAID member, in two passes: first commits that it is joining
    /// ("invites" it), then adds it to the array. A replica that is recorded as joining without such an invitation is
    /// marked stale again. It is recorded as mixed before it is added, but not while it waits for another replica.
    fn rejoin(&mut self, id: CopyId, open: &OpenVolume) {
        if self.is_being_joined(id)
            || self.reconciler.in_flight.io_hold == Some(IoHoldOperation::DropMember(id))
        {
            return;
        }
        let reported = self.volume.status.copy(id);
        let is_own = id == self.own_replica.id;
        let offer = if is_own { None } else { reported.offer.clone() };
        // The local replica needs its file, and a remote one an export (`offer`) to connect to.
        let is_available = if is_own { self.observed.bytes.is_some() } else { offer.is_some() };
        let can_join = is_available
            && reported.phase == Some(AllotmentPhase::Ready)
            && reported.bytes >= open.bytes
            && !self.is_detached(id);
        // Requires a slot for each replica, and none left over from a removed one.
        let has_slot = open.raid_slots == self.width(open)
            && open.raid_members.keys().all(|member_id| self.is_in_sync_or_joining(*member_id));
        let needs_full_resync = !reported.was_in_sync && !planted_bugs::active(Bug::PartialForNew);
        let may_join = needs_full_resync
            || !self.has_resyncing_member(open)
            || planted_bugs::active(Bug::JoinDuringResync);
        let is_next = may_join && (needs_full_resync || !self.is_another_about_to_join(id, open));
        let peer = self.reconciler.session.peers.entry(id).or_default();
        if !reported.lag.joining {
            peer.is_invited = peer.update_backoff(self.now.monotonic) && can_join;
            if peer.is_invited {
                let lag = &mut self.next_status.copy_mut(id).lag;
                lag.joining = true;
                lag.mixed |= is_next;
            }
        } else if !peer.is_invited || !can_join {
            self.mark_stale(id);
        } else if !reported.lag.mixed {
            self.next_status.copy_mut(id).lag.mixed = is_next;
        } else if has_slot && may_join {
            let join = DiskOperation::Join { leg: id, offer, whole: needs_full_resync };
            self.operations.disk.push(join);
        }
    }

    /// Whether another returning replica is added to the array first.
    fn is_another_about_to_join(&self, id: CopyId, open: &OpenVolume) -> bool {
        self.volume.spec.members().any(|other| {
            let status = self.next_status.copy(other.id);
            other.id != id
                && status.was_in_sync
                && status.lag.joining
                && status.lag.mixed
                && !open.raid_members.contains_key(&other.id)
        })
    }

    /// Whether the array may have a member with old data, from which md would read once a rejoining replica's dirty
    /// bits are merged.
    fn has_resyncing_member(&self, open: &OpenVolume) -> bool {
        open.raid_members.iter().any(|(id, member)| {
            !matches!(member.state, RaidMemberState::InSync | RaidMemberState::Seeding { .. })
                && !self.volume.status.in_sync.contains(id)
        })
    }

    /// The required number of RAID slots. Absent replicas need a slot too, because the kernel clears its dirty bitmap
    /// whenever all slots are filled.
    pub(super) fn width(&self, open: &OpenVolume) -> usize {
        let members = self.volume.spec.members();
        if planted_bugs::active(Bug::NoSlotsKept) {
            return members.filter(|replica| self.is_in_sync_or_joining(replica.id)).count();
        }
        members.count()
            + open.raid_members.keys().filter(|id| !self.volume.spec.is_member(**id)).count()
    }
}
