//! The Linux md RAID 1 array that mirrors a replicated volume. Each member is an I/O hold: a device that queues I/O
//! while its replica is unreachable.
//!
//! Reading one of the array's sysfs attributes never blocks. Writing one can block, because it takes md's lock, which
//! md keeps while a superblock write is queued in an I/O hold.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use podium_init::replicated_volumes::{ARRAY, named};

use super::bitmap_cleaning::BUSY_CLEANING_SECONDS;
use super::io_hold::HoldStatus;
use super::ioctl;
use super::superblock::{self, ArrayGeometry, MEMBERS_MAX};
use super::sysfs::{self, retry_on};
use crate::error::{DiskError, failed};
use crate::private_node;

const NEW_ARRAY: &str = "/sys/module/md_mod/parameters/new_array";
/// The resync rate below which md does not yield to the volume's pods. md's default of 1 MB/s would leave 100 GiB
/// degraded for a day.
const RESYNC_KIB_PER_SECOND_MIN: u64 = 16 << 10;
/// The number of chunk ranges that fit into one sysfs write.
const RANGES_AT_ONCE: usize = 128;

/// A handle to a volume's Linux software RAID (md) array, which may not exist.
#[derive(Debug)]
pub(super) struct RaidArray(String);

/// The state of a RAID member, as the kernel's md driver reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MemberState {
    InSync,
    /// Resyncing, or waiting to resync.
    Behind,
    /// A write has failed, and md has not failed the member.
    WriteError,
    Faulty,
}

impl RaidArray {
    pub(super) fn new(id: [u8; 16]) -> Self {
        Self(format!("{ARRAY}{}", hex::encode(&id[..10])))
    }

    pub(super) fn device(&self) -> PathBuf {
        private_node::locate(&self.0)
    }

    pub(super) fn is_running(&self) -> bool {
        !["", "clear", "inactive"].contains(&self.read("array_state").as_str())
    }

    /// Returns 0 if the array does not exist, because its attributes are then empty.
    pub(super) fn width(&self) -> u32 {
        self.read("raid_disks").parse().unwrap_or(0)
    }

    /// Returns 0 if the array does not exist.
    pub(super) fn bytes(&self) -> u64 {
        self.read("component_size").parse().unwrap_or(0_u64).saturating_mul(1024)
    }

    pub(super) fn member(&self, hold: &HoldStatus) -> Option<MemberState> {
        self.member_in(&format!("dev-{}", hold.name()))
    }

    /// The bytes that the current resync has not scanned yet.
    pub(super) fn left_bytes(&self) -> u64 {
        // The attribute is `none` or `delayed` until the resync has started.
        let completed = self.read("sync_completed");
        let done_sectors = completed.split(' ').next().and_then(|sectors| sectors.parse().ok());
        self.bytes().saturating_sub(done_sectors.unwrap_or(0_u64).saturating_mul(512))
    }

    /// Whether a member's resynced data is still being flushed. md reports a member as in sync before flushing it. The
    /// flush is done when the recovery ends or the next one starts.
    pub(super) fn is_flushing(&self) -> bool {
        let is_written = |folder: &String| {
            self.member_in(folder) == Some(MemberState::Behind)
                && self.read(&format!("{folder}/slot")) != "none"
        };
        self.read("sync_action") == "recover"
            && !named(&self.attribute_path(""), "dev-").iter().any(is_written)
    }

    /// md neither resyncs nor reshapes during a check.
    pub(super) fn stop_check(&self) -> Result<(), DiskError> {
        if self.read("sync_action") == "check" { self.write("sync_action", "idle") } else { Ok(()) }
    }

    /// Starts the array with one replica.
    pub(super) fn start(
        &self,
        hold: &HoldStatus,
        geometry: ArrayGeometry,
    ) -> Result<(), DiskError> {
        let start = || {
            superblock::write_first(&open(&hold.path())?, geometry)?;
            // A stopped array of the same name disappears asynchronously.
            retry_on(ErrorKind::AlreadyExists, || sysfs::put(Path::new(NEW_ARRAY), &self.0))?;
            let array = open(&private_node::hide(&self.0)?)?;
            ioctl::expect_superblocks(&array)?;
            ioctl::add(&array, hold.device, 0, 0)?;
            ioctl::run(&array)
        };
        start().map_err(failed("start", &self.device()))?;
        // A discard would deallocate reserved blocks.
        self.write("../queue/discard_max_bytes", "0")?;
        // The clean flag is never read, and maintaining it costs two flushes per idle period.
        self.write("safe_mode_delay", "0")?;
        self.set_cleaning_period(BUSY_CLEANING_SECONDS)
    }

    /// Sets the period at which md clears dirty bits, and wakes its thread. This does not take md's lock.
    pub(super) fn set_cleaning_period(&self, seconds: u32) -> Result<(), DiskError> {
        self.write("bitmap/time_base", &seconds.to_string())
    }

    /// Limits resyncs and checks. This does not take md's lock.
    pub(super) fn set_resync_rate(&self, bytes_per_second: u64) -> Result<(), DiskError> {
        // Zero would select md's default.
        let kib_per_second = (bytes_per_second >> 10).max(1);
        self.write("sync_speed_min", &kib_per_second.min(RESYNC_KIB_PER_SECOND_MIN).to_string())?;
        self.write("sync_speed_max", &kib_per_second.to_string())
    }

    /// Whether a resync or a check is running.
    pub(super) fn is_copying(&self) -> bool {
        ["recover", "resync", "check"].contains(&self.read("sync_action").as_str())
    }

