//! What a node remembers of one volume between two looks, and how a look is made.
//!
//! A look is a [`ReconcilePass`]: each part says what it would have done and what the record should be, and of that is begun what has a free
//! lane. All the rest is found again by the next look.

mod failover;
mod primary;
mod raid_members;
mod redundancy;
mod replica;
mod self_fencing;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use podium_types::Now;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::kinds::podium::replicated_volume::{
    CopyId, CopyOrder, CopySnapshot, ReplicatedVolume, ReplicatedVolumeStatus, SnapshotPhase,
};

use crate::interface::{
    ClusterView, DiskOperation, Identity, IoHoldOperation, MountRequest, ObservedVolume,
    OpenVolume, Plan, RaidMemberState, Record, StoreCall, Timings,
};
use crate::planted_bugs::{self, Bug};
use self_fencing::SelfFencing;

/// A writer looks at its gates this often. It adds to the stall of a copy that hangs, and is all that an idle volume costs.
const WATCH: Duration = Duration::from_millis(500);
/// While a leg is held or brought up to date, and before a call or the work on a gate is tried again.
const SOON: Duration = Duration::from_millis(200);
/// While something is amiss that the record will not tell the end of, such as a node that is away; before work is tried again.
const LATER: Duration = Duration::from_secs(2);
/// A copy at rest only looks whether its file is there.
const REST: Duration = Duration::from_secs(30);

/// One volume on one node; see the crate.
#[derive(Debug)]
pub struct VolumeReconciler {
    own: Identity,
    timings: Timings,
    store: Store,
    lanes: InFlight,
    file: File,
    session: Session,
    /// With the epoch in which it was first looked at.
    wish: Option<(MountRequest, Option<u64>)>,
    answer: Option<Result<(), String>>,
    /// A writer that has failed lets others try first.
    take_at: Duration,
    is_done: bool,
}

#[derive(Debug, Default)]
struct Store {
    /// Whether the store itself has answered once.
    has_answered: bool,
    /// The newest; none if the node has no copy.
    record: Option<Record>,
    /// The last commit on that record. It may be made at any time until there is a newer one, so it is repeated until then.
    pending: Option<ReplicatedVolumeStatus>,
    is_called: bool,
    /// It is to be read again.
    is_doubted: bool,
    call_at: Duration,
    committed_at: Duration,
}

#[derive(Debug, Default)]
struct InFlight {
    /// With the epoch in which it was begun.
    work: Option<(DiskOperation, u64)>,
    /// What has failed, and until when it is left alone.
    paused: Vec<(Discriminant<DiskOperation>, Duration)>,
    gate: Option<IoHoldOperation>,
    gate_at: Duration,
}

/// What this keeper has seen done to the file. That the kernel shows it does not say that it was done to the end.
#[derive(Debug, Default)]
struct File {
    /// It was made or enlarged for this size.
    sized_for: Option<u64>,
    is_erased: bool,
    /// It was fenced in this epoch, and not offered since.
    fenced_in: Option<u64>,
    /// It has an offer that nobody can have used, unless the record has changed since the revision on which that was told.
    fresh_offer: Option<Option<u64>>,
    snapshot: Option<CopySnapshot>,
    /// Why the last work on it has failed.
    trouble: String,
}

/// What counts only while the volume is open.
#[derive(Debug, Default)]
struct Session {
    peers: BTreeMap<CopyId, raid_members::Peer>,
    frost: primary::FreezeState,
    freeze_at: Duration,
    grown_to: u64,
    mount: redundancy::MountState,
    retreat: Option<SelfFencing>,
}

/// One look at a volume of which the node has a copy.
struct ReconcilePass<'a> {
    keeper: &'a mut VolumeReconciler,
    seen: &'a ObservedVolume,
    is_away: &'a dyn Fn(&str) -> bool,
    now: Now,
    revision: u64,
    volume: &'a ReplicatedVolume,
    me: &'a CopyOrder,
    /// What the record should be.
    next: ReplicatedVolumeStatus,
    todo: &'a mut PendingOperations,
}

/// What could be begun, the most urgent first. Each is right without those before it.
#[derive(Default)]
struct PendingOperations {
    works: Vec<DiskOperation>,
    gates: Vec<IoHoldOperation>,
}

