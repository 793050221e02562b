//! Replicated volume reconciler: the state kept between reconcile passes, and the structure of a pass.
//!
//! In a [`ReconcilePass`], each submodule proposes operations and status changes. An operation starts only if none of
//! its kind is in flight; the next pass derives the rest again.

mod export;
mod failover;
mod hung_disk;
mod primary;
mod raid_members;
mod redundancy;
mod replica;
mod replica_file;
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

/// The interval at which the primary checks for I/O that is held (queued) for a failed replica. It adds to the stall
/// caused by a hung replica, and is an idle volume's only cost.
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The poll interval while a RAID member is resyncing or its I/O is held (queued), and the retry delay for store calls
/// and I/O hold operations.
const SHORT_INTERVAL: Duration = Duration::from_millis(200);
/// The poll interval for problems that can end without a change to the ReplicatedVolume, such as a node being down.
/// Also the retry delay for disk operations.
const LONG_INTERVAL: Duration = Duration::from_secs(2);
/// The poll interval of an idle replica, which only checks that its file exists.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

/// The state machine for one volume on one node. The crate documentation lists its rules.
#[derive(Debug)]
pub struct VolumeReconciler {
    local_node: Identity,
    timings: Timings,
    store: Store,
    history: Option<ReplicaHistory>,
    /// Whether `history` only repeats the record of a suspended volume, because the node had none that it could read.
    is_history_lost: bool,
    in_flight: InFlight,
    file: File,
    session: Session,
    request: Option<PendingRequest>,
    mount_result: Option<Result<(), String>>,
    /// The error of the last attempt to serve a shared volume.
    export_error: String,
    /// The earliest time at which this node may become the primary. A failed primary lets other nodes try first.
    takeover_at: Duration,
    is_done: bool,
}

#[derive(Debug, Clone, Copy)]
struct PendingRequest {
    kind: MountRequest,
    /// The volume's epoch at the time the request was first processed.
    epoch: Option<u64>,
    /// Whether the reconciler made the request itself, for a shared volume. No caller waits for its result.
    is_for_export: bool,
}

#[derive(Debug, Default)]
struct Store {
    /// True once a call to the store, bypassing the node's cache, has succeeded.
    has_responded: bool,
    /// The newest known revision of the ReplicatedVolume. `None` if the node has no replica.
    record: Option<Record>,
    /// The last status update attempted against `record`. The store may still apply it until a newer revision exists,
    /// so it is retried until then.
    pending: Option<ReplicatedVolumeStatus>,
    is_call_in_flight: bool,
    /// True if the ReplicatedVolume must be read from the store again.
    needs_read: bool,
    next_call_at: Duration,
    committed_at: Duration,
}

#[derive(Debug, Default)]
struct InFlight {
    /// The running disk operation, with the epoch in which it started.
    work: Option<(DiskOperation, u64)>,
    /// The kinds of disk operation that have failed, each with the time at which its backoff ends.
    backoffs: Vec<(Discriminant<DiskOperation>, Duration)>,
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
    export: ExportState,
    snapshot: Option<CopySnapshot>,
    /// The error of the last operation on the file.
    last_error: String,
}

/// What is known about the use of the replica's export.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum ExportState {
    #[default]
    MaybeUsed,
    /// The export is new, and no status update has named it.
    Unpublished,
    /// A status update against this revision has named the export. After any later revision it may have been used.
    PublishedAt(u64),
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
    next_freeze_at: Duration,
    grown_to: u64,
    mount: redundancy::MountState,
    self_fence: Option<SelfFencing>,
    local_disk: hung_disk::StallTimer,
}

/// One reconcile pass over a volume that has a replica on this node.
struct ReconcilePass<'a> {
    reconciler: &'a mut VolumeReconciler,
    observed: &'a ObservedVolume,
    is_down: &'a dyn Fn(&str) -> bool,
    now: Now,
    revision: u64,
    volume: &'a ReplicatedVolume,
    own_replica: &'a CopyOrder,
    /// The desired status.
    next_status: ReplicatedVolumeStatus,
    operations: &'a mut PendingOperations,
}

