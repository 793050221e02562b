//! Expansion of an open replicated volume, without copying the added range, which is zero on every replica.
//!
//! md marks an added range as dirty in its bitmap, and has no call that clears bits. The bitmap is therefore detached
//! while the array grows, and then loaded again from the replicas. Writes are blocked meanwhile, because nothing would
//! record them.

use super::io_hold::HoldState;
use super::raid::{self, RaidArray};
use super::runtime_state::Flag;
use super::superblock::{self, BITMAP_OFFSET_SECTORS};
use super::{HEADER_BYTES, MirroredVolume, RaidMemberState};
use crate::error::{DiskError, failed};
use crate::files::whole_mib;

/// md blocks the writes to sectors below this attribute's value.
const BLOCKED_SECTORS: &str = "suspend_hi";
const BITMAP_LOCATION: &str = "bitmap/location";

impl MirroredVolume<'_> {
    /// Expands the volume to `bytes`, rounded up to whole MiB, and its file system if mounted.
    ///
    /// Fails if a member is held, is resyncing, or does not show the new size yet.
    pub fn grow(&self, bytes: u64) -> Result<(), DiskError> {
        let _guard = self.lock()?;
        let array = self.running()?;
        let bytes = whole_mib(bytes);
        if bytes > array.bytes() {
            self.prepare_change()?;
            self.extend_members(&array, bytes)?;
            self.runtime_state.set(Flag::Expanding)?;
            let resized = resize(&array, bytes);
            self.finish_expansion()?;
            resized?;
        }
        let device = self.prepare_device(&array)?;
        self.disks.fit_mounted(self.name, &device, array.bytes())
    }

    /// Restores the bitmap, unblocks writes and extends the linear device, from any point at which an expansion has
    /// stopped. Needs the volume's lock.
    pub(super) fn finish_expansion(&self) -> Result<(), DiskError> {
        if !self.runtime_state.has(Flag::Expanding) {
            return Ok(());
        }
        let array = self.array();
        if array.read(BITMAP_LOCATION) == "none" {
            array.assume_clean(|| Ok(()))?;
            self.rewrite_bitmaps(&array)?;
            array.write_when_idle(BITMAP_LOCATION, &format!("+{BITMAP_OFFSET_SECTORS}"))?;
        }
        self.unblock_writes()
    }

    pub(super) fn unblock_writes(&self) -> Result<(), DiskError> {
        let array = self.array();
        array.write(BLOCKED_SECTORS, "0")?;
        self.linear().follow_size(&array)?;
        self.runtime_state.clear(Flag::Expanding)
    }

    fn extend_members(&self, array: &RaidArray, bytes: u64) -> Result<(), DiskError> {
        let members = self.observe_open()?.legs;
        if members.values().any(|member| member.state != RaidMemberState::InSync) {
            return Err(DiskError::Resyncing(self.name.to_owned()));
        }
        for member_id in members.into_keys() {
            let hold = self.hold(member_id);
            let guard = self.disks.locks.take(hold.name())?;
            let status = hold.extend(HEADER_BYTES.saturating_add(bytes))?;
            drop(guard);
            array.use_all_of(&status)?;
        }
        Ok(())
    }

    /// Gives every member the dirty bits of all, because md loads the bitmap from any one of them.
    fn rewrite_bitmaps(&self, array: &RaidArray) -> Result<(), DiskError> {
        let geometry = self.geometry(array);
        let mut members = Vec::new();
        let mut merged: Vec<u8> = Vec::new();
        for member_id in self.runtime_state.member_ids() {
            let hold =
                self.hold(member_id).status()?.filter(|hold| hold.state != HoldState::GivenUp);
            let Some(path) = hold.map(|hold| hold.path()) else { continue };
            let member = raid::open(&path).map_err(failed("open", &path))?;
            let bits = superblock::read_bits(&member, geometry).map_err(failed("read", &path))?;
            merged.resize(bits.len(), 0);
            merged.iter_mut().zip(bits).for_each(|(merged, byte)| *merged |= byte);
            members.push((member, path));
        }
        members.iter().try_for_each(|(member, path)| {
            superblock::write_bitmap(member, geometry, &merged).map_err(failed("write", path))
        })
    }
}

fn resize(array: &RaidArray, bytes: u64) -> Result<(), DiskError> {
    // This clears the flags that an interrupted resync has left, with which md keeps its bitmap.
    array.assume_clean(|| Ok(()))?;
    array.write(BLOCKED_SECTORS, &i64::MAX.to_string())?;
    array.write_when_idle(BITMAP_LOCATION, "none")?;
    array.assume_clean(|| array.write_when_idle("component_size", &(bytes / 1024).to_string()))
}
