//! Replicated volume reconciler: the state kept between reconcile passes, and the structure of a pass.
//!
//! In a [`ReconcilePass`], each submodule proposes operations and status changes. An operation starts only if none of its kind is in
//! flight; the next pass derives the rest again.

mod failover;
mod hung_disk;
mod primary;
mod raid_members;
mod redundancy;
mod replica;
mod rollback;
mod self_fencing;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use podium_types::Now;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::kinds::podium::replicated_volume::rollback::ReplicaHistory;
use podium_types::kinds::podium::replicated_volume::{
    CopyId, CopyOrder, CopySnapshot, ReplicatedVolume, ReplicatedVolumeStatus, SnapshotPhase,
};

use crate::interface::{
    ClusterView, DiskOperation, Identity, IoHoldOperation, MountRequest, ObservedVolume,
    OpenVolume, Plan, RaidMemberState, Record, StoreCall, Timings,
};
use crate::planted_bugs::{self, Bug};
use self_fencing::SelfFencing;

/// The interval at which the primary checks for I/O that is held (queued) for a failed replica. It adds to the stall caused by a hung
/// replica, and is an idle volume's only cost.
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The poll interval while a RAID member is resyncing or its I/O is held (queued), and the retry delay for store calls and I/O hold
/// operations.
const SHORT_INTERVAL: Duration = Duration::from_millis(200);
/// The poll interval for problems that can end without a change to the ReplicatedVolume, such as a node being down. Also the retry delay
/// for disk operations.
const LONG_INTERVAL: Duration = Duration::from_secs(2);
/// The poll interval of an idle replica, which only checks that its file exists.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// The state machine for one volume on one node. The crate documentation lists its rules.
#[derive(Debug)]
pub struct VolumeReconciler {
    own: Identity,
    timings: Timings,
    store: Store,
    history: Option<ReplicaHistory>,
    in_flight: InFlight,
    file: File,
    session: Session,
    /// The pending mount request, with the volume's epoch at the time it was first processed.
    request: Option<(MountRequest, Option<u64>)>,
    answer: Option<Result<(), String>>,
    /// The earliest time at which this node may become the primary. A failed primary lets other nodes try first.
    takeover_at: Duration,
    is_done: bool,
}

#[derive(Debug, Default)]
struct Store {
    /// True once a call to the store, bypassing the node's cache, has succeeded.
    has_answered: bool,
    /// The newest known revision of the ReplicatedVolume. `None` if the node has no replica.
    record: Option<Record>,
    /// The last status update attempted against `record`. The store may still apply it until a newer revision exists, so it is retried
    /// until then.
    pending: Option<ReplicatedVolumeStatus>,
    is_called: bool,
    /// True if the ReplicatedVolume must be read from the store again.
    needs_read: bool,
    call_at: Duration,
    committed_at: Duration,
}

#[derive(Debug, Default)]
struct InFlight {
    /// The running disk operation, with the epoch in which it started.
    work: Option<(DiskOperation, u64)>,
    /// The kinds of disk operation that have failed, each with the time at which its backoff ends.
    paused: Vec<(Discriminant<DiskOperation>, Duration)>,
    io_hold: Option<IoHoldOperation>,
    io_hold_retry_at: Duration,
}

/// Operations on the replica file that this reconciler saw complete. Kernel state alone does not prove completion.
#[derive(Debug, Default)]
struct File {
    /// The size for which the file was created or expanded.
    sized_for: Option<u64>,
    reservation: Reservation,
    is_erased: bool,
    /// The epoch in which the replica was fenced, if it has not been exported since.
    fenced_in: Option<u64>,
    /// Set while the replica's export is known to be unused. The inner value is the revision at which the export was published, if it was;
    /// after any later revision it may have been used.
    fresh_offer: Option<Option<u64>>,
    snapshot: Option<CopySnapshot>,
    /// The error of the last operation on the file.
    last_error: String,
}