/// Candidate operations, most urgent first. Each is safe to run without the preceding ones.
#[derive(Default)]
struct PendingOperations {
    disk: Vec<DiskOperation>,
    io_holds: Vec<IoHoldOperation>,
}

impl VolumeReconciler {
    #[must_use]
    pub fn new(own: Identity, timings: Timings) -> Self {
        Self {
            local_node: own,
            timings,
            store: Store::default(),
            history: None,
            is_history_lost: false,
            in_flight: InFlight::default(),
            file: File::default(),
            session: Session::default(),
            request: None,
            mount_result: None,
            export_error: String::new(),
            takeover_at: Duration::ZERO,
            is_done: false,
        }
    }

    /// Sets [`Timings::max_hold`], which depends on how long the cluster waits before it evicts the pods of an
    /// unreachable node.
    pub fn set_max_hold(&mut self, max_hold: Duration) {
        self.timings.max_hold = max_hold;
    }

    /// Supplies the volume from the node's cache, which may be stale; `None` if it is no longer cached.
    pub fn observe_cached(&mut self, record: Option<Record>) {
        match (record, &self.store.record) {
            (Some(record), Some(_)) => self.adopt_if_newer(record),
            (Some(_) | None, _) => self.store.needs_read = true,
        }
    }

    /// Reports that a [`StoreCall`] completed. `record` is the resulting volume, or `None` if the node has no replica
    /// of it.
    pub fn store_call_completed(&mut self, record: Option<Record>, now: Duration) {
        self.store.is_call_in_flight = false;
        self.store.has_responded = true;
        if let Some(record) = record {
            self.adopt_if_newer(record);
        } else {
            // The discarded record may be newer than this response, which has no revision.
            self.store.needs_read |= self.store.record.take().is_some();
            self.store.pending = None;
        }
        self.store.next_call_at =
            if self.store.pending.is_some() { now.saturating_add(LONG_INTERVAL) } else { now };
    }

    /// Reports that a [`StoreCall`] ended with an unknown outcome.
    pub fn store_call_failed(&mut self, now: Duration) {
        self.store.is_call_in_flight = false;
        self.store.needs_read = true;
        self.store.next_call_at = now.saturating_add(SHORT_INTERVAL);
    }

    /// Reports that the running [`DiskOperation`] completed. Starts a backoff if it failed, records its effect, and
    /// answers the mount request that it served.
    pub fn disk_operation_completed(&mut self, outcome: Result<(), String>, now: Duration) {
        let Some((operation, epoch)) = self.in_flight.work.take() else { return };
        let has_succeeded = outcome.is_ok();
        if !has_succeeded
            && !matches!(operation, DiskOperation::Join { .. } | DiskOperation::CopyOut { .. })
        {
            let backoff =
                if operation == DiskOperation::Close { SHORT_INTERVAL } else { LONG_INTERVAL };
            self.in_flight.backoffs.push((discriminant(&operation), now.saturating_add(backoff)));
        }
        self.file.record_outcome(&operation, epoch, &outcome);
        match (operation, self.request.map(|request| request.kind)) {
            (DiskOperation::Mount, Some(MountRequest::Mount))
                if self.session.self_fence.is_none() =>
            {
                self.export_error = outcome.clone().err().unwrap_or_default();
                self.finish_request(outcome);
            }
            (DiskOperation::Unmount, Some(MountRequest::Unmount)) => self.finish_request(outcome),
            (DiskOperation::Grow(bytes), _) if has_succeeded => self.session.grown_to = bytes,
            (DiskOperation::Freeze, _) if has_succeeded => {
                self.session.freeze_state = primary::FreezeState::Since(now);
            }
            (DiskOperation::Thaw | DiskOperation::Open { .. }, _) if has_succeeded => {
                self.session.freeze_state = primary::FreezeState::None;
            }
            (DiskOperation::Close, _) if !has_succeeded => {
                self.self_fence("the volume could not be closed");
            }
            _ => {}
        }
    }

