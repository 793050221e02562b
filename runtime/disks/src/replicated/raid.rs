//! md's RAID1 over the gates of a volume.
//!
//! Reading its attributes never waits. Writing one waits for md's lock, which it keeps while a gate holds one of its superblocks.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use podium_init::os_image::hex;
use podium_init::replicated_volumes::{ARRAY, named};

use super::io_hold::HoldStatus;
use super::ioctl;
use super::superblock::{self, ArrayGeometry, NUMBERS};
use super::sysfs::{self, despite};
use crate::error::{DiskError, failed};

const NEW_ARRAY: &str = "/sys/module/md_mod/parameters/new_array";
/// How fast a copy is written anew while pods use the volume; without them, as fast as can be. md's own 1 MB/s would leave 100 GiB
/// with a copy too few for a day.
const RESYNC_KIB_PER_SECOND: &str = "16384";
/// So many ranges of chunks fit into one write of an attribute.
const RANGES_AT_ONCE: usize = 128;

/// That of one volume, whether it is there or not.
#[derive(Debug)]
pub(super) struct RaidArray(String);

/// What md thinks of a leg.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MemberState {
    InSync,
    /// It is being written anew, or waits for that.
    Behind,
    Faulty,
}

impl RaidArray {
    pub(super) fn new(id: [u8; 16]) -> Self {
        Self(format!("{ARRAY}{}", hex(&id[..10])))
    }

    pub(super) fn device(&self) -> PathBuf {
        Path::new("/dev").join(&self.0)
    }

    pub(super) fn runs(&self) -> bool {
        !["", "clear", "inactive"].contains(&self.read("array_state").as_str())
    }

    pub(super) fn width(&self) -> u32 {
        self.read("raid_disks").parse().unwrap_or(0)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.read("component_size").parse().unwrap_or(0_u64).saturating_mul(1024)
    }

    pub(super) fn member(&self, gate: &HoldStatus) -> Option<MemberState> {
        self.member_in(&format!("dev-{}", gate.name()))
    }

    /// What the copies that are being written anew have not been compared with yet.
    pub(super) fn left_bytes(&self) -> u64 {
        let done = self.read("sync_completed").split(' ').next().and_then(|it| it.parse().ok());
        self.bytes().saturating_sub(done.unwrap_or(0_u64).saturating_mul(512))
    }

    /// md calls a leg in sync before it has flushed what it wrote there. It has done so when the recovery is over, or the next has begun.
    pub(super) fn is_flushing(&self) -> bool {
        let is_written = |folder: &String| {
            self.member_in(folder) == Some(MemberState::Behind)
                && self.read(&format!("{folder}/slot")) != "none"
        };
        self.read("sync_action") == "recover" && !named(&self.at(""), "dev-").iter().any(is_written)
    }

    /// On one copy.
    pub(super) fn start(&self, gate: &HoldStatus, shape: ArrayGeometry) -> Result<(), DiskError> {
        let start = || {
            superblock::write_first(&open(&gate.path())?, shape)?;
            // The last of the name goes a moment after it was stopped.
            despite(ErrorKind::AlreadyExists, || sysfs::put(Path::new(NEW_ARRAY), &self.0))?;
            let array = open(&self.device())?;
            ioctl::expect_superblocks(&array)?;
            ioctl::add(&array, gate.device, 0, 0)?;
            ioctl::run(&array)
        };
        start().map_err(failed("start", &self.device()))?;
        // A discard would give reserved blocks away.
        self.write("../queue/discard_max_bytes", "0")?;
        // Nobody reads whether it was idle at its end, and to say so costs two flushes for each pause.
        self.write("safe_mode_delay", "0")?;
        self.write("sync_speed_min", RESYNC_KIB_PER_SECOND)
    }