/// The result of the last [`DiskOperation::Reserve`].
#[derive(Debug, Default, PartialEq, Eq)]
enum Reservation {
    #[default]
    Unknown,
    Made(Option<u64>),
    Failed,
}

/// State that is valid only while the volume is open.
#[derive(Debug, Default)]
struct Session {
    peers: BTreeMap<CopyId, raid_members::Peer>,
    freeze_state: primary::FreezeState,
    freeze_at: Duration,
    grown_to: u64,
    mount: redundancy::MountState,
    self_fence: Option<SelfFencing>,
    local_disk: hung_disk::StallTimer,
}

/// One reconcile pass over a volume that has a replica on this node.
struct ReconcilePass<'a> {
    reconciler: &'a mut VolumeReconciler,
    seen: &'a ObservedVolume,
    is_away: &'a dyn Fn(&str) -> bool,
    now: Now,
    revision: u64,
    volume: &'a ReplicatedVolume,
    me: &'a CopyOrder,
    /// The desired status.
    next: ReplicatedVolumeStatus,
    todo: &'a mut PendingOperations,
}

/// Candidate operations, most urgent first. Each is safe to run without the preceding ones.
#[derive(Default)]
struct PendingOperations {
    works: Vec<DiskOperation>,
    io_holds: Vec<IoHoldOperation>,
}

impl VolumeReconciler {
    #[must_use]
    pub fn new(own: Identity, timings: Timings) -> Self {
        Self {
            own,
            timings,
            store: Store::default(),
            history: None,
            in_flight: InFlight::default(),
            file: File::default(),
            session: Session::default(),
            request: None,
            answer: None,
            takeover_at: Duration::ZERO,
            is_done: false,
        }
    }

    /// Sets [`Timings::patience`], which depends on how long the cluster waits before it evicts the pods of an unreachable node.
    pub fn set_patience(&mut self, patience: Duration) {
        self.timings.patience = patience;
    }

    /// Supplies the volume from the node's cache, which may be stale; `None` if it is no longer cached.
    pub fn observe_cached(&mut self, record: Option<Record>) {
        match (record, &self.store.record) {
            (Some(record), Some(_)) => self.adopt(record),
            (Some(_) | None, _) => self.store.needs_read = true,
        }
    }

    /// Reports that a [`StoreCall`] completed. `record` is the resulting volume, or `None` if the node has no replica of it.
    pub fn store_call_completed(&mut self, record: Option<Record>, now: Duration) {
        (self.store.is_called, self.store.has_answered) = (false, true);
        if let Some(record) = record {
            self.adopt(record);
        } else {
            // The discarded record may be newer than this response, which has no revision.
            self.store.needs_read |= self.store.record.take().is_some();
            self.store.pending = None;
        }
        self.store.call_at =
            if self.store.pending.is_some() { now.saturating_add(LONG_INTERVAL) } else { now };
    }

    /// Reports that a [`StoreCall`] ended with an unknown outcome.
    pub fn store_call_failed(&mut self, now: Duration) {
        (self.store.is_called, self.store.needs_read) = (false, true);
        self.store.call_at = now.saturating_add(SHORT_INTERVAL);
    }

