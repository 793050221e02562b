//! Volumes that are mirrored on several machines. The kernel mirrors every write; this module sets that up, and seeds new replicas.
//!
//! ```text
//!                            the writer                                      a machine with a copy
//!   ext4 ── md RAID1 ──┬── gate ── loop device ── its own copy
//!                      ├── gate ── NVMe over TCP ─────────────────────────── offer ── its copy
//!                      └── …
//! ```
//!
//! A copy is a file of [`Disks`], made with [`Order::copy`](crate::FileSpec::copy), and grown and erased as any other. The way from md to
//! one copy is a leg. Its gate holds all that the leg fails, neither done nor failed, until the leg is healed or given up: so no write is
//! acknowledged that a copy lacks, unless somebody has said that it may.
//!
//! Deliberately elsewhere: who may write, and when a leg may be given up (`podium_replicated_volumes`). Nothing is decided here.
//!
//! # Invariants
//!
//! - What md has written of itself is never believed, but for its dirty bits: superblocks are written anew whenever it is given a copy.
//! - Wherever two copies differ, one of them has a dirty bit. md clears none while the array has an empty slot, and a copy that
//!   joins adds its own.
//! - No connection is made twice: a write of an earlier one could land behind a later one's.
//! - [`MirroredVolume::observe`], [`MirroredVolume::give_up`], [`MirroredVolume::heal`] and [`MirroredVolume::abandon`] do not wait for a gate. All else may.

mod initial_sync;
mod io_hold;
mod ioctl;
mod nvme_initiator;
mod nvme_target;
mod raid;
mod runtime_state;
mod superblock;
mod sysfs;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_init::ext4::BLOCK_BYTES;
use podium_init::replicated_volumes::named;
use sha2::{Digest as _, Sha256};

use crate::disk::{Purpose, VolumeFile};
use crate::error::{DiskError, check_name};
use crate::files::Disks;
use crate::loop_device::{DeviceLifetime, LoopDevice};
use io_hold::{HoldState, IoHold};
use nvme_initiator::Connection;
use raid::{MemberState, RaidArray};
use runtime_state::RuntimeState;
pub(crate) use superblock::HEAD_BYTES;

/// What the kernel must have before anything here is called, in this order.
pub const MODULES: [&str; 6] =
    ["loop", "raid1", "dm_multipath", "dm_round_robin", "nvme_tcp", "nvmet_tcp"];
/// Of offers (IANA: NVM Express over Fabrics).
pub const PORT: u16 = 4420;

/// One volume, as far as this machine has to do with it. Making one touches nothing.
#[derive(Debug)]
pub struct MirroredVolume<'a> {
    disks: &'a Disks,
    name: &'a str,
    /// Stands for the name where the kernel takes only short ones.
    id: [u8; 16],
    notes: RuntimeState,
}

/// Where a copy is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaLocation {
    /// On this machine.
    Own,
    /// Another offers it.
    Offered {
        /// That machine's.
        address: Ipv4Addr,
        /// As it was given to [`MirroredVolume::offer`].
        offer: String,
        /// How long that machine may be silent; whole seconds, and at least one. The gate holds half as much later at the latest.
        patience: Duration,
    },
}

/// How much of a copy that joins is written anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resync {
    /// What is dirty here or there. Only for one that has been in sync, and has had a slot kept for it ever since.
    Partial,
    /// All used blocks, by calls of [`MirroredVolume::seed`]. The rest of the replica is zeroed.
    Whole,
}

/// What the machine has of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedVolume {
    /// How large its copy is; `None` without one, or while its disk cannot be read.
    pub bytes: Option<u64>,
    /// Under which name that is offered.
    pub offer: Option<String>,
    /// The volume, if it is open here. One that was not opened or closed to the end has no leg in sync, and is to be closed.
    pub open: Option<OpenVolume>,
}

