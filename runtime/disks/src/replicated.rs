//! Data path of replicated volumes. The kernel mirrors every write; this module configures it and copies the initial
//! data to new replicas.
//!
//! ```text
//! ext4 ── linear ── md RAID 1 ─┬─ I/O hold ── error filter ── origin ── loop device ── local replica
//!                              └─ I/O hold ── error filter ── NVMe/TCP ── export ── remote replica
//! ```
//!
//! A replica is a file of [`Disks`], created with [`crate::FileSpec::copy`], and expanded and deleted like any other.
//! On the primary (the node that writes), each replica is a RAID member behind an I/O hold, which is a dm-multipath
//! device. The hold queues failed I/O until the member is reconnected or dropped, so a write that a replica lacks is
//! acknowledged only after the caller has allowed it.
//!
//! `podium_replicated_volumes` decides which machine is the primary and when a member may be dropped.
//!
//! # Invariants
//!
//! - md's metadata is not trusted, except for the write-intent bitmap. Superblocks are rewritten whenever a replica is
//!   added.
//! - Wherever two replicas differ, one has a dirty bit. md clears no bits while the array has an empty slot, and a
//!   joining replica contributes its own.
//! - A connection is never re-established, because a write from the old connection could land after a newer one.
//! - [`MirroredVolume::observe`], [`MirroredVolume::give_up`], [`MirroredVolume::heal`] and [`MirroredVolume::abandon`]
//!   never block on an I/O hold. Other calls may.

mod bitmap_cleaning;
mod comparison;
mod error_filter;
mod expansion;
mod free_space;
mod generation;
mod initial_sync;
mod inspection;
mod io_hold;
mod ioctl;
mod linear_device;
mod nvme_initiator;
mod nvme_target;
mod raid;
mod rate_limit;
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
pub(crate) use linear_device::is_replicated_device;
use nvme_initiator::Connection;
use raid::{MemberState, RaidArray};
use runtime_state::{Flag, RuntimeState};
pub(crate) use superblock::HEADER_BYTES;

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
        /// The keep-alive timeout, in whole seconds and at least one. If the replica stops responding, its I/O is held
        /// (queued) after at most 1.5 times this timeout.
        keep_alive_timeout: Duration,
    },
}

/// How much data is copied to a replica that joins the RAID array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resync {
    /// Copy only the chunks that are dirty on either side. The replica must have been in sync, and its RAID slot must
    /// have stayed empty since. One that turns out to have been rolled back gets [`Resync::Whole`].
    Partial,
    /// Copy all used blocks, through calls to [`MirroredVolume::seed`]. The rest of the replica is zeroed, as are the
    /// blocks of deleted files on all replicas.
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
    /// Whether the connection is live. A member whose I/O is held (queued) although it is connected has a failing disk
    /// and must not be reconnected, because data lost by a failed flush is not rewritten.
    pub connected: bool,
    pub state: RaidMemberState,
    /// The numbers of completed reads and writes, each only while more are in flight. A number that does not change
    /// shows a hung disk.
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
    /// The member is in sync, but its file system is damaged and that of another member is not. It needs
    /// [`Resync::Whole`].
    Damaged,
    /// The RAID array runs without the member: adding it was interrupted, or an I/O error reached the array instead of
    /// being held.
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
    /// Exports the replica at a local address to any client that knows the export name. Other exports of the replica
    /// are removed first. The name must be new and consist of at most 64 letters, digits and hyphens.
    ///
    /// Returns [`DiskError::InUse`] while the replica is a member of a local array.
    pub fn offer(&self, address: Ipv4Addr, export_name: &str) -> Result<(), DiskError> {
        let _guard = self.disks.locks.take(self.name)?;
        let file = self.replica_file()?;
        let paths = self.export_paths(&file.path);
        if nvme_target::active_export(self.name, &paths).as_deref() == Some(export_name) {
            return Ok(());
        }
        // Only remote members are reached through an export (`offer`).
        let has_local_member =
            |open: OpenVolume| open.legs.values().any(|member| member.offer.is_none());
        if self.observe()?.open.is_some_and(has_local_member) {
            return Err(DiskError::InUse(self.name.to_owned()));
        }
        let names = nvme_initiator::Nqns::new(self.name, export_name)?;
        nvme_target::fence(self.name, Some(&paths))?;
        self.disks.release_device(self.name)?;
        if LoopDevice::of(&file.path)?.is_none() {
            return nvme_target::make(&names, &file.path, address);
        }
        // The loop device is still attached, so the replica has a snapshot, which a write to the file would bypass.
        // Export the device instead, through a symlink.
        let device = self.disks.open_device(self.name, &file)?;
        let [_file, link] = &paths;
        create_directory(&link.with_file_name(""))?;
        ignore_not_found(std::fs::remove_file(link)).map_err(failed("remove", link))?;
        std::os::unix::fs::symlink(&device.path, link).map_err(failed("create", link))?;
        nvme_target::make(&names, link, address)
    }

    /// Removes the export. On return, no remote write is in flight and all acknowledged writes are on disk.
    pub fn fence(&self) -> Result<(), DiskError> {
        let replica = self.replica_file();
        let paths = replica.as_ref().ok().map(|file| self.export_paths(&file.path));
        nvme_target::fence(self.name, paths.as_ref())?;
        match replica {
            Err(DiskError::Missing(_)) => Ok(()),
            replica => replica?.sync(),
        }
    }

    /// Reads the volume's local state.
    pub fn observe(&self) -> Result<ObservedVolume, DiskError> {
        let replica = self.replica_file().ok();
        let offer = replica
            .as_ref()
            .and_then(|file| nvme_target::active_export(self.name, &self.export_paths(&file.path)));
        let open = self.runtime_state.exists().then(|| self.observe_open()).transpose()?;
        Ok(ObservedVolume { bytes: replica.map(|file| file.bytes), offer, open })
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

    fn replica_file(&self) -> Result<VolumeFile, DiskError> {
        let file = self.disks.get(self.name)?;
        match file.kind.purpose {
            Purpose::Replica => Ok(file),
            Purpose::Volume | Purpose::Snapshot => Err(DiskError::Mode(self.name.to_owned())),
        }
    }
}