    /// Reports that the running [`DiskOperation`] completed.
    pub fn disk_operation_completed(&mut self, outcome: Result<(), String>, now: Duration) {
        let Some((work, epoch)) = self.in_flight.work.take() else { return };
        let is_done = outcome.is_ok();
        if !is_done && !matches!(work, DiskOperation::Join { .. } | DiskOperation::CopyOut { .. }) {
            let pause = if work == DiskOperation::Close { SHORT_INTERVAL } else { LONG_INTERVAL };
            self.in_flight.paused.push((discriminant(&work), now.saturating_add(pause)));
        }
        self.file.note(&work, epoch, &outcome);
        match (work, self.request) {
            (DiskOperation::Mount, Some((MountRequest::Mount, _)))
                if self.session.self_fence.is_none() =>
            {
                self.settle(outcome);
            }
            (DiskOperation::Unmount, Some((MountRequest::Unmount, _))) => self.settle(outcome),
            (DiskOperation::Grow(bytes), _) if is_done => self.session.grown_to = bytes,
            (DiskOperation::Freeze, _) if is_done => {
                self.session.freeze_state = primary::FreezeState::Since(now);
            }
            (DiskOperation::Thaw | DiskOperation::Open { .. }, _) if is_done => {
                self.session.freeze_state = primary::FreezeState::None;
            }
            (DiskOperation::Close, _) if !is_done => {
                self.self_fence("the volume could not be closed");
            }
            _ => {}
        }
    }

    /// Reports that the running [`IoHoldOperation`] completed.
    pub fn io_hold_operation_completed(&mut self, is_done: bool, now: Duration) {
        let Some(work) = self.in_flight.io_hold.take() else { return };
        if !is_done {
            self.in_flight.io_hold_retry_at = now.saturating_add(SHORT_INTERVAL);
        } else if let Some(self_fence) = &mut self.session.self_fence {
            self_fence.note(&work, now);
        }
    }

    /// Sets the mount request, which stays pending until it is [answered](Self::answer) or replaced.
    pub fn request(&mut self, request: Option<MountRequest>) {
        if request == Some(MountRequest::Unmount) {
            self.session.mount.cancel();
        }
        (self.request, self.answer) = (request.map(|request| (request, None)), None);
    }

    /// Takes the result of the mount request, if any. Call after each [`Self::plan`].
    pub fn answer(&mut self) -> Option<Result<(), String>> {
        self.answer.take()
    }

    /// Returns a human-readable reason why the request is still pending.
    #[must_use]
    pub fn wait_reason(&self) -> String {
        let volume = self.store.record.as_ref().map(|record| &record.volume);
        let own = volume.and_then(|it| Some((it, it.spec.copy_on(&self.own.node)?.id)));
        if let Some(reason) = volume.and_then(|volume| volume.describe_suspension()) {
            return reason;
        }
        match own {
            _ if self.session.self_fence.is_some() => {
                "the volume is still being taken away from the pods that used it before"
            }
            _ if !self.file.last_error.is_empty() => &self.file.last_error,
            Some((volume, _)) if volume.in_sync().next().is_none() => {
                "no replica of the volume is in sync"
            }
            Some((volume, me)) if !volume.is_in_sync(me) => {
                "this node's replica is not in sync yet"
            }
            Some((volume, _))
                if self.store.pending.is_none() && self.session.mount.is_waiting() =>
            {
                return redundancy::describe_wait(volume);
            }
            Some(_) if self.store.pending.is_none() => "the volume's replicas are not responding",
            Some(_) | None => "the cluster store is not responding",
        }
        .to_owned()
    }

    /// Returns whether the node is no longer involved with the volume, as of the last [`Self::plan`].
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// Returns the operations to start. `seen` must have been observed after every completion reported so far.
    pub fn plan(&mut self, seen: &ObservedVolume, around: ClusterView<'_>, now: Now) -> Plan {
        let ClusterView { is_partitioned: is_cut_off, is_down: is_away } = around;
        let (mut todo, at) = (PendingOperations::default(), now.monotonic);
        self.in_flight.paused.retain(|(_, until)| *until > at);
        self.watch(seen, is_cut_off, at);
        let record = self.store.record.clone();
        let own =
            record.as_ref().and_then(|it| Some((it, it.volume.spec.copy_on(&self.own.node)?)));
        let mut commit = None;
        if let Some((record, me)) = own.filter(|(record, _)| self.is_suspended(&record.volume)) {
            commit = self.suspend(&record.volume, me.id, seen, &mut todo);
        } else if let Some((Record { revision, volume }, me)) = own {
            let (revision, next, todo) = (*revision, volume.status.clone(), &mut todo);
            let round = ReconcilePass {
                reconciler: self,
                seen,
                is_away,
                now,
                revision,
                volume,
                me,
                next,
                todo,
            };
            let changed = Some(round.run()).filter(|next| *next != volume.status);
            commit = changed.map(|next| self.raise_sequence(next, me.id));
        } else if self.store.has_answered {
            self.leave(seen, &mut todo);
        }
        self.plan_local(seen, at, &mut todo);
        let is_idle =
            todo.works.is_empty() && self.in_flight.work.is_none() && self.request.is_none();
        self.is_done = self.store.is_certain() && own.is_none() && seen.open.is_none() && is_idle;
        Plan {
            call: self.begin_call(commit, at),
            work: self.begin_work(todo.works),
            io_hold: self.begin_io_hold_operation(todo.io_holds, at),
            pause: self.pause(seen.open.as_ref(), is_idle),
        }
    }