    /// Adds a replica, to which md copies the chunks that are dirty on either side. `far`: the copy is another machine's.
    pub(super) fn add(
        &self,
        gate: &HoldStatus,
        shape: ArrayGeometry,
        far: bool,
    ) -> Result<(), DiskError> {
        let add = || {
            let (array, copy) = (open(&self.device())?, open(&gate.path())?);
            let state = ioctl::RETURNS | if far { ioctl::FAR } else { 0 };
            self.take_dirty_bits(&copy, shape)?;
            // md tells nobody which numbers are taken.
            for number in 0..NUMBERS {
                superblock::write_joining(&copy, shape, number)?;
                match ioctl::add(&array, gate.device, number, state) {
                    Err(error) if error.kind() == ErrorKind::ResourceBusy => {}
                    added => return added,
                }
            }
            Err(ErrorKind::ResourceBusy.into())
        };
        add().map_err(failed("add a copy to", &self.device()))
    }

    /// A leg that was given up.
    pub(super) fn remove(&self, gate: &HoldStatus) -> Result<(), DiskError> {
        if self.member(gate).is_none() {
            return Ok(());
        }
        let state = self.at(&format!("dev-{}/state", gate.name()));
        sysfs::write(&state, "faulty")?;
        despite(ErrorKind::ResourceBusy, || sysfs::put(&state, "remove"))
            .map_err(failed("take a copy from", &self.device()))
    }

    pub(super) fn set_width(&self, width: u32) -> Result<(), DiskError> {
        if self.width() == width {
            Ok(())
        } else {
            self.write_when_idle("raid_disks", width.into())
        }
    }

    /// Of a gate that has become longer.
    pub(super) fn use_all_of(&self, gate: &HoldStatus) -> Result<(), DiskError> {
        self.write(&format!("dev-{}/size", gate.name()), "0")
    }

    pub(super) fn grow(&self, bytes: u64) -> Result<(), DiskError> {
        self.write_when_idle("component_size", bytes / 1024)
    }

    /// What it has grown by, md takes for dirty in memory alone, and so no write sets its bits on the disks. A copy that is away
    /// would never get those writes once the volume has been closed.
    pub(super) fn dirty_behind(&self, bytes: u64) -> Result<(), DiskError> {
        let (first, end) = (superblock::chunks(bytes), superblock::chunks(self.bytes()));
        if first >= end {
            return Ok(());
        }
        self.write("bitmap_set_bits", &format!("{first}-{}", end.saturating_sub(1)))
    }

    pub(super) fn stop(&self) -> Result<(), DiskError> {
        match despite(ErrorKind::ResourceBusy, || sysfs::put(&self.at("array_state"), "clear")) {
            Err(_) if !self.at("array_state").exists() => Ok(()),
            stopped => stopped.map_err(failed("stop", &self.device())),
        }
    }

    /// What the copy was sent and its writer was not: before md writes its own bits over them.
    fn take_dirty_bits(&self, copy: &File, shape: ArrayGeometry) -> io::Result<()> {
        for ranges in superblock::dirty(copy, shape)?.chunks(RANGES_AT_ONCE) {
            let words: Vec<_> =
                ranges.iter().map(|it| format!("{}-{}", it.start(), it.end())).collect();
            sysfs::put(&self.at("bitmap_set_bits"), &words.join(" "))?;
        }
        Ok(())
    }

    fn member_in(&self, folder: &str) -> Option<MemberState> {
        let state = self.read(&format!("{folder}/state"));
        let has = |word| state.split(',').any(|it| it == word);
        match () {
            () if state.is_empty() => None,
            () if has("faulty") => Some(MemberState::Faulty),
            () if has("in_sync") => Some(MemberState::InSync),
            () => Some(MemberState::Behind),
        }
    }

    /// md refuses while it compares copies, and also while it only looks whether it has to.
    fn write_when_idle(&self, name: &str, value: u64) -> Result<(), DiskError> {
        let path = self.at(name);
        despite(ErrorKind::ResourceBusy, || sysfs::put(&path, &value.to_string()))
            .map_err(failed("write", &path))
    }

    fn write(&self, name: &str, text: &str) -> Result<(), DiskError> {
        sysfs::write(&self.at(name), text)
    }

    fn read(&self, name: &str) -> String {
        sysfs::read(&self.at(name))
    }

    fn at(&self, name: &str) -> PathBuf {
        Path::new("/sys/block").join(&self.0).join("md").join(name)
    }
}

fn open(device: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(device)
}
