//! Data path of replicated volumes. The kernel mirrors every write; this module configures it and copies the initial data to new replicas.
//!
//! ```text
//! ext4 ── md RAID 1 ── I/O hold ── error filter ── origin ── loop device ── local replica
//! (same array)      ── I/O hold ── error filter ── NVMe/TCP ── export ── remote replica
//! ```
//!
//! A replica is a file of [`Disks`], created with [`crate::FileSpec::copy`], and expanded and deleted like any other. On the primary (the
//! node that writes), each replica is a RAID member behind an I/O hold, which is a dm-multipath device. The hold queues failed I/O until
//! the member is reconnected or dropped, so a write that a replica lacks is acknowledged only after the caller has allowed it.
//!
//! `podium_replicated_volumes` decides which machine is the primary and when a member may be dropped.
//!
//! # Invariants
//!
//! - md's metadata is not trusted, except for the write-intent bitmap. Superblocks are rewritten whenever a replica is added.
//! - Wherever two replicas differ, one has a dirty bit. md clears no bits while the array has an empty slot, and a joining replica
//!   contributes its own.
//! - A connection is never re-established, because a write from the old connection could land after a newer one.
//! - [`MirroredVolume::observe`], [`MirroredVolume::give_up`], [`MirroredVolume::heal`] and [`MirroredVolume::abandon`] never block on an
//!   I/O hold. Other calls may.

mod comparison;
mod error_filter;
mod expansion;
mod generation;
mod initial_sync;
mod inspection;
mod io_hold;
mod ioctl;
mod nvme_initiator;
mod nvme_target;
mod raid;
mod rollback;
mod runtime_state;
mod superblock;
pub(crate) mod sysfs;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_init::replicated_volumes::named;
use sha2::{Digest as _, Sha256};

use crate::disk::{Purpose, VolumeFile, create_directory};
use crate::error::{DiskError, check_name, failed, ignore_not_found};
use crate::files::Disks;
use crate::locks::VolumeGuard;
use crate::loop_device::LoopDevice;
pub use comparison::Comparison;
use io_hold::{HoldState, IoHold};
use nvme_initiator::Connection;
use raid::{MemberState, RaidArray};
use runtime_state::{Flag, RuntimeState};
pub(crate) use superblock::HEAD_BYTES;

/// The kernel modules to load, in this order, before using this module.
pub const MODULES: [&str; 8] = [
    "loop",
    "raid1",
    "dm_multipath",
    "dm_round_robin",
    "dm_switch",
    "dm_snapshot",
    "nvme_tcp",
    "nvmet_tcp",
];
/// The TCP port of replica exports (IANA: NVM Express over Fabrics).
pub const PORT: u16 = 4420;

/// A handle to this machine's part of a replicated volume. Creating it performs no I/O.
#[derive(Debug)]
pub struct MirroredVolume<'a> {
    disks: &'a Disks,
    name: &'a str,
    /// A digest of the volume's name, used for kernel objects whose names must be short.
    id: [u8; 16],
    runtime_state: RuntimeState,
    /// The name of the lock for [`Self::lock_generation`].
    generation_lock: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaLocation {
    /// The replica is on this machine.
    Own,
    /// The replica is on another machine, which exports it.
    Offered {
        /// The exporting machine's address.
        address: Ipv4Addr,
        /// The export name that was passed to [`MirroredVolume::offer`].
        offer: String,
        /// The keep-alive timeout, in whole seconds and at least one. If the replica stops responding, its I/O is held (queued) after at
        /// most 1.5 times this timeout.
        patience: Duration,
    },
}

/// How much data is copied to a replica that joins the RAID array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resync {
    /// Copy only the chunks that are dirty on either side. The replica must have been in sync, and its RAID slot must have stayed empty
    /// since. One that turns out to have been rolled back gets [`Resync::Whole`].
    Partial,
    /// Copy all used blocks, through calls to [`MirroredVolume::seed`]. The rest of the replica is zeroed.
    Whole,
}