    fn adopt(&mut self, record: Record) {
        let known = self.store.record.as_ref().map(|it| it.revision);
        let goes_back = planted_bugs::active(Bug::RecordGoesBack) && known != Some(record.revision);
        if known.is_none_or(|known| known < record.revision) || goes_back {
            if let Some(own) = record.volume.spec.copy_on(&self.own.node) {
                let saved = self.history.take().filter(|_| !goes_back);
                self.history =
                    Some(ReplicaHistory::advance(saved, &record.volume, record.revision, own));
            }
            (self.store.record, self.store.pending) = (Some(record), None);
            self.store.call_at = Duration::ZERO;
        }
    }

    fn settle(&mut self, outcome: Result<(), String>) {
        (self.request, self.answer) = (None, Some(outcome));
    }

    fn is_requested(&self, request: MountRequest) -> bool {
        self.request.is_some_and(|(it, _)| it == request)
    }

    fn work(&self) -> Option<&DiskOperation> {
        self.in_flight.work.as_ref().map(|(work, _)| work)
    }

    fn paused_until(&self, work: &DiskOperation) -> Option<Duration> {
        self.in_flight.paused.iter().find(|(kind, _)| *kind == discriminant(work)).map(|it| it.1)
    }

    /// Handles a volume that has no replica on this node. An existing replica file is kept: data is erased only on explicit request.
    fn leave(&mut self, seen: &ObservedVolume, todo: &mut PendingOperations) {
        if seen.open.is_some() {
            self.self_fence("this node no longer has a replica of the volume");
        } else if seen.offer.is_some() {
            todo.works.push(DiskOperation::Fence);
        }
        if self.is_requested(MountRequest::Mount) && self.store.is_certain() {
            self.settle(Err("this node has no replica of the volume".to_owned()));
        }
        if seen.open.is_none() {
            self.file = File::default();
        }
    }