impl VolumeReconciler {
    /// One that knows nothing yet.
    #[must_use]
    pub fn new(own: Identity, timings: Timings) -> Self {
        Self {
            own,
            timings,
            store: Store::default(),
            lanes: InFlight::default(),
            file: File::default(),
            session: Session::default(),
            wish: None,
            answer: None,
            take_at: Duration::ZERO,
            is_done: false,
        }
    }

    /// Replaces [`Timings::patience`], which depends on the cluster's eviction delay.
    pub fn set_patience(&mut self, patience: Duration) {
        self.timings.patience = patience;
    }

    /// What the node's own part of the state has of the volume, however old; `None` if it has nothing any more.
    pub fn hear(&mut self, record: Option<Record>) {
        match (record, &self.store.record) {
            (Some(record), Some(_)) => self.adopt(record),
            (Some(_) | None, _) => self.store.is_doubted = true,
        }
    }

    /// The end of a [`StoreCall`]: what the store had after it; `None` if the node has no copy of such a volume.
    pub fn answered(&mut self, record: Option<Record>, now: Duration) {
        (self.store.is_called, self.store.has_answered) = (false, true);
        if let Some(record) = record {
            self.adopt(record);
        } else {
            // What is forgotten here may be newer than this answer, which has no revision.
            self.store.is_doubted |= self.store.record.take().is_some();
            self.store.pending = None;
        }
        self.store.call_at =
            if self.store.pending.is_some() { now.saturating_add(LATER) } else { now };
    }

    /// The end of a [`StoreCall`] of which nothing is known.
    pub fn unanswered(&mut self, now: Duration) {
        (self.store.is_called, self.store.is_doubted) = (false, true);
        self.store.call_at = now.saturating_add(SOON);
    }

    /// The end of the [`DiskOperation`].
    pub fn worked(&mut self, outcome: Result<(), String>, now: Duration) {
        let Some((work, epoch)) = self.lanes.work.take() else { return };
        let is_done = outcome.is_ok();
        if !is_done && !matches!(work, DiskOperation::Join { .. } | DiskOperation::CopyOut { .. }) {
            let pause = if work == DiskOperation::Close { SOON } else { LATER };
            self.lanes.paused.push((discriminant(&work), now.saturating_add(pause)));
        }
        self.file.note(&work, epoch, &outcome);
        match (work, self.wish) {
            (DiskOperation::Mount, Some((MountRequest::Mount, _)))
                if self.session.retreat.is_none() =>
            {
                self.settle(outcome);
            }
            (DiskOperation::Unmount, Some((MountRequest::Unmount, _))) => self.settle(outcome),
            (DiskOperation::Grow(bytes), _) if is_done => self.session.grown_to = bytes,
            (DiskOperation::Freeze, _) if is_done => {
                self.session.frost = primary::FreezeState::Since(now)
            }
            (DiskOperation::Thaw | DiskOperation::Open { .. }, _) if is_done => {
                self.session.frost = primary::FreezeState::None;
            }
            (DiskOperation::Close, _) if !is_done => self.retreat("it could not be closed"),
            _ => {}
        }
    }

    /// The end of the [`IoHoldOperation`].
    pub fn gate_worked(&mut self, is_done: bool, now: Duration) {
        let Some(work) = self.lanes.gate.take() else { return };
        if !is_done {
            self.lanes.gate_at = now.saturating_add(SOON);
        } else if let Some(retreat) = &mut self.session.retreat {
            retreat.note(&work, now);
        }
    }

    /// Says what the pods ask for, until it is [answered](Self::answer) or replaced.
    pub fn wish(&mut self, wish: Option<MountRequest>) {
        if wish == Some(MountRequest::Unmount) {
            self.session.mount.cancel();
        }
        (self.wish, self.answer) = (wish.map(|wish| (wish, None)), None);
    }

    /// What has become of the wish, once. To be asked after each [`Self::plan`].
    pub fn answer(&mut self) -> Option<Result<(), String>> {
        self.answer.take()
    }

    /// Why a wish has no answer yet, for people.
    #[must_use]
    pub fn waits_for(&self) -> String {
        let volume = self.store.record.as_ref().map(|record| &record.volume);
        let own = volume.and_then(|it| Some((it, it.spec.copy_on(&self.own.node)?.id)));
        match own {
            _ if self.session.retreat.is_some() => "it is still being taken from its last pods",
            _ if !self.file.trouble.is_empty() => &self.file.trouble,
            Some((volume, _)) if volume.in_sync().next().is_none() => "no copy is in sync",
            Some((volume, me)) if !volume.is_in_sync(me) => "this node's copy is not in sync yet",
            Some((volume, _))
                if self.store.pending.is_none() && self.session.mount.is_waiting() =>
            {
                return redundancy::describe_wait(volume);
            }
            Some(_) if self.store.pending.is_none() => "its copies do not answer",
            Some(_) | None => "the store does not answer",
        }
        .to_owned()
    }