/// The local state of a replicated volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedVolume {
    /// The size of the local replica; `None` if there is none or its disk is unreadable.
    pub bytes: Option<u64>,
    /// The name under which the local replica is exported.
    pub offer: Option<String>,
    /// The volume, if it is open here. After an interrupted open or close it has no in-sync member and must be closed.
    pub open: Option<OpenVolume>,
}

/// The state of a replicated volume on its primary, the node that writes to it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenVolume {
    /// The number of RAID slots.
    pub width: u32,
    pub bytes: u64,
    /// Whether the file system is mounted.
    pub mounted: bool,
    /// The RAID members that have not been dropped, by member number.
    pub legs: BTreeMap<u32, RaidMember>,
}

impl OpenVolume {
    fn is_local_replica_in_sync(&self) -> bool {
        self.legs
            .values()
            .any(|member| member.offer.is_none() && member.state == RaidMemberState::InSync)
    }
}

/// One replica as a member of the RAID array, with the devices and connection that lead to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaidMember {
    /// The export that the member last connected to; `None` for the local replica.
    pub offer: Option<String>,
    /// Whether the connection is live. A member whose I/O is held (queued) although it is connected has a failing disk and must not be
    /// reconnected, because data lost by a failed flush is not rewritten.
    pub connected: bool,
    pub state: RaidMemberState,
    /// The numbers of completed reads and writes, each only while more are in flight. A number that does not change shows a hung disk.
    pub completions: [Option<u64>; 2],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaidMemberState {
    /// The member's writes are being queued after an I/O error, or the next one will be.
    Held,
    /// The member is receiving its initial copy, and needs more calls to [`MirroredVolume::seed`].
    Seeding {
        /// The number of bytes of the volume that have not been scanned yet.
        left_bytes: u64,
    },
    /// Linux software RAID (md) is copying the dirty chunks to the member.
    Syncing {
        /// The number of bytes of the volume that the resync has not scanned yet.
        left_bytes: u64,
    },
    /// The member has every acknowledged write.
    InSync,
    /// The member is in sync, but its file system is damaged and that of another member is not. It needs [`Resync::Whole`].
    Damaged,
    /// The RAID array runs without the member: adding it was interrupted, or an I/O error reached the array instead of being held.
    Failed,
}

impl Disks {
    /// Returns a handle to a replicated volume, or [`DiskError::Name`] for an invalid name.
    pub fn mirror<'a>(&'a self, name: &'a str) -> Result<MirroredVolume<'a>, DiskError> {
        check_name(name)?;
        let runtime_state = RuntimeState(self.layout.run.join(name));
        let id = digest(name);
        let generation_lock = format!("generation-{:x}", u128::from_le_bytes(id));
        Ok(MirroredVolume { disks: self, name, id, runtime_state, generation_lock })
    }

    /// The names of the replicated volumes that are open on this machine.
    #[must_use]
    pub fn open_mirrors(&self) -> Vec<String> {
        named(&self.layout.run, "")
    }
}