/// Operations on the primary, the node that writes to the volume.
impl MirroredVolume<'_> {
    /// Removes any export of the local replica and starts a RAID array of `width` slots with that replica as member
    /// `own_id`. Does nothing if the volume is open.
    ///
    /// Returns [`DiskError::Missing`] if there is no local replica.
    pub fn open(&self, own_id: u32, width: u32) -> Result<(), DiskError> {
        let _guard = self.disks.locks.take(self.name)?;
        if self.array().is_running() {
            return Ok(());
        }
        let _generation = self.lock_generation()?;
        self.tear_down()?;
        self.fence()?;
        let replica = self.replica_file()?;
        let opened = self.runtime_state.begin(replica.kind.block).and_then(|()| {
            self.runtime_state.set(Flag::Linear)?;
            let hold = self.create_hold(own_id, &ReplicaLocation::Own, replica.bytes)?;
            self.open_generation(own_id, &hold)?;
            self.array().start(
                &hold,
                superblock::ArrayGeometry { id: self.id, bytes: replica.bytes, width },
            )
        });
        opened.inspect_err(|_| drop(self.tear_down()))
    }

    /// Adds a replica as a RAID member, which then resyncs. Does nothing for an existing member.
    ///
    /// Fails if the replica is unreachable or too small, and may fail with [`DiskError::Resyncing`] while another
    /// member resyncs. On error the replica is not a member.
    pub fn join(
        &self,
        member_id: u32,
        location: &ReplicaLocation,
        resync: Resync,
    ) -> Result<(), DiskError> {
        let _guard = self.lock()?;
        let array = self.running()?;
        self.prepare_change()?;
        // Each member is behind an I/O hold, a dm-multipath device. If that exists, the member is already in the array,
        // or is receiving its initial copy (seeding), or else is in an unusable state.
        if let Some(hold) = self.hold(member_id).status()? {
            return match array.member(&hold) {
                Some(_) => Ok(()),
                None if self.runtime_state.seeded(member_id).is_some() => Ok(()),
                None => Err(DiskError::InUse(self.name.to_owned())),
            };
        }
        if *location == ReplicaLocation::Own {
            // Remove the local replica's exports, so that no other machine writes to it.
            self.fence()?;
        }
        let geometry = self.geometry(&array);
        let _generation = self.lock_generation()?;
        let created = self.create_hold(member_id, location, geometry.bytes);
        let joined = created.and_then(|hold| {
            if resync == Resync::Whole || self.choose_resync(member_id, &hold)? == Resync::Whole {
                return self.begin_seeding(member_id, &hold);
            }
            // Write the generation record, which detects rolled-back replicas, before md copies the dirty chunks.
            self.share_generation(member_id, &hold)?;
            let is_remote = *location != ReplicaLocation::Own;
            array.set_resync_rate(self.share_of_rate())?;
            array.add(&hold, geometry, is_remote)
        });
        joined.inspect_err(|_| drop(self.give_up(member_id)))
    }

    /// Reconnects a disconnected RAID member to a new export of the same replica, and releases its queued writes.
    ///
    /// Fails like [`MirroredVolume::join`], or with [`DiskError::Closed`] if the member was dropped. On error I/O stays
    /// held.
    pub fn heal(&self, member_id: u32, location: &ReplicaLocation) -> Result<(), DiskError> {
        // The dm-multipath device that queues the member's I/O.
        let hold = self.hold(member_id);
        let closed = || DiskError::Closed(self.name.to_owned());
        let old_export = self.runtime_state.offer(member_id).ok_or_else(closed)?;
        let ReplicaLocation::Offered { address, offer: export, keep_alive_timeout } = location
        else {
            return Err(closed());
        };
        let connection = self.connection(export)?;
        // An export whose connection has ended cannot be used again.
        if old_export == *export && !connection.is_live() {
            return Err(closed());
        }
        let device = connection.make(*address, *keep_alive_timeout)?;
        self.check_generation(member_id, &device).inspect_err(|_| connection.end())?;
        let _guard = self.disks.locks.take(hold.name())?;
        let Some(status) = hold.status()?.filter(|status| status.state != HoldState::GivenUp)
        else {
            connection.end();
            return Err(closed());
        };
        self.runtime_state.connect(member_id, export)?;
        hold.connect(&device, status.bytes)?;
        if old_export != *export {
            self.disconnect(Some(old_export));
        }
        Ok(())
    }

    /// Drops a RAID member: its queued and future I/O fails, and the volume continues without it. Waits for in-flight
    /// I/O, up to the keep-alive timeout.
    pub fn give_up(&self, member_id: u32) -> Result<(), DiskError> {
        let hold = self.hold(member_id);
        let _guard = self.disks.locks.take(hold.name())?;
        let dropped = hold.give_up();
        self.disconnect(self.runtime_state.offer(member_id));
        dropped
    }

    /// Drops all RAID members, and returns the first error. A pending write that one replica has completed may be
    /// acknowledged, so all processes that use the volume must have been killed.
    pub fn abandon(&self) -> Result<(), DiskError> {
        // The members that hold the writes back go last. Otherwise the array would accept new writes without them
        // until the working members are dropped too.
        let mut member_ids = self.runtime_state.member_ids();
        member_ids.sort_by_cached_key(|&member_id| self.is_failing(member_id));
        let results: Vec<_> =
            member_ids.into_iter().map(|member_id| self.give_up(member_id)).collect();
        results.into_iter().collect()
    }

    /// Whether a member's I/O is being queued, or its state cannot be read.
    fn is_failing(&self, member_id: u32) -> bool {
        match self.observe_member(&self.array(), member_id) {
            Ok(member) => member.is_some_and(|member| member.state == RaidMemberState::Held),
            Err(_) => true,
        }
    }

    /// Sets the number of RAID slots. Fails if there are more members than that, or during a resync.
    pub fn set_width(&self, width: u32) -> Result<(), DiskError> {
        let _guard = self.lock()?;
        let array = self.running()?;
        self.prepare_change()?;
        // md does not know that a member which is being seeded needs its slot to stay empty.
        if self.runtime_state.member_ids().len() > width as usize {
            return Err(DiskError::InUse(self.name.to_owned()));
        }
        array.set_width(width)
    }

    /// Mounts the file system with mount(8) `options`, and returns the mount point.
    ///
    /// Returns [`DiskError::Closed`] if the volume is not open, and [`DiskError::Mode`] for a block volume.
    pub fn mount(&self, options: &[String]) -> Result<PathBuf, DiskError> {
        let _guard = self.lock()?;
        let array = self.running_as(false)?;
        let members = self.observe_open()?.legs;
        if members.into_keys().any(|member_id| self.runtime_state.has(Flag::Damaged(member_id))) {
            return Err(DiskError::ReplicaDamaged(self.name.to_owned()));
        }
        let device = self.prepare_device(&array)?;
        self.protect_absent_replicas(&device)?;
        let before_repair = || self.exclude_damaged_replicas();
        self.disks.mount_device(self.name, &device, array.bytes(), options, before_repair)
    }

    /// The device of a block volume, with 4096-byte sectors. Fails like [`MirroredVolume::mount`].
    pub fn device(&self) -> Result<PathBuf, DiskError> {
        let _guard = self.disks.locks.take(self.name)?;
        self.prepare_device(&self.running_as(true)?)
    }

    /// Flushes the file system to the replicas and blocks writes until [`MirroredVolume::thaw`] or
    /// [`thaw_all`](crate::thaw_all). Does nothing if it is not mounted.
    pub fn freeze(&self) -> Result<(), DiskError> {
        let _guard = self.lock()?;
        self.disks.freeze(self.name)
    }

    /// Thaws the file system if it is frozen, and unblocks the writes that an interrupted expansion has blocked.
    pub fn thaw(&self) -> Result<(), DiskError> {
        let _guard = self.lock()?;
        self.disks.thaw(self.name)
    }

    /// Unmounts the file system if it is mounted.
    pub fn unmount(&self) -> Result<(), DiskError> {
        let _guard = self.lock()?;
        self.disks.unmount(self.name)
    }

    /// Unmounts and closes the volume if it is open. Fails while it is in use elsewhere.
    pub fn close(&self) -> Result<(), DiskError> {
        let _guard = self.disks.locks.take(self.name)?;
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
        let guard = self.disks.locks.take(self.name)?;
        self.finish_expansion()?;
        Ok(guard)
    }

    fn geometry(&self, array: &RaidArray) -> superblock::ArrayGeometry {
        superblock::ArrayGeometry { id: self.id, bytes: array.bytes(), width: array.width() }
    }

    fn observe_open(&self) -> Result<OpenVolume, DiskError> {
        let array = self.array();
        let mut legs = BTreeMap::new();
        for member_id in self.runtime_state.member_ids() {
            legs.extend(self.observe_member(&array, member_id)?.map(|member| (member_id, member)));
        }
        let mounted = self.disks.is_mounted(self.name);
        Ok(OpenVolume { width: array.width(), bytes: array.bytes(), mounted, legs })
    }

    /// Derives a RAID member's state from md, from its NVMe connection and from its I/O hold, the dm-multipath device
    /// that queues I/O while the replica fails. Returns `None` if the member was dropped or has no hold.
    fn observe_member(
        &self,
        array: &RaidArray,
        member_id: u32,
    ) -> Result<Option<RaidMember>, DiskError> {
        let is_locked = || self.disks.locks.is_locked(self.name);
        let was_locked = is_locked();
        let Some(hold) = self.hold(member_id).status()? else { return Ok(None) };
        // The name of the export through which a remote member is reached.
        let offer = self.runtime_state.offer(member_id);
        let connection = offer.as_deref().map(|offer| self.connection(offer)).transpose()?;
        let connected = connection.is_none_or(|connection| connection.is_live());
        let syncing = || RaidMemberState::Syncing { left_bytes: array.left_bytes() };
        // The progress of the initial copy, during which md does not know the member yet.
        let seeded_bytes = self.runtime_state.seeded(member_id);
        let md_state = match array.member(&hold) {
            Some(state) if array.is_running() => Some(state),
            Some(_) | None => None,
        };
        let state = match (&hold.state, md_state) {
            (HoldState::GivenUp, _) => return Ok(None),
            // md already shows a member as faulty while it waits to write the bad block log.
            (HoldState::Held, _) if connected => RaidMemberState::Held,
            (_, Some(MemberState::Faulty)) => RaidMemberState::Failed,
            (HoldState::Held, _) => RaidMemberState::Held,
            (HoldState::Open, _) if !connected => RaidMemberState::Held,
            (HoldState::Open, Some(MemberState::WriteError)) => RaidMemberState::Failed,
            (HoldState::Open, _) if self.runtime_state.has(Flag::Damaged(member_id)) => {
                RaidMemberState::Damaged
            }
            (HoldState::Open, None) if seeded_bytes.is_some() => RaidMemberState::Seeding {
                left_bytes: array.bytes().saturating_sub(seeded_bytes.unwrap_or(0)),
            },
            // Missing from md, and no operation that could be adding it holds the volume's lock.
            (HoldState::Open, None) if !was_locked && !is_locked() => RaidMemberState::Failed,
            (HoldState::Open, None | Some(MemberState::Behind)) => syncing(),
            (HoldState::Open, Some(MemberState::InSync)) => {
                // md reports a new member as in sync before its data is flushed.
                if self.runtime_state.is_joining(member_id) && array.is_flushing() {
                    syncing()
                } else {
                    self.runtime_state.joined(member_id);
                    RaidMemberState::InSync
                }
            }
        };
        Ok(Some(RaidMember { offer, connected, state, completions: hold.read_completions() }))
    }

    /// Creates an I/O hold in front of a replica of at least `bytes`. The hold is a dm-multipath device that queues I/O
    /// while the replica fails.
    fn create_hold(
        &self,
        member_id: u32,
        location: &ReplicaLocation,
        bytes: u64,
    ) -> Result<io_hold::HoldStatus, DiskError> {
        let hold = self.hold(member_id);
        let length = HEADER_BYTES.saturating_add(bytes);
        match location {
            ReplicaLocation::Own => {
                self.runtime_state.add(member_id, None)?;
                let device = self.disks.open_device(self.name, &self.replica_file()?)?;
                hold.connect(&device.path, length)
            }
            ReplicaLocation::Offered { address, offer, keep_alive_timeout } => {
                self.runtime_state.add(member_id, Some(offer))?;
                hold.connect(&self.connection(offer)?.make(*address, *keep_alive_timeout)?, length)
            }
        }
    }

    /// Stops a comparison, and removes dropped members from the RAID array. Blocks while another member's I/O is held.
    fn prepare_change(&self) -> Result<(), DiskError> {
        self.interrupt_comparison()?;
        for member_id in self.runtime_state.member_ids() {
            match self.hold(member_id).status()? {
                Some(hold) if hold.state != HoldState::GivenUp => continue,
                Some(hold) => self.array().remove(&hold)?,
                None => {}
            }
            self.forget(member_id)?;
        }
        Ok(())
    }

    fn tear_down(&self) -> Result<(), DiskError> {
        self.linear().remove()?;
        self.array().stop()?;
        self.runtime_state
            .member_ids()
            .into_iter()
            .try_for_each(|member_id| self.forget(member_id))?;
        self.disks.release_device(self.name)?;
        self.runtime_state.end()
    }

    fn forget(&self, member_id: u32) -> Result<(), DiskError> {
        self.give_up(member_id)?;
        self.hold(member_id).remove()?;
        self.runtime_state.remove(member_id)
    }

    fn disconnect(&self, offer: Option<String>) {
        if let Some(Ok(connection)) = offer.map(|offer| self.connection(&offer)) {
            connection.end();
        }
    }

    fn running_as(&self, block: bool) -> Result<RaidArray, DiskError> {
        let array = self.running()?;
        if self.runtime_state.is_block() != block {
            return Err(DiskError::Mode(self.name.to_owned()));
        }
        Ok(array)
    }

    fn running(&self) -> Result<RaidArray, DiskError> {
        let array = self.array();
        if !array.is_running() {
            return Err(DiskError::Closed(self.name.to_owned()));
        }
        Ok(array)
    }

    fn connection(&self, offer: &str) -> Result<Connection, DiskError> {
        nvme_initiator::Nqns::new(self.name, offer).map(Connection)
    }

    fn array(&self) -> RaidArray {
        RaidArray::new(self.id)
    }

    fn hold(&self, member_id: u32) -> IoHold {
        IoHold::new(self.id, member_id)
    }
}

fn digest(text: &str) -> [u8; 16] {
    let mut first = [0; 16];
    first.copy_from_slice(&Sha256::digest(text)[..16]);
    first
}