    /// Whether the node has nothing to do with the volume any more, as of the last [`Self::plan`].
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// What is to be begun now. `seen` was observed after the end of all that the keeper has been told the end of.
    pub fn plan(&mut self, seen: &ObservedVolume, around: ClusterView<'_>, now: Now) -> Plan {
        let ClusterView { is_cut_off, is_away } = around;
        let (mut todo, at) = (PendingOperations::default(), now.monotonic);
        self.lanes.paused.retain(|(_, until)| *until > at);
        self.watch(seen, is_cut_off, at);
        let record = self.store.record.clone();
        let own =
            record.as_ref().and_then(|it| Some((it, it.volume.spec.copy_on(&self.own.node)?)));
        let mut commit = None;
        if let Some((Record { revision, volume }, me)) = own {
            let (revision, next, todo) = (*revision, volume.status.clone(), &mut todo);
            let round = ReconcilePass {
                keeper: self,
                seen,
                is_away,
                now,
                revision,
                volume,
                me,
                next,
                todo,
            };
            commit = Some(round.run()).filter(|next| *next != volume.status);
        } else if self.store.has_answered {
            self.leave(seen, &mut todo);
        }
        self.tend(seen, at, &mut todo);
        let is_idle = todo.works.is_empty() && self.lanes.work.is_none() && self.wish.is_none();
        self.is_done = self.store.is_certain() && own.is_none() && seen.open.is_none() && is_idle;
        Plan {
            call: self.begin_call(commit, at),
            work: self.begin_work(todo.works),
            gate: self.begin_gate(todo.gates, at),
            pause: self.pause(seen.open.as_ref(), is_idle),
        }
    }

    fn adopt(&mut self, record: Record) {
        let known = self.store.record.as_ref().map(|it| it.revision);
        let goes_back = planted_bugs::active(Bug::RecordGoesBack) && known != Some(record.revision);
        if known.is_none_or(|known| known < record.revision) || goes_back {
            (self.store.record, self.store.pending) = (Some(record), None);
            self.store.call_at = Duration::ZERO;
        }
    }

    fn settle(&mut self, outcome: Result<(), String>) {
        (self.wish, self.answer) = (None, Some(outcome));
    }

    fn wishes(&self, wish: MountRequest) -> bool {
        self.wish.is_some_and(|(it, _)| it == wish)
    }

    fn work(&self) -> Option<&DiskOperation> {
        self.lanes.work.as_ref().map(|(work, _)| work)
    }

    fn paused_until(&self, work: &DiskOperation) -> Option<Duration> {
        self.lanes.paused.iter().find(|(kind, _)| *kind == discriminant(work)).map(|it| it.1)
    }

    /// The node has no copy. Its file stays: bytes are erased by an order alone.
    fn leave(&mut self, seen: &ObservedVolume, todo: &mut PendingOperations) {
        if seen.open.is_some() {
            self.retreat("this node has no copy of it any more");
        } else if seen.offer.is_some() {
            todo.works.push(DiskOperation::Fence);
        }
        if self.wishes(MountRequest::Mount) && self.store.is_certain() {
            self.settle(Err("this node has no copy of it".to_owned()));
        }
        if seen.open.is_none() {
            self.file = File::default();
        }
    }

    /// What needs no record, so that it goes on without the store.
    fn tend(&mut self, seen: &ObservedVolume, now: Duration, todo: &mut PendingOperations) {
        let is_mounted = seen.open.as_ref().is_some_and(|open| open.mounted);
        if let Some(retreat) = &mut self.session.retreat {
            *todo = retreat.next(now);
            if self.session.frost != primary::FreezeState::None && !todo.works.is_empty() {
                todo.works.insert(0, DiskOperation::Thaw);
            }
        } else if is_mounted && self.wish.is_some() {
            todo.works.insert(
                0,
                if self.wishes(MountRequest::Mount) {
                    DiskOperation::Mount
                } else {
                    DiskOperation::Unmount
                },
            );
        } else if self.wishes(MountRequest::Unmount) && self.work() != Some(&DiskOperation::Mount) {
            self.settle(Ok(()));
        }
    }