    /// Reports that the running [`IoHoldOperation`] completed.
    pub fn io_hold_operation_completed(&mut self, has_succeeded: bool, now: Duration) {
        let Some(operation) = self.in_flight.io_hold.take() else { return };
        if !has_succeeded {
            self.in_flight.io_hold_retry_at = now.saturating_add(SHORT_INTERVAL);
        } else if let Some(self_fence) = &mut self.session.self_fence {
            self_fence.advance(&operation, now);
        }
    }

    /// Sets the mount request, which stays pending until it is [answered](Self::answer) or replaced.
    pub fn request(&mut self, request: Option<MountRequest>) {
        if request == Some(MountRequest::Unmount) {
            self.session.mount.cancel();
        }
        self.request =
            request.map(|kind| PendingRequest { kind, epoch: None, is_for_export: false });
        self.mount_result = None;
    }

    /// Takes the result of the mount request, if any. Call after each [`Self::plan`].
    pub fn take_mount_result(&mut self) -> Option<Result<(), String>> {
        self.mount_result.take()
    }

    /// Returns a human-readable reason why the request is still pending.
    #[must_use]
    pub fn wait_reason(&self) -> String {
        let volume = self.store.record.as_ref().map(|record| &record.volume);
        let local = volume
            .and_then(|volume| Some((volume, volume.spec.copy_on(&self.local_node.node)?.id)));
        if let Some(reason) = volume.and_then(|volume| volume.describe_suspension()) {
            return reason;
        }
        match local {
            _ if self.session.self_fence.is_some() => {
                "the volume is still being taken away from the pods that used it before"
            }
            _ if !self.file.last_error.is_empty() => &self.file.last_error,
            Some((volume, _)) if volume.in_sync().next().is_none() => {
                "no replica of the volume is in sync"
            }
            Some((volume, own_replica)) if !volume.is_in_sync(own_replica) => {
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

    /// Returns the operations to start. `observed` must have been observed after every completion reported so far.
    pub fn plan(&mut self, observed: &ObservedVolume, cluster: ClusterView<'_>, now: Now) -> Plan {
        let ClusterView { is_partitioned, is_down } = cluster;
        let mut operations = PendingOperations::default();
        self.in_flight.backoffs.retain(|(_, until)| *until > now.monotonic);
        self.track_holds(observed, is_partitioned, now.monotonic);
        self.follow_export(observed);
        let record = self.store.record.clone();
        // The record with this node's replica, if it has one.
        let local = record
            .as_ref()
            .and_then(|record| Some((record, record.volume.spec.copy_on(&self.local_node.node)?)));
        let mut commit = None;
        if let Some((record, own_replica)) =
            local.filter(|(record, _)| self.is_suspended(&record.volume))
        {
            commit = self.suspend(&record.volume, own_replica.id, observed, &mut operations);
        } else if let Some((Record { revision, volume }, own_replica)) = local {
            let pass = ReconcilePass {
                reconciler: self,
                observed,
                is_down,
                now,
                revision: *revision,
                volume,
                own_replica,
                next_status: volume.status.clone(),
                operations: &mut operations,
            };
            let next = pass.run();
            if next != volume.status {
                commit = Some(self.increment_sequence(next, own_replica.id));
            }
        } else if self.store.has_responded {
            self.plan_without_replica(observed, &mut operations);
        }
        // This may override the operations that were planned above.
        self.plan_local(observed, now.monotonic, &mut operations);
        let is_idle =
            operations.disk.is_empty() && self.in_flight.work.is_none() && self.request.is_none();
        self.is_done =
            self.store.is_certain() && local.is_none() && observed.open_volume.is_none() && is_idle;
        Plan {
            store_call: self.begin_store_call(commit, now.monotonic),
            disk_operation: self.begin_disk_operation(operations.disk),
            io_hold: self.begin_io_hold_operation(operations.io_holds, now.monotonic),
            requeue_after: self.choose_delay(observed.open_volume.as_ref(), is_idle),
        }
    }

    /// Replaces the known record by a newer one, advances the saved history, and discards the pending status update.
    fn adopt_if_newer(&mut self, record: Record) {
        let known_revision = self.store.record.as_ref().map(|current| current.revision);
        let has_planted_bug =
            planted_bugs::active(Bug::RecordGoesBack) && known_revision != Some(record.revision);
        if known_revision.is_none_or(|known_revision| known_revision < record.revision)
            || has_planted_bug
        {
            if let Some(own) = record.volume.spec.copy_on(&self.local_node.node) {
                let saved = if has_planted_bug { None } else { self.history.take() };
                let is_suspended = record.volume.suspension().is_some();
                self.is_history_lost = is_suspended && (self.is_history_lost || saved.is_none());
                self.history =
                    Some(ReplicaHistory::advance(saved, &record.volume, record.revision, own));
            }
            self.store.record = Some(record);
            self.store.pending = None;
            self.store.next_call_at = Duration::ZERO;
        }
    }

    fn finish_request(&mut self, outcome: Result<(), String>) {
        if self.request.take().is_none_or(|request| !request.is_for_export) {
            self.mount_result = Some(outcome);
        }
    }

    fn is_requested(&self, request: MountRequest) -> bool {
        self.request.is_some_and(|pending| pending.kind == request)
    }

    fn running_operation(&self) -> Option<&DiskOperation> {
        self.in_flight.work.as_ref().map(|(operation, _)| operation)
    }

    /// The end of the backoff after a failure of this kind of operation.
    fn backoff_end(&self, operation: &DiskOperation) -> Option<Duration> {
        let (_, until) =
            self.in_flight.backoffs.iter().find(|(kind, _)| *kind == discriminant(operation))?;
        Some(*until)
    }

    /// Handles a volume that has no replica on this node. An existing replica file is kept: data is erased only on
    /// explicit request.
    fn plan_without_replica(
        &mut self,
        observed: &ObservedVolume,
        operations: &mut PendingOperations,
    ) {
        if observed.open_volume.is_some() {
            self.self_fence("this node no longer has a replica of the volume");
        } else if observed.export_name.is_some() {
            operations.disk.push(DiskOperation::Fence);
        }
        if self.is_requested(MountRequest::Mount) && self.store.is_certain() {
            self.finish_request(Err("this node has no replica of the volume".to_owned()));
        }
        if observed.open_volume.is_none() {
            self.file = File::default();
        }
    }

    /// Plans the work that does not depend on the ReplicatedVolume object, so that it continues while the store is
    /// unavailable: self-fencing, which replaces all other operations, and requests for a volume that is already
    /// mounted or already unmounted.
    fn plan_local(
        &mut self,
        observed: &ObservedVolume,
        now: Duration,
        operations: &mut PendingOperations,
    ) {
        let is_mounted = observed.open_volume.as_ref().is_some_and(|open| open.mounted);
        if let Some(self_fence) = &mut self.session.self_fence {
            *operations = self_fence.next_operations(now);
            // A frozen filesystem must be thawed before the volume is closed.
            if self.session.freeze_state != primary::FreezeState::None
                && !operations.disk.is_empty()
            {
                operations.disk.insert(0, DiskOperation::Thaw);
            }
        } else if is_mounted && self.request.is_some() {
            let operation = if self.is_requested(MountRequest::Mount) {
                DiskOperation::Mount
            } else {
                DiskOperation::Unmount
            };
            operations.disk.insert(0, operation);
        } else if self.is_requested(MountRequest::Unmount)
            && self.running_operation() != Some(&DiskOperation::Mount)
        {
            self.finish_request(Ok(()));
        }
    }

    /// Returns the store call to start, and marks it in flight: a commit of the new or still pending status, else a
    /// read if one is needed. Returns `None` while a call is in flight or backing off.
    fn begin_store_call(
        &mut self,
        commit: Option<ReplicatedVolumeStatus>,
        now: Duration,
    ) -> Option<StoreCall> {
        let store = &mut self.store;
        if store.is_call_in_flight || now < store.next_call_at {
            return None;
        }
        store.pending = commit.or(store.pending.take());
        let call = match (&store.record, &store.pending) {
            (Some(record), Some(status)) => {
                store.committed_at = now;
                // From this commit on, the primary may learn of the replica's new export and use it.
                if self.file.export == ExportState::Unpublished {
                    self.file.export = ExportState::PublishedAt(record.revision);
                }
                StoreCall::Commit(record.clone(), status.clone())
            }
            _ if !store.has_responded || store.needs_read => StoreCall::Read,
            _ => return None,
        };
        store.is_call_in_flight = true;
        store.needs_read = false;
        Some(call)
    }

    /// Returns the first of the candidates that may start, and marks it in flight. Returns `None` while another disk
    /// operation is running.
    fn begin_disk_operation(
        &mut self,
        mut candidates: Vec<DiskOperation>,
    ) -> Option<DiskOperation> {
        if self.in_flight.work.is_some() {
            return None;
        }
        // Seeding always has a next step, and would starve the work behind it.
        candidates.sort_by_key(|operation| matches!(operation, DiskOperation::Seed(_)));
        // Any other operation on a frozen filesystem would prolong the freeze or block on it.
        let is_frozen = matches!(self.session.freeze_state, primary::FreezeState::Since(_));
        let may_start = |operation: &DiskOperation| {
            self.backoff_end(operation).is_none()
                && (!is_frozen || *operation == DiskOperation::Thaw)
        };
        let operation = candidates.into_iter().find(may_start)?;
        match &operation {
            DiskOperation::Export => {
                self.file.fenced_in = None;
                self.file.export = ExportState::MaybeUsed;
            }
            DiskOperation::Join { leg, .. } => {
                self.session.peers.entry(*leg).or_default().begin_join();
            }
            DiskOperation::Freeze | DiskOperation::Thaw => {
                self.session.freeze_state = primary::FreezeState::Unknown;
            }
            _ => {}
        }
        let epoch = self.store.record.as_ref().map_or(0, |record| record.volume.status.epoch);
        self.in_flight.work = Some((operation.clone(), epoch));
        Some(operation)
    }

    fn begin_io_hold_operation(
        &mut self,
        io_holds: Vec<IoHoldOperation>,
        now: Duration,
    ) -> Option<IoHoldOperation> {
        if self.in_flight.io_hold.is_some() || now < self.in_flight.io_hold_retry_at {
            return None;
        }
        let operation = io_holds.into_iter().next()?;
        self.in_flight.io_hold = Some(operation.clone());
        Some(operation)
    }

    /// Chooses the delay until the next reconcile pass: short while anything is in progress, longest for an idle
    /// replica of a healthy volume.
    fn choose_delay(&self, open: Option<&OpenVolume>, is_idle: bool) -> Duration {
        let store = &self.store;
        let needs_store = store.pending.is_some() || !store.is_certain();
        let is_in_sync = |open: &OpenVolume| {
            open.raid_members.values().all(|member| member.state == RaidMemberState::InSync)
        };
        let is_settled = |record: &Record| {
            let volume = &record.volume;
            volume.in_sync().count() == volume.spec.members().count()
                && volume.spec.snapshot.is_none()
                && volume.status.bytes >= volume.spec.bytes
        };
        match open {
            _ if needs_store || self.request.is_some() || self.session.self_fence.is_some() => {
                SHORT_INTERVAL
            }
            Some(open) if is_in_sync(open) => HOLD_POLL_INTERVAL,
            Some(_) => SHORT_INTERVAL,
            None if is_idle && store.record.as_ref().is_none_or(is_settled) => IDLE_INTERVAL,
            None => LONG_INTERVAL,
        }
    }
}

impl Store {
    fn is_certain(&self) -> bool {
        self.has_responded && !self.needs_read && !self.is_call_in_flight
    }
}

impl ReconcilePass<'_> {
    /// Runs the pass and returns the desired status. A status that changes anyway also loses the entries of removed
    /// replicas.
    fn run(mut self) -> ReplicatedVolumeStatus {
        self.check_request();
        self.handle_hung_disk();
        match &self.observed.open_volume {
            Some(open) => self.reconcile_open(open),
            None => self.reconcile_closed(),
        }
        self.reconcile_replica();
        self.report_export_error();
        let spec = &self.volume.spec;
        let next = &mut self.next_status;
        if *next != self.volume.status {
            next.copies.retain(|replica| spec.copy(replica.id).is_some());
            next.in_sync.retain(|id| spec.is_member(*id));
        }
        self.next_status
    }

    /// Fails a pending mount request if this node's replica is being erased, or if another node has taken over the
    /// volume for its pods in a later epoch than the request's. That node was authorized more recently.
    fn check_request(&mut self) {
        let status = &self.volume.status;
        let Some(PendingRequest { kind: MountRequest::Mount, epoch, .. }) =
            &mut self.reconciler.request
        else {
            return;
        };
        let is_later = status.epoch > *epoch.get_or_insert(status.epoch);
        let is_primary = status.writer == Some(self.own_replica.id);
        if is_later && status.serving && !is_primary {
            self.reconciler.finish_request(Err(
                "another node has taken over the volume since the request".to_owned(),
            ));
        } else if !self.volume.spec.is_member(self.own_replica.id) && !is_primary {
            self.reconciler.finish_request(Err("this node's replica is being erased".to_owned()));
        }
    }

    /// Returns whether local pods use the volume or wait for it.
    fn is_wanted(&self) -> bool {
        let is_mounted = self.observed.open_volume.as_ref().is_some_and(|open| open.mounted);
        let has_pods = is_mounted && self.reconciler.session.self_fence.is_none();
        has_pods
            || self.reconciler.is_requested(MountRequest::Mount)
            || self.reconciler.running_operation() == Some(&DiskOperation::Mount)
    }

    /// Returns whether a replica is recorded as in sync, or could become so through a commit that was already issued.
    fn is_in_sync_or_joining(&self, id: CopyId) -> bool {
        let status = &self.volume.status;
        self.volume.spec.is_member(id)
            && (status.in_sync.contains(&id) || status.copy(id).lag.joining)
    }

    /// The other replicas that are in sync and remain so after this pass's commit.
    fn others_in_sync(&self, id: CopyId) -> BTreeSet<CopyId> {
        let in_sync = self.volume.in_sync().map(|replica| replica.id);
        in_sync.filter(|other| *other != id && self.next_status.in_sync.contains(other)).collect()
    }

    /// Marks a replica stale and clears its export. An abandoned connection may still deliver writes, so an export is
    /// never reused.
    fn mark_stale(&mut self, id: CopyId) {
        let was_in_sync = self.next_status.in_sync.remove(&id);
        let Some(replica) = self.next_status.copies.iter_mut().find(|replica| replica.id == id)
        else {
            return;
        };
        replica.offer = None;
        replica.lag.joining = false;
        replica.lag.bytes = None;
        if was_in_sync {
            replica.lag.since = Some(Time(self.now.wall));
        }
    }

    /// The name of the snapshot requested from a replica, unless it has completed or failed.
    fn snapshot_due(&self, id: CopyId) -> Option<&str> {
        let request = self.volume.spec.snapshot.as_ref().filter(|request| request.copy == id)?;
        let local =
            if id == self.own_replica.id { self.reconciler.file.snapshot.as_ref() } else { None };
        let mut known = local.into_iter().chain(&self.volume.status.copy(id).snapshot);
        let is_over = known.any(|snapshot| {
            snapshot.name == request.name && snapshot.phase != SnapshotPhase::Detached
        });
        (!is_over && self.volume.spec.is_member(id)).then_some(&request.name)
    }

    /// Returns whether the primary has detached this replica for a snapshot, in which case the replica must stay
    /// unmodified.
    fn is_detached(&self, id: CopyId) -> bool {
        let reported = self.volume.status.copy(id).snapshot.as_ref();
        reported.is_some_and(|snapshot| self.snapshot_due(id) == Some(&snapshot.name))
    }
}