/// A volume on its writer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenVolume {
    /// For how many copies it has slots.
    pub width: u32,
    /// How large it is.
    pub bytes: u64,
    /// Whether its file system is mounted.
    pub mounted: bool,
    /// Those that are not given up, by their numbers.
    pub legs: BTreeMap<u32, RaidMember>,
}

/// The way to one copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaidMember {
    /// The offer that it was last connected to; `None` for the writer's own copy.
    pub offer: Option<String>,
    /// Whether that connection lives. A leg that is held although it does has a failing disk, and must not be healed: what a failed
    /// flush has lost is not written again.
    pub connected: bool,
    /// How it stands.
    pub state: RaidMemberState,
}

/// See [`RaidMember`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaidMemberState {
    /// Its gate holds writes, or will hold the next.
    Held,
    /// It needs more calls of [`MirroredVolume::seed`].
    Seeding {
        /// The part of the volume that has not been scanned yet.
        left_bytes: u64,
    },
    /// md copies the dirty chunks to it.
    Syncing {
        /// Of the volume that are still to be looked at.
        left_bytes: u64,
    },
    /// It has all that was acknowledged.
    InSync,
    /// md goes on without it: it was never joined to the end, or an error has passed the gate.
    Failed,
}

impl Disks {
    /// The mirrored volume of this name.
    ///
    /// # Errors
    /// [`DiskError::Name`].
    pub fn mirror<'a>(&'a self, name: &'a str) -> Result<MirroredVolume<'a>, DiskError> {
        check_name(name)?;
        let notes = RuntimeState(self.layout.run.join(name));
        Ok(MirroredVolume { disks: self, name, id: digest(name), notes })
    }

    /// The names of the mirrored volumes that are open here.
    #[must_use]
    pub fn open_mirrors(&self) -> Vec<String> {
        named(&self.layout.run, "")
    }
}

/// On a machine that has a copy.
impl MirroredVolume<'_> {
    /// Offers the copy at an address of this machine, to whoever knows the name: letters, digits and hyphens, 64 at most, never used
    /// before. Any other offer of it is fenced first.
    ///
    /// # Errors
    /// [`DiskError::InUse`] while the copy is a leg of this machine's own, and the kernel's.
    pub fn offer(&self, address: Ipv4Addr, offer: &str) -> Result<(), DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        let file = self.copy()?.path;
        if nvme_target::standing(self.name, &file).as_deref() == Some(offer) {
            return Ok(());
        }
        if LoopDevice::of(&file)?.is_some() {
            return Err(DiskError::InUse(self.name.to_owned()));
        }
        nvme_target::fence(self.name, Some(&file))?;
        nvme_target::make(&nvme_initiator::Nqns::new(self.name, offer)?, &file, address)
    }

    /// Takes the offer back. When this returns, no write of another machine is under way, and all that it was told are on the disk.
    ///
    /// # Errors
    /// The kernel's, and the disk's.
    pub fn fence(&self) -> Result<(), DiskError> {
        let copy = self.copy();
        nvme_target::fence(self.name, copy.as_ref().ok().map(|it| it.path.as_path()))?;
        match copy {
            Err(DiskError::Missing(_)) => Ok(()),
            copy => copy?.sync(),
        }
    }

    /// What there is of it.
    ///
    /// # Errors
    /// The kernel's.
    pub fn observe(&self) -> Result<ObservedVolume, DiskError> {
        let copy = self.copy().ok();
        let offer = copy.as_ref().and_then(|it| nvme_target::standing(self.name, &it.path));
        let open = self.notes.exist().then(|| self.observe_open()).transpose()?;
        Ok(ObservedVolume { bytes: copy.map(|it| it.bytes), offer, open })
    }

    pub(crate) fn is_offered(&self, file: &Path) -> bool {
        nvme_target::standing(self.name, file).is_some()
    }

    /// Tells the writer that the file has grown.
    pub(crate) fn follow_file(&self, file: &Path) -> Result<(), DiskError> {
        nvme_target::follow_size(self.name, file)
    }

    fn copy(&self) -> Result<VolumeFile, DiskError> {
        let found = self.disks.get(self.name)?;
        match found.form.purpose {
            Purpose::Copy => Ok(found),
            Purpose::Volume | Purpose::Snapshot => Err(DiskError::Mode(self.name.to_owned())),
        }
    }
}