    /// Plans the work that does not depend on the ReplicatedVolume object, so that it continues while the store is unavailable.
    fn plan_local(&mut self, seen: &ObservedVolume, now: Duration, todo: &mut PendingOperations) {
        let is_mounted = seen.open.as_ref().is_some_and(|open| open.mounted);
        if let Some(self_fence) = &mut self.session.self_fence {
            *todo = self_fence.next(now);
            if self.session.freeze_state != primary::FreezeState::None && !todo.works.is_empty() {
                todo.works.insert(0, DiskOperation::Thaw);
            }
        } else if is_mounted && self.request.is_some() {
            todo.works.insert(
                0,
                if self.is_requested(MountRequest::Mount) {
                    DiskOperation::Mount
                } else {
                    DiskOperation::Unmount
                },
            );
        } else if self.is_requested(MountRequest::Unmount)
            && self.work() != Some(&DiskOperation::Mount)
        {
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
                if let Some(published_at @ None) = &mut self.file.fresh_offer {
                    *published_at = Some(record.revision);
                }
                StoreCall::Commit(record.clone(), status.clone())
            }
            _ if !store.has_answered || store.needs_read => StoreCall::Read,
            _ => return None,
        };
        (store.is_called, store.needs_read) = (true, false);
        Some(call)
    }

    fn begin_work(&mut self, mut works: Vec<DiskOperation>) -> Option<DiskOperation> {
        // Seeding always has a next step, and would starve the work behind it.
        works.sort_by_key(|work| matches!(work, DiskOperation::Seed(_)));
        // Any other operation on a frozen filesystem would prolong the freeze or block on it.
        let is_frozen = matches!(self.session.freeze_state, primary::FreezeState::Since(_));
        let may = |work: &DiskOperation| {
            self.paused_until(work).is_none() && (!is_frozen || *work == DiskOperation::Thaw)
        };
        let work = works.into_iter().find(|work| self.in_flight.work.is_none() && may(work))?;
        match &work {
            DiskOperation::Offer => (self.file.fenced_in, self.file.fresh_offer) = (None, None),
            DiskOperation::Join { leg, .. } => {
                self.session.peers.entry(*leg).or_default().begin_join();
            }
            DiskOperation::Freeze | DiskOperation::Thaw => {
                self.session.freeze_state = primary::FreezeState::Unknown;
            }
            _ => {}
        }
        let epoch = self.store.record.as_ref().map_or(0, |it| it.volume.status.epoch);
        self.in_flight.work = Some((work.clone(), epoch));
        Some(work)
    }

    fn begin_io_hold_operation(
        &mut self,
        io_holds: Vec<IoHoldOperation>,
        now: Duration,
    ) -> Option<IoHoldOperation> {
        let is_free = self.in_flight.io_hold.is_none() && now >= self.in_flight.io_hold_retry_at;
        let work = io_holds.into_iter().next().filter(|_| is_free)?;
        self.in_flight.io_hold = Some(work.clone());
        Some(work)
    }

    fn pause(&self, open: Option<&OpenVolume>, is_idle: bool) -> Duration {
        let store = &self.store;
        let calls = store.pending.is_some() || !store.is_certain();
        let is_calm = |open: &OpenVolume| {
            open.raid_members.values().all(|it| it.state == RaidMemberState::InSync)
        };
        let is_whole = |record: &Record| {
            let volume = &record.volume;
            volume.in_sync().count() == volume.spec.members().count()
                && volume.spec.snapshot.is_none()
                && volume.status.bytes >= volume.spec.bytes
        };
        match open {
            _ if calls || self.request.is_some() || self.session.self_fence.is_some() => {
                SHORT_INTERVAL
            }
            Some(open) if is_calm(open) => HOLD_POLL_INTERVAL,
            Some(_) => SHORT_INTERVAL,
            None if is_idle && store.record.as_ref().is_none_or(is_whole) => IDLE_INTERVAL,
            None => LONG_INTERVAL,
        }
    }
}

impl Store {
    fn is_certain(&self) -> bool {
        self.has_answered && !self.needs_read && !self.is_called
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
            // An existing file keeps its size.
            (DiskOperation::Make { .. }, Ok(())) => {
                (self.sized_for, self.is_erased) = (Some(0), false);
                self.reservation = Reservation::Unknown;
            }
            (DiskOperation::Enlarge(bytes), Ok(())) => {
                self.sized_for = Some(*bytes);
                self.reservation = Reservation::Made(None);
            }
            (DiskOperation::Reserve(bytes), Ok(())) => self.reservation = Reservation::Made(*bytes),
            (DiskOperation::Reserve(_), Err(_)) => self.reservation = Reservation::Failed,
            (DiskOperation::Erase, Ok(())) => (self.sized_for, self.is_erased) = (None, true),
            (DiskOperation::Offer, Ok(())) => self.fresh_offer = Some(None),
            (DiskOperation::Fence, Ok(())) => {
                (self.fenced_in, self.fresh_offer) = (Some(epoch), None);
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
        self.last_error = outcome.clone().err().unwrap_or_default();
    }
}

impl ReconcilePass<'_> {
    /// Runs the pass and returns the desired status.
    fn run(mut self) -> ReplicatedVolumeStatus {
        self.check_request();
        self.handle_hung_disk();
        match &self.seen.open {
            Some(open) => self.write(open),
            None => self.take(),
        }
        self.reconcile_replica();
        let (spec, next) = (&self.volume.spec, &mut self.next);
        if *next != self.volume.status {
            next.copies.retain(|it| spec.copy(it.id).is_some());
            next.in_sync.retain(|id| spec.is_member(*id));
        }
        self.next
    }