    fn begin_call(
        &mut self,
        commit: Option<ReplicatedVolumeStatus>,
        now: Duration,
    ) -> Option<StoreCall> {
        let store = &mut self.store;
        if store.is_called || now < store.call_at {
            return None;
        }
        store.pending = commit.or(store.pending.take());
        let call = match (&store.record, &store.pending) {
            (Some(record), Some(status)) => {
                store.committed_at = now;
                if let Some(told_on @ None) = &mut self.file.fresh_offer {
                    *told_on = Some(record.revision);
                }
                StoreCall::Commit(record.clone(), status.clone())
            }
            _ if !store.has_answered || store.is_doubted => StoreCall::Read,
            _ => return None,
        };
        (store.is_called, store.is_doubted) = (true, false);
        Some(call)
    }

    fn begin_work(&mut self, mut works: Vec<DiskOperation>) -> Option<DiskOperation> {
        // Seeding always has a next step, and would starve the work behind it.
        works.sort_by_key(|work| matches!(work, DiskOperation::Seed(_)));
        // Whatever else is done to a frozen file system would keep it so, or wait for it.
        let is_frozen = matches!(self.session.frost, primary::FreezeState::Since(_));
        let may = |work: &DiskOperation| {
            self.paused_until(work).is_none() && (!is_frozen || *work == DiskOperation::Thaw)
        };
        let work = works.into_iter().find(|work| self.lanes.work.is_none() && may(work))?;
        match &work {
            DiskOperation::Offer => (self.file.fenced_in, self.file.fresh_offer) = (None, None),
            DiskOperation::Join { leg, .. } => {
                self.session.peers.entry(*leg).or_default().begin_join()
            }
            DiskOperation::Freeze | DiskOperation::Thaw => {
                self.session.frost = primary::FreezeState::Unknown
            }
            _ => {}
        }
        let epoch = self.store.record.as_ref().map_or(0, |it| it.volume.status.epoch);
        self.lanes.work = Some((work.clone(), epoch));
        Some(work)
    }

    fn begin_gate(
        &mut self,
        gates: Vec<IoHoldOperation>,
        now: Duration,
    ) -> Option<IoHoldOperation> {
        let is_free = self.lanes.gate.is_none() && now >= self.lanes.gate_at;
        let work = gates.into_iter().next().filter(|_| is_free)?;
        self.lanes.gate = Some(work.clone());
        Some(work)
    }

    fn pause(&self, open: Option<&OpenVolume>, is_idle: bool) -> Duration {
        let store = &self.store;
        let calls = store.pending.is_some() || !store.is_certain();
        let is_calm =
            |open: &OpenVolume| open.legs.values().all(|it| it.state == RaidMemberState::InSync);
        let is_whole = |record: &Record| {
            let volume = &record.volume;
            volume.in_sync().count() == volume.spec.members().count()
                && volume.spec.snapshot.is_none()
                && volume.status.bytes >= volume.spec.bytes
        };
        match open {
            _ if calls || self.wish.is_some() || self.session.retreat.is_some() => SOON,
            Some(open) if is_calm(open) => WATCH,
            Some(_) => SOON,
            None if is_idle && store.record.as_ref().is_none_or(is_whole) => REST,
            None => LATER,
        }
    }
}

impl Store {
    fn is_certain(&self) -> bool {
        self.has_answered && !self.is_doubted && !self.is_called
    }
}

impl File {
    fn note(&mut self, work: &DiskOperation, epoch: u64, outcome: &Result<(), String>) {
        match (work, outcome) {
            (DiskOperation::CopyOut { name, .. }, _) => {
                let phase =
                    outcome.as_ref().map_or(SnapshotPhase::Failed, |()| SnapshotPhase::Taken);
                let message = outcome.clone().err().unwrap_or_default();
                self.snapshot = Some(CopySnapshot { name: name.clone(), phase, message });
                return;
            }
            // A file that was there already is left at its size.
            (DiskOperation::Make { .. }, Ok(())) => {
                (self.sized_for, self.is_erased) = (Some(0), false)
            }
            (DiskOperation::Enlarge(bytes), Ok(())) => self.sized_for = Some(*bytes),
            (DiskOperation::Erase, Ok(())) => (self.sized_for, self.is_erased) = (None, true),
            (DiskOperation::Offer, Ok(())) => self.fresh_offer = Some(None),
            (DiskOperation::Fence, Ok(())) => {
                (self.fenced_in, self.fresh_offer) = (Some(epoch), None)
            }
            (DiskOperation::Open { .. } | DiskOperation::Grow(_), _) => {}
            (
                DiskOperation::Make { .. }
                | DiskOperation::Enlarge(_)
                | DiskOperation::Erase
                | DiskOperation::Offer
                | DiskOperation::Fence,
                _,
            ) => {}
            _ => return,
        }
        self.trouble = outcome.clone().err().unwrap_or_default();
    }
}