/// On the writer.
impl MirroredVolume<'_> {
    /// Fences the own copy, and opens the volume on it alone, as the leg `own`, with slots for `width` copies. One that is open stays as it is.
    ///
    /// # Errors
    /// [`DiskError::Missing`] without a copy, and the kernel's.
    pub fn open(&self, own: u32, width: u32) -> Result<(), DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        if self.array().runs() {
            return Ok(());
        }
        self.take_down()?;
        self.fence()?;
        let copy = self.copy()?;
        let opened = self.notes.begin(copy.form.block).and_then(|()| {
            let gate = self.lay(own, &ReplicaLocation::Own, copy.bytes)?;
            self.array()
                .start(&gate, superblock::ArrayGeometry { id: self.id, bytes: copy.bytes, width })
        });
        opened.inspect_err(|_| drop(self.take_down()))
    }

    /// Makes a copy a leg, which is in sync some time later. One that is a leg stays as it is.
    ///
    /// # Errors
    /// The copy cannot be reached or is too small, and the kernel's. It is no leg then.
    pub fn join(&self, leg: u32, place: &ReplicaLocation, resync: Resync) -> Result<(), DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        let array = self.running()?;
        self.tidy()?;
        if let Some(gate) = self.gate(leg).look()? {
            return match array.member(&gate) {
                Some(_) => Ok(()),
                None if self.notes.seeded(leg).is_some() => Ok(()),
                None => Err(DiskError::InUse(self.name.to_owned())),
            };
        }
        if *place == ReplicaLocation::Own {
            self.fence()?;
        }
        let shape =
            superblock::ArrayGeometry { id: self.id, bytes: array.bytes(), width: array.width() };
        let laid = self.lay(leg, place, shape.bytes);
        let joined = laid.and_then(|gate| match resync {
            Resync::Partial => array.add(&gate, shape, *place != ReplicaLocation::Own),
            Resync::Whole => self.begin_seeding(leg, &gate),
        });
        joined.inspect_err(|_| drop(self.give_up(leg)))
    }

    /// Leads a leg whose connection was cut to a new offer of the same copy. What its gate holds is written there.
    ///
    /// # Errors
    /// [`DiskError::Closed`] if the leg was given up, and as [`MirroredVolume::join`]; it is held as before then.
    pub fn heal(&self, leg: u32, place: &ReplicaLocation) -> Result<(), DiskError> {
        let (gate, closed) = (self.gate(leg), || DiskError::Closed(self.name.to_owned()));
        let before = self.notes.offer(leg).ok_or_else(closed)?;
        let ReplicaLocation::Offered { address, offer, patience } = place else {
            return Err(closed());
        };
        let connection = self.connection(offer)?;
        if before == *offer && !connection.lives() {
            return Err(closed());
        }
        let device = connection.make(*address, *patience)?;
        let _turn = self.disks.turns.take(gate.name())?;
        let Some(seen) = gate.look()?.filter(|it| it.passage != HoldState::GivenUp) else {
            connection.end();
            return Err(closed());
        };
        self.notes.connect(leg, offer)?;
        gate.lead_to(device, seen.bytes)?;
        self.disconnect(Some(before).filter(|old| old != offer));
        Ok(())
    }

    /// Fails what a leg's gate holds, and all that comes: the volume goes on without that copy. This waits for what the copy has been
    /// sent, so for a silent machine as long as its patience.
    ///
    /// # Errors
    /// The kernel's.
    pub fn give_up(&self, leg: u32) -> Result<(), DiskError> {
        let gate = self.gate(leg);
        let _turn = self.disks.turns.take(gate.name())?;
        gate.give_up()?;
        self.disconnect(self.notes.offer(leg));
        Ok(())
    }

    /// Gives up all legs. Whoever waits for a write may be told that it is done, so all who could have been must be dead or dying.
    ///
    /// # Errors
    /// The first; all are tried.
    pub fn abandon(&self) -> Result<(), DiskError> {
        let each = self.notes.legs().into_iter().map(|leg| self.give_up(leg));
        each.collect::<Vec<_>>().into_iter().collect()
    }

    /// Has slots for so many copies.
    ///
    /// # Errors
    /// There are more legs, or one is being written anew; the kernel's.
    pub fn set_width(&self, width: u32) -> Result<(), DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        let array = self.running()?;
        self.tidy()?;
        // md does not know that a leg which is being seeded needs its slot to stay empty.
        if self.notes.legs().len() > width as usize {
            return Err(DiskError::InUse(self.name.to_owned()));
        }
        array.set_width(width)
    }

    /// Makes the volume so large, in whole MiB, and its file system if that is mounted.
    ///
    /// # Errors
    /// A leg is held, being written anew, or not seen to be as large yet; the kernel's.
    pub fn grow(&self, bytes: u64) -> Result<(), DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        let (array, bytes) = (self.running()?, crate::files::whole_mib(bytes));
        if bytes > array.bytes() {
            self.tidy()?;
            for leg in self.notes.legs() {
                let gate = self.gate(leg);
                let turn = self.disks.turns.take(gate.name())?;
                let seen = gate.lengthen(HEAD_BYTES.saturating_add(bytes))?;
                drop(turn);
                array.use_all_of(&seen)?;
            }
            self.notes.begin_growing(array.bytes())?;
            array.grow(bytes)?;
        }
        if let Some(before) = self.notes.grows_from() {
            array.dirty_behind(before)?;
            self.notes.end_growing()?;
        }
        self.disks.fit_mounted(self.name, &array.device(), array.bytes())
    }

    /// Mounts its file system, and gives the folder. `options` are those of mount(8).
    ///
    /// # Errors
    /// [`DiskError::Closed`], [`DiskError::Mode`] for a block volume, and the kernel's.
    pub fn mount(&self, options: &[String]) -> Result<PathBuf, DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        let array = self.running_as(false)?;
        self.disks.mount_device(self.name, (&array.device(), array.bytes()), options)
    }

    /// The device of a block volume. Its sectors have 4096 bytes.
    ///
    /// # Errors
    /// As [`MirroredVolume::mount`].
    pub fn device(&self) -> Result<PathBuf, DiskError> {
        Ok(self.running_as(true)?.device())
    }

    /// Writes all of its file system to the copies, and holds its writers until [`MirroredVolume::thaw`] or [`thaw_all`](crate::thaw_all).
    /// One that is not mounted is left as it is.
    ///
    /// # Errors
    /// The kernel's.
    pub fn freeze(&self) -> Result<(), DiskError> {
        self.disks.freeze(self.name)
    }

    /// Lets its writers go on, if they are held.
    ///
    /// # Errors
    /// The kernel's.
    pub fn thaw(&self) -> Result<(), DiskError> {
        self.disks.thaw(self.name)
    }

    /// Unmounts its file system, if that is mounted.
    ///
    /// # Errors
    /// The kernel's.
    pub fn unmount(&self) -> Result<(), DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        self.disks.unmount(self.name)
    }

    /// Unmounts and closes it, if it is open.
    ///
    /// # Errors
    /// Somebody has it still open or mounted; the kernel's.
    pub fn close(&self) -> Result<(), DiskError> {
        let _turn = self.disks.turns.take(self.name)?;
        self.disks.unmount(self.name)?;
        self.take_down()
    }

    fn observe_open(&self) -> Result<OpenVolume, DiskError> {
        let (array, mut legs) = (self.array(), BTreeMap::new());
        for leg in self.notes.legs() {
            legs.extend(self.observe_leg(&array, leg)?.map(|seen| (leg, seen)));
        }
        let mounted = self.disks.is_mounted(self.name);
        Ok(OpenVolume { width: array.width(), bytes: array.bytes(), mounted, legs })
    }

    fn observe_leg(&self, array: &RaidArray, leg: u32) -> Result<Option<RaidMember>, DiskError> {
        let is_at_work = || self.disks.turns.is_taken(self.name);
        let was_at_work = is_at_work();
        let Some(gate) = self.gate(leg).look()? else { return Ok(None) };
        let offer = self.notes.offer(leg);
        let connection = offer.as_deref().map(|it| self.connection(it)).transpose()?;
        let connected = connection.is_none_or(|it| it.lives());
        let syncing = || RaidMemberState::Syncing { left_bytes: array.left_bytes() };
        let seeded = self.notes.seeded(leg);
        let state = match (&gate.passage, array.member(&gate).filter(|_| array.runs())) {
            (HoldState::GivenUp, _) => return Ok(None),
            (_, Some(MemberState::Faulty)) => RaidMemberState::Failed,
            (HoldState::Held, _) => RaidMemberState::Held,
            (HoldState::Open(_), _) if !connected => RaidMemberState::Held,
            (HoldState::Open(_), None) if seeded.is_some() => RaidMemberState::Seeding {
                left_bytes: array.bytes().saturating_sub(seeded.unwrap_or(0)),
            },
            (HoldState::Open(_), None) if !was_at_work && !is_at_work() => RaidMemberState::Failed,
            (HoldState::Open(_), None | Some(MemberState::Behind)) => syncing(),
            (HoldState::Open(_), Some(MemberState::InSync)) => {
                if self.notes.is_joining(leg) && array.is_flushing() {
                    syncing()
                } else {
                    self.notes.joined(leg);
                    RaidMemberState::InSync
                }
            }
        };
        Ok(Some(RaidMember { offer, connected, state }))
    }

    /// A new gate in front of a copy of at least so many bytes.
    fn lay(
        &self,
        leg: u32,
        place: &ReplicaLocation,
        bytes: u64,
    ) -> Result<io_hold::HoldStatus, DiskError> {
        let (gate, length) = (self.gate(leg), HEAD_BYTES.saturating_add(bytes));
        match place {
            ReplicaLocation::Own => {
                self.notes.add(leg, None)?;
                let own = LoopDevice::attach(
                    &self.copy()?.path,
                    BLOCK_BYTES as u32,
                    DeviceLifetime::WhileUsed,
                )?;
                gate.make(own.number()?, length)
            }
            ReplicaLocation::Offered { address, offer, patience } => {
                self.notes.add(leg, Some(offer))?;
                gate.make(self.connection(offer)?.make(*address, *patience)?, length)
            }
        }
    }

    /// Takes the legs that were given up out of md, which waits while another is held.
    fn tidy(&self) -> Result<(), DiskError> {
        for leg in self.notes.legs() {
            match self.gate(leg).look()? {
                Some(gate) if gate.passage != HoldState::GivenUp => continue,
                Some(gate) => self.array().remove(&gate)?,
                None => {}
            }
            self.forget(leg)?;
        }
        Ok(())
    }

    fn take_down(&self) -> Result<(), DiskError> {
        self.array().stop()?;
        self.notes.legs().into_iter().try_for_each(|leg| self.forget(leg))?;
        self.notes.end()
    }

    fn forget(&self, leg: u32) -> Result<(), DiskError> {
        self.give_up(leg)?;
        self.gate(leg).remove()?;
        self.notes.remove(leg)
    }

    fn disconnect(&self, offer: Option<String>) {
        if let Some(Ok(connection)) = offer.map(|it| self.connection(&it)) {
            connection.end();
        }
    }

    fn running_as(&self, block: bool) -> Result<RaidArray, DiskError> {
        let array = self.running()?;
        match self.notes.is_block() == block {
            true => Ok(array),
            false => Err(DiskError::Mode(self.name.to_owned())),
        }
    }

    fn running(&self) -> Result<RaidArray, DiskError> {
        Some(self.array())
            .filter(RaidArray::runs)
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