/// Operations on any machine that has a replica of the volume.
impl MirroredVolume<'_> {
    /// Exports the replica at a local address to any client that knows the export name. Other exports of the replica are removed first. The
    /// name must be new and consist of at most 64 letters, digits and hyphens.
    ///
    /// Returns [`DiskError::InUse`] while the replica is a member of a local array.
    pub fn offer(&self, address: Ipv4Addr, offer: &str) -> Result<(), DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        let file = self.copy()?;
        let paths = self.export_paths(&file.path);
        if nvme_target::active_export(self.name, &paths).as_deref() == Some(offer) {
            return Ok(());
        }
        if self
            .observe()?
            .open
            .is_some_and(|open| open.legs.values().any(|member| member.offer.is_none()))
        {
            return Err(DiskError::InUse(self.name.to_owned()));
        }
        let names = nvme_initiator::Nqns::new(self.name, offer)?;
        nvme_target::fence(self.name, Some(&paths))?;
        self.disks.release_device(self.name)?;
        if LoopDevice::of(&file.path)?.is_none() {
            return nvme_target::make(&names, &file.path, address);
        }
        // The replica has a snapshot, which a write to the file would bypass.
        let device = self.disks.open_device(self.name, &file)?;
        let [_, link] = &paths;
        create_directory(&link.with_file_name(""))?;
        ignore_not_found(std::fs::remove_file(link)).map_err(failed("remove", link))?;
        std::os::unix::fs::symlink(&device.path, link).map_err(failed("create", link))?;
        nvme_target::make(&names, link, address)
    }

    /// Removes the export. On return, no remote write is in flight and all acknowledged writes are on disk.
    pub fn fence(&self) -> Result<(), DiskError> {
        let copy = self.copy();
        let paths = copy.as_ref().ok().map(|file| self.export_paths(&file.path));
        nvme_target::fence(self.name, paths.as_ref())?;
        match copy {
            Err(DiskError::Missing(_)) => Ok(()),
            copy => copy?.sync(),
        }
    }

    /// Reads the volume's local state.
    pub fn observe(&self) -> Result<ObservedVolume, DiskError> {
        let copy = self.copy().ok();
        let offer = copy
            .as_ref()
            .and_then(|it| nvme_target::active_export(self.name, &self.export_paths(&it.path)));
        let open = self.runtime_state.exist().then(|| self.observe_open()).transpose()?;
        Ok(ObservedVolume { bytes: copy.map(|it| it.bytes), offer, open })
    }

    pub(crate) fn is_offered(&self, file: &Path) -> bool {
        nvme_target::active_export(self.name, &self.export_paths(file)).is_some()
    }

    /// Notifies the primary that the replica has grown.
    pub(crate) fn follow_file(&self, file: &Path) -> Result<(), DiskError> {
        nvme_target::follow_size(self.name, &self.export_paths(file))
    }

    /// Fails if the replica's writes do not come from this machine, or if it lacks some of them.
    pub(crate) fn check_capturable(&self) -> Result<(), DiskError> {
        let observed = self.observe()?;
        if observed.offer.is_some() {
            return Err(DiskError::InUse(self.name.to_owned()));
        }
        if observed.open.is_some_and(|open| !open.is_local_replica_in_sync()) {
            return Err(DiskError::Resyncing(self.name.to_owned()));
        }
        self.finish_expansion()
    }

    fn export_paths(&self, file: &Path) -> nvme_target::ReplicaPaths {
        [file.to_owned(), self.disks.runtime_file(self.name, "export")]
    }

    fn copy(&self) -> Result<VolumeFile, DiskError> {
        let found = self.disks.get(self.name)?;
        match found.form.purpose {
            Purpose::Copy => Ok(found),
            Purpose::Volume | Purpose::Snapshot => Err(DiskError::Mode(self.name.to_owned())),
        }
    }
}

