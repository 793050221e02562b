//! The limit on a machine's rebuilds, resyncs and comparisons, which share the disk and the network with Raft. Those
//! that run divide it equally.

use super::MirroredVolume;
use crate::error::DiskError;

impl MirroredVolume<'_> {
    /// Gives a running resync or comparison its current share of the limit. Call it every few seconds. It never blocks.
    pub fn limit_resync_rate(&self) -> Result<(), DiskError> {
        let array = self.array();
        if !array.is_copying() {
            return Ok(());
        }
        array.set_resync_rate(self.share_of_rate())
    }

    /// The bytes per second for each copy that runs on this machine.
    pub(super) fn share_of_rate(&self) -> u64 {
        let names = self.disks.open_mirrors();
        let volumes = names.iter().filter_map(|name| self.disks.mirror(name).ok());
        let copies: usize = volumes.map(|volume| volume.count_copies()).sum();
        let rate = self.disks.rebuild_bytes_per_second;
        rate.checked_div(copies as u64).unwrap_or(rate).max(1)
    }

    /// The members of one volume are seeded in turn, so they count once.
    fn count_copies(&self) -> usize {
        let member_ids = self.runtime_state.member_ids();
        let is_seeding = member_ids.into_iter().any(|id| self.runtime_state.seeded(id).is_some());
        usize::from(is_seeding).saturating_add(self.array().is_copying().into())
    }
}