    /// The number of writes that the array has completed, without those of resyncs and of the bitmap.
    pub(super) fn count_writes(&self) -> u64 {
        sysfs::count_writes(&self.attribute_path(".."))
    }

    /// Adds a replica, to which md copies the chunks that are dirty on either side. One with dirty bits cannot be added
    /// while another member is out of sync.
    pub(super) fn add(
        &self,
        hold: &HoldStatus,
        geometry: ArrayGeometry,
        is_remote: bool,
    ) -> Result<(), DiskError> {
        self.take_dirty_bits(hold, geometry)?;
        let add = || {
            let array = open(&self.device())?;
            let replica = open(&hold.path())?;
            let state = ioctl::RE_ADD | if is_remote { ioctl::WRITE_MOSTLY } else { 0 };
            // md does not expose which device numbers are in use.
            for number in 0..MEMBERS_MAX {
                superblock::write_joining(&replica, geometry, number)?;
                match ioctl::add(&array, hold.device, number, state) {
                    Err(error) if error.kind() == ErrorKind::ResourceBusy => {}
                    added => return added,
                }
            }
            Err(ErrorKind::ResourceBusy.into())
        };
        add().map_err(failed("add a replica to", &self.device()))
    }

    /// Removes a dropped member from the RAID array.
    pub(super) fn remove(&self, hold: &HoldStatus) -> Result<(), DiskError> {
        if self.member(hold).is_none() {
            return Ok(());
        }
        let state = self.attribute_path(&format!("dev-{}/state", hold.name()));
        sysfs::write(&state, "faulty")?;
        retry_on(ErrorKind::ResourceBusy, || sysfs::put(&state, "remove"))
            .map_err(failed("remove a replica from", &self.device()))
    }

    pub(super) fn set_width(&self, width: u32) -> Result<(), DiskError> {
        if self.width() == width {
            Ok(())
        } else {
            self.write_when_idle("raid_disks", &width.to_string())
        }
    }

    /// Makes the RAID array use the full size of a member whose dm-multipath device (I/O hold) has been extended.
    pub(super) fn use_all_of(&self, hold: &HoldStatus) -> Result<(), DiskError> {
        self.write(&format!("dev-{}/size", hold.name()), "0")
    }

    /// Runs a change that makes md assume that the in-sync members differ, and withdraws that assumption before md acts
    /// on it.
    pub(super) fn assume_clean(
        &self,
        change: impl FnOnce() -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        self.write("sync_action", "frozen")?;
        let changed = change();
        self.write("resync_start", "none")?;
        self.write("sync_action", "idle")?;
        changed
    }

    pub(super) fn stop(&self) -> Result<(), DiskError> {
        let state = self.attribute_path("array_state");
        match retry_on(ErrorKind::ResourceBusy, || sysfs::put(&state, "clear")) {
            Err(_) if !state.exists() => {}
            stopped => stopped.map_err(failed("stop", &self.device()))?,
        }
        private_node::remove(&self.0).map_err(failed("remove", &self.device()))
    }

    /// Merges a joining replica's dirty bits into the array's bitmap before md overwrites them. They cover writes that
    /// the primary lacks.
    ///
    /// Setting a bit lowers `resync_start`. Above that offset raid1 reads from the first slot, even if its member is
    /// out of sync.
    fn take_dirty_bits(&self, hold: &HoldStatus, geometry: ArrayGeometry) -> Result<(), DiskError> {
        let dirty = open(&hold.path()).and_then(|replica| superblock::dirty(&replica, geometry));
        let dirty = dirty.map_err(failed("read the bitmap of", &hold.path()))?;
        // A killed process may have left the array frozen.
        if dirty.is_empty() && self.read("sync_action") != "frozen" {
            return Ok(());
        }
        let members = named(&self.attribute_path(""), "dev-");
        if members.iter().any(|member| self.member_in(member) != Some(MemberState::InSync)) {
            return Err(DiskError::Resyncing(self.0.clone()));
        }
        self.assume_clean(|| {
            dirty.chunks(RANGES_AT_ONCE).try_for_each(|ranges| {
                let words: Vec<_> = ranges
                    .iter()
                    .map(|range| format!("{}-{}", range.start(), range.end()))
                    .collect();
                self.write("bitmap_set_bits", &words.join(" "))
            })
        })
    }

    fn member_in(&self, folder: &str) -> Option<MemberState> {
        let state = self.read(&format!("{folder}/state"));
        let has = |flag| state.split(',').any(|word| word == flag);
        if state.is_empty() {
            None
        } else if has("faulty") {
            Some(MemberState::Faulty)
        } else if has("write_error") {
            Some(MemberState::WriteError)
        } else if has("in_sync") {
            Some(MemberState::InSync)
        } else {
            Some(MemberState::Behind)
        }
    }

    /// Writes an attribute of the array, with retries. md rejects the write during a resync, or while it checks whether
    /// one is needed.
    pub(super) fn write_when_idle(&self, name: &str, value: &str) -> Result<(), DiskError> {
        let path = self.attribute_path(name);
        retry_on(ErrorKind::ResourceBusy, || sysfs::put(&path, value))
            .map_err(failed("write", &path))
    }

    pub(super) fn write(&self, name: &str, text: &str) -> Result<(), DiskError> {
        sysfs::write(&self.attribute_path(name), text)
    }

    pub(super) fn read(&self, name: &str) -> String {
        sysfs::read(&self.attribute_path(name))
    }

    fn attribute_path(&self, name: &str) -> PathBuf {
        Path::new("/sys/block").join(&self.0).join("md").join(name)
    }
}

pub(super) fn open(device: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(device)
}