    /// Fails an outdated mount request. If another node has since taken over the volume for its pods, that node was authorized more
    /// recently.
    fn check_request(&mut self) {
        let status = &self.volume.status;
        let Some((MountRequest::Mount, since)) = &mut self.reconciler.request else { return };
        let is_later = status.epoch > *since.get_or_insert(status.epoch);
        let is_writer = status.writer == Some(self.me.id);
        if is_later && status.serving && !is_writer {
            self.reconciler
                .settle(Err("another node has taken over the volume since the request".to_owned()));
        } else if !self.volume.spec.is_member(self.me.id) && !is_writer {
            self.reconciler.settle(Err("this node's replica is being erased".to_owned()));
        }
    }

    /// Returns whether local pods use the volume or wait for it.
    fn is_wanted(&self) -> bool {
        let is_mounted = self.seen.open.as_ref().is_some_and(|open| open.mounted);
        let has_pods = is_mounted && self.reconciler.session.self_fence.is_none();
        has_pods
            || self.reconciler.is_requested(MountRequest::Mount)
            || self.reconciler.work() == Some(&DiskOperation::Mount)
    }

    /// Returns whether a replica is recorded as in sync, or could become so through a commit that was already issued.
    fn counts(&self, id: CopyId) -> bool {
        let status = &self.volume.status;
        self.volume.spec.is_member(id)
            && (status.in_sync.contains(&id) || status.copy(id).lag.joining)
    }

    /// The other replicas that are in sync and remain so after this pass's commit.
    fn others_in_sync(&self, id: CopyId) -> BTreeSet<CopyId> {
        let all = self.volume.in_sync().map(|it| it.id);
        all.filter(|other| *other != id && self.next.in_sync.contains(other)).collect()
    }

    /// Marks a replica stale and clears its export. An abandoned connection may still deliver writes, so an export is never reused.
    fn mark_stale(&mut self, id: CopyId) {
        let was_in_sync = self.next.in_sync.remove(&id);
        let Some(copy) = self.next.copies.iter_mut().find(|it| it.id == id) else { return };
        (copy.offer, copy.lag.joining, copy.lag.bytes) = (None, false, None);
        if was_in_sync {
            copy.lag.since = Some(Time(self.now.wall));
        }
    }

    /// The name of the snapshot requested from a replica, unless it has completed or failed.
    fn snapshot_due(&self, id: CopyId) -> Option<&str> {
        let order = self.volume.spec.snapshot.as_ref().filter(|order| order.copy == id)?;
        let kept = self.reconciler.file.snapshot.as_ref().filter(|_| id == self.me.id);
        let mut known = kept.into_iter().chain(&self.volume.status.copy(id).snapshot);
        let is_over = known.any(|it| it.name == order.name && it.phase != SnapshotPhase::Detached);
        (!is_over && self.volume.spec.is_member(id)).then_some(&order.name)
    }

    /// Returns whether the primary has detached this replica for a snapshot, in which case the replica must stay unmodified.
    fn is_detached(&self, id: CopyId) -> bool {
        let reported = self.volume.status.copy(id).snapshot.as_ref();
        reported.is_some_and(|it| self.snapshot_due(id) == Some(&it.name))
    }
}