/// Operations on the primary, the node that writes to the volume.
impl MirroredVolume<'_> {
    /// Removes any export of the local replica and starts a RAID array of `width` slots with that replica as member `own`. Does nothing if
    /// the volume is open.
    ///
    /// Returns [`DiskError::Missing`] if there is no local replica.
    pub fn open(&self, own: u32, width: u32) -> Result<(), DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        if self.array().is_running() {
            return Ok(());
        }
        let _generation = self.lock_generation()?;
        self.tear_down()?;
        self.fence()?;
        let copy = self.copy()?;
        let opened = self.runtime_state.begin(copy.form.block).and_then(|()| {
            let gate = self.create_hold(own, &ReplicaLocation::Own, copy.bytes)?;
            self.open_generation(own, &gate)?;
            self.array()
                .start(&gate, superblock::ArrayGeometry { id: self.id, bytes: copy.bytes, width })
        });
        opened.inspect_err(|_| drop(self.tear_down()))
    }

    /// Adds a replica as a RAID member, which then resyncs. Does nothing for an existing member.
    ///
    /// Fails if the replica is unreachable or too small, and may fail with [`DiskError::Resyncing`] while another member resyncs. On
    /// error the replica is not a member.
    pub fn join(&self, leg: u32, place: &ReplicaLocation, resync: Resync) -> Result<(), DiskError> {
        let _turn = self.lock()?;
        let array = self.running()?;
        self.prepare_change()?;
        if let Some(gate) = self.gate(leg).look()? {
            return match array.member(&gate) {
                Some(_) => Ok(()),
                None if self.runtime_state.seeded(leg).is_some() => Ok(()),
                None => Err(DiskError::InUse(self.name.to_owned())),
            };
        }
        if *place == ReplicaLocation::Own {
            self.fence()?;
        }
        let shape = self.geometry(&array);
        let _generation = self.lock_generation()?;
        let laid = self.create_hold(leg, place, shape.bytes);
        let joined = laid.and_then(|gate| {
            if resync == Resync::Whole || self.choose_resync(leg, &gate)? == Resync::Whole {
                return self.begin_seeding(leg, &gate);
            }
            self.share_generation(leg, &gate)?;
            array.add(&gate, shape, *place != ReplicaLocation::Own)
        });
        joined.inspect_err(|_| drop(self.give_up(leg)))
    }

    /// Reconnects a disconnected RAID member to a new export of the same replica, and releases its queued writes.
    ///
    /// Fails like [`MirroredVolume::join`], or with [`DiskError::Closed`] if the member was dropped. On error I/O stays held.
    pub fn heal(&self, leg: u32, place: &ReplicaLocation) -> Result<(), DiskError> {
        let (gate, closed) = (self.gate(leg), || DiskError::Closed(self.name.to_owned()));
        let before = self.runtime_state.offer(leg).ok_or_else(closed)?;
        let ReplicaLocation::Offered { address, offer, patience } = place else {
            return Err(closed());
        };
        let connection = self.connection(offer)?;
        if before == *offer && !connection.is_live() {
            return Err(closed());
        }
        let device = connection.make(*address, *patience)?;
        self.check_generation(leg, &device).inspect_err(|_| connection.end())?;
        let _turn = self.disks.turns.take(gate.name())?;
        let Some(seen) = gate.look()?.filter(|it| it.passage != HoldState::GivenUp) else {
            connection.end();
            return Err(closed());
        };
        self.runtime_state.connect(leg, offer)?;
        gate.connect(&device, seen.bytes)?;
        self.disconnect(Some(before).filter(|old| old != offer));
        Ok(())
    }

    /// Drops a RAID member: its queued and future I/O fails, and the volume continues without it. Waits for in-flight I/O, up to the
    /// keep-alive timeout.
    pub fn give_up(&self, leg: u32) -> Result<(), DiskError> {
        let gate = self.gate(leg);
        let _turn = self.disks.turns.take(gate.name())?;
        let dropped = gate.give_up();
        self.disconnect(self.runtime_state.offer(leg));
        dropped
    }

    /// Drops all RAID members, and returns the first error. Pending writes may be acknowledged, so all processes that use the volume must
    /// have been killed.
    pub fn abandon(&self) -> Result<(), DiskError> {
        let each = self.runtime_state.legs().into_iter().map(|leg| self.give_up(leg));
        each.collect::<Vec<_>>().into_iter().collect()
    }

    /// Sets the number of RAID slots. Fails if there are more members than that, or during a resync.
    pub fn set_width(&self, width: u32) -> Result<(), DiskError> {
        let _turn = self.lock()?;
        let array = self.running()?;
        self.prepare_change()?;
        // md does not know that a member which is being seeded needs its slot to stay empty.
        if self.runtime_state.legs().len() > width as usize {
            return Err(DiskError::InUse(self.name.to_owned()));
        }
        array.set_width(width)
    }

    /// Mounts the file system with mount(8) `options`, and returns the mount point.
    ///
    /// Returns [`DiskError::Closed`] if the volume is not open, and [`DiskError::Mode`] for a block volume.
    pub fn mount(&self, options: &[String]) -> Result<PathBuf, DiskError> {
        let _turn = self.lock()?;
        let array = self.running_as(false)?;
        if self
            .observe_open()?
            .legs
            .into_keys()
            .any(|leg| self.runtime_state.has(Flag::Damaged(leg)))
        {
            return Err(DiskError::ReplicaDamaged(self.name.to_owned()));
        }
        self.protect_absent_replicas()?;
        let before_repair = || self.exclude_damaged_replicas();
        self.disks.mount_device(self.name, (&array.device(), array.bytes()), options, before_repair)
    }

    /// The device of a block volume, with 4096-byte sectors. Fails like [`MirroredVolume::mount`].
    pub fn device(&self) -> Result<PathBuf, DiskError> {
        Ok(self.running_as(true)?.device())
    }

    /// Flushes the file system to the replicas and blocks writes until [`MirroredVolume::thaw`] or [`thaw_all`](crate::thaw_all). Does
    /// nothing if it is not mounted.
    pub fn freeze(&self) -> Result<(), DiskError> {
        let _turn = self.lock()?;
        self.disks.freeze(self.name)
    }

    /// Thaws the file system if it is frozen, and unblocks the writes that an interrupted expansion has blocked.
    pub fn thaw(&self) -> Result<(), DiskError> {
        let _turn = self.lock()?;
        self.disks.thaw(self.name)
    }

    /// Unmounts the file system if it is mounted.
    pub fn unmount(&self) -> Result<(), DiskError> {
        let _turn = self.lock()?;
        self.disks.unmount(self.name)
    }

    /// Unmounts and closes the volume if it is open. Fails while it is in use elsewhere.
    pub fn close(&self) -> Result<(), DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        if self.finish_expansion().is_err() {
            // Without a bitmap, the blocked writes must reach no replica.
            self.abandon()?;
            self.unblock_writes()?;
        }
        self.disks.unmount(self.name)?;
        let _generation = self.lock_generation()?;
        // A volume must close also while a member fails.
        let _ = self.advance_after_writes();
        self.tear_down()
    }

    /// Takes the volume's lock, and completes an interrupted expansion.
    fn lock(&self) -> Result<VolumeGuard<'_>, DiskError> {
        let guard = self.disks.turns.take(self.name)?;
        self.finish_expansion()?;
        Ok(guard)
    }

    fn geometry(&self, array: &RaidArray) -> superblock::ArrayGeometry {
        superblock::ArrayGeometry { id: self.id, bytes: array.bytes(), width: array.width() }
    }

    fn observe_open(&self) -> Result<OpenVolume, DiskError> {
        let (array, mut legs) = (self.array(), BTreeMap::new());
        for leg in self.runtime_state.legs() {
            legs.extend(self.observe_leg(&array, leg)?.map(|seen| (leg, seen)));
        }
        let mounted = self.disks.is_mounted(self.name);
        Ok(OpenVolume { width: array.width(), bytes: array.bytes(), mounted, legs })
    }

    fn observe_leg(&self, array: &RaidArray, leg: u32) -> Result<Option<RaidMember>, DiskError> {
        let is_at_work = || self.disks.turns.is_locked(self.name);
        let was_at_work = is_at_work();
        let Some(gate) = self.gate(leg).look()? else { return Ok(None) };
        let offer = self.runtime_state.offer(leg);
        let connection = offer.as_deref().map(|it| self.connection(it)).transpose()?;
        let connected = connection.is_none_or(|it| it.is_live());
        let syncing = || RaidMemberState::Syncing { left_bytes: array.left_bytes() };
        let seeded = self.runtime_state.seeded(leg);
        let state = match (&gate.passage, array.member(&gate).filter(|_| array.is_running())) {
            (HoldState::GivenUp, _) => return Ok(None),
            // md already shows a member as faulty while it waits to write the bad block log.
            (HoldState::Held, _) if connected => RaidMemberState::Held,
            (_, Some(MemberState::Faulty)) => RaidMemberState::Failed,
            (HoldState::Held, _) => RaidMemberState::Held,
            (HoldState::Open, _) if !connected => RaidMemberState::Held,
            (HoldState::Open, Some(MemberState::WriteError)) => RaidMemberState::Failed,
            (HoldState::Open, _) if self.runtime_state.has(Flag::Damaged(leg)) => {
                RaidMemberState::Damaged
            }
            (HoldState::Open, None) if seeded.is_some() => RaidMemberState::Seeding {
                left_bytes: array.bytes().saturating_sub(seeded.unwrap_or(0)),
            },
            (HoldState::Open, None) if !was_at_work && !is_at_work() => RaidMemberState::Failed,
            (HoldState::Open, None | Some(MemberState::Behind)) => syncing(),
            (HoldState::Open, Some(MemberState::InSync)) => {
                if self.runtime_state.is_joining(leg) && array.is_flushing() {
                    syncing()
                } else {
                    self.runtime_state.joined(leg);
                    RaidMemberState::InSync
                }
            }
        };
        Ok(Some(RaidMember { offer, connected, state, completions: gate.read_completions() }))
    }

    /// Creates an I/O hold in front of a replica of at least `bytes`. The hold is a dm-multipath device that queues I/O while the replica
    /// fails.
    fn create_hold(
        &self,
        leg: u32,
        place: &ReplicaLocation,
        bytes: u64,
    ) -> Result<io_hold::HoldStatus, DiskError> {
        let (gate, length) = (self.gate(leg), HEAD_BYTES.saturating_add(bytes));
        match place {
            ReplicaLocation::Own => {
                self.runtime_state.add(leg, None)?;
                let own = self.disks.open_device(self.name, &self.copy()?)?;
                gate.connect(&own.path, length)
            }
            ReplicaLocation::Offered { address, offer, patience } => {
                self.runtime_state.add(leg, Some(offer))?;
                gate.connect(&self.connection(offer)?.make(*address, *patience)?, length)
            }
        }
    }

    /// Stops a comparison, and removes dropped members from the RAID array. Blocks while another member's I/O is held.
    fn prepare_change(&self) -> Result<(), DiskError> {
        self.interrupt_comparison()?;
        for leg in self.runtime_state.legs() {
            match self.gate(leg).look()? {
                Some(gate) if gate.passage != HoldState::GivenUp => continue,
                Some(gate) => self.array().remove(&gate)?,
                None => {}
            }
            self.forget(leg)?;
        }
        Ok(())
    }

    fn tear_down(&self) -> Result<(), DiskError> {
        self.array().stop()?;
        self.runtime_state.legs().into_iter().try_for_each(|leg| self.forget(leg))?;
        self.disks.release_device(self.name)?;
        self.runtime_state.end()
    }

    fn forget(&self, leg: u32) -> Result<(), DiskError> {
        self.give_up(leg)?;
        self.gate(leg).remove()?;
        self.runtime_state.remove(leg)
    }

    fn disconnect(&self, offer: Option<String>) {
        if let Some(Ok(connection)) = offer.map(|it| self.connection(&it)) {
            connection.end();
        }
    }

    fn running_as(&self, block: bool) -> Result<RaidArray, DiskError> {
        let array = self.running()?;
        match self.runtime_state.is_block() == block {
            true => Ok(array),
            false => Err(DiskError::Mode(self.name.to_owned())),
        }
    }

    fn running(&self) -> Result<RaidArray, DiskError> {
        Some(self.array())
            .filter(RaidArray::is_running)
            .ok_or_else(|| DiskError::Closed(self.name.to_owned()))
    }

    fn connection(&self, offer: &str) -> Result<Connection, DiskError> {
        nvme_initiator::Nqns::new(self.name, offer).map(Connection)
    }

    fn array(&self) -> RaidArray {
        RaidArray::new(self.id)
    }

    fn gate(&self, leg: u32) -> IoHold {
        IoHold::new(self.id, leg)
    }
}

fn digest(text: &str) -> [u8; 16] {
    let mut first = [0; 16];
    first.copy_from_slice(&Sha256::digest(text)[..16]);
    first
}