impl ReconcilePass<'_> {
    /// Gives what the record should be.
    fn run(mut self) -> ReplicatedVolumeStatus {
        self.check_wish();
        match &self.seen.open {
            Some(open) => self.write(open),
            None => self.take(),
        }
        self.keep_copy();
        let (spec, next) = (&self.volume.spec, &mut self.next);
        if *next != self.volume.status {
            next.copies.retain(|it| spec.copy(it.id).is_some());
            next.in_sync.retain(|id| spec.is_member(*id));
        }
        self.next
    }

    /// Pods were let wish for the volume at some moment. Whoever has taken it for pods since was let later.
    fn check_wish(&mut self) {
        let status = &self.volume.status;
        let Some((MountRequest::Mount, since)) = &mut self.keeper.wish else { return };
        let is_later = status.epoch > *since.get_or_insert(status.epoch);
        let is_writer = status.writer == Some(self.me.id);
        if is_later && status.serving && !is_writer {
            self.keeper.settle(Err("another node has taken it meanwhile".to_owned()));
        } else if !self.volume.spec.is_member(self.me.id) && !is_writer {
            self.keeper.settle(Err("this node's copy is being erased".to_owned()));
        }
    }

    /// Whether pods have the volume here, or wait for it.
    fn is_wanted(&self) -> bool {
        let is_mounted = self.seen.open.as_ref().is_some_and(|open| open.mounted);
        let has_pods = is_mounted && self.keeper.session.retreat.is_none();
        has_pods
            || self.keeper.wishes(MountRequest::Mount)
            || self.keeper.work() == Some(&DiskOperation::Mount)
    }

    /// Whether the record says, or may come to say without another commit being decided, that a copy is in sync.
    fn counts(&self, id: CopyId) -> bool {
        let status = &self.volume.status;
        self.volume.spec.is_member(id)
            && (status.in_sync.contains(&id) || status.copy(id).lag.joining)
    }

    /// The other copies that are in sync, and stay so by this round's commit.
    fn others_in_sync(&self, id: CopyId) -> BTreeSet<CopyId> {
        let all = self.volume.in_sync().map(|it| it.id);
        all.filter(|other| *other != id && self.next.in_sync.contains(other)).collect()
    }

    /// Its offer goes with that: a connection that was given up may still bring writes, so none is made to the same offer again.
    fn call_stale(&mut self, id: CopyId) {
        let was_in_sync = self.next.in_sync.remove(&id);
        let Some(copy) = self.next.copies.iter_mut().find(|it| it.id == id) else { return };
        (copy.offer, copy.lag.joining, copy.lag.bytes) = (None, false, None);
        if was_in_sync {
            copy.lag.since = Some(Time(self.now.wall));
        }
    }

    /// The name of the snapshot that is ordered of a copy, and has neither been taken nor failed.
    fn snapshot_due(&self, id: CopyId) -> Option<&str> {
        let order = self.volume.spec.snapshot.as_ref().filter(|order| order.copy == id)?;
        let kept = self.keeper.file.snapshot.as_ref().filter(|_| id == self.me.id);
        let mut known = kept.into_iter().chain(&self.volume.status.copy(id).snapshot);
        let is_over = known.any(|it| it.name == order.name && it.phase != SnapshotPhase::Detached);
        (!is_over && self.volume.spec.is_member(id)).then_some(&order.name)
    }

    /// Whether a copy is to stay as the writer has left it.
    fn is_detached(&self, id: CopyId) -> bool {
        let said = self.volume.status.copy(id).snapshot.as_ref();
        said.is_some_and(|it| self.snapshot_due(id) == Some(&it.name))
    }
}
