//! Block-by-block comparison of a volume's replicas (md's `check`), which can start at any offset.

use super::MirroredVolume;
use super::runtime_state::Flag;
use crate::error::DiskError;
use crate::mapper::SECTOR_BYTES;

/// The state of the comparison that was started last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison {
    /// `differing_bytes` counts from the start offset, and may include ranges just beyond `offset`.
    Running {
        offset: u64,
        differing_bytes: u64,
    },
    Interrupted,
    Finished {
        differing_bytes: u64,
    },
}

impl MirroredVolume<'_> {
    /// Starts comparing the replicas from `offset` in the background, if all are in sync. Returns whether it started.
    pub fn start_comparison(&self, offset: u64) -> Result<bool, DiskError> {
        let _guard = self.lock()?;
        let array = self.running()?;
        self.interrupt_comparison()?;
        if array.width() < 2 || array.read("degraded") != "0" || array.read("sync_action") != "idle"
        {
            return Ok(false);
        }
        array.write("sync_min", &(offset.min(array.bytes()) / SECTOR_BYTES).to_string())?;
        array.set_resync_rate(self.share_of_rate())?;
        array.write("sync_action", "check")?;
        self.runtime_state.set(Flag::Comparing)?;
        Ok(true)
    }

    #[must_use]
    pub fn observe_comparison(&self) -> Comparison {
        let array = self.array();
        let read_bytes = |name| {
            let sectors: u64 = array.read(name).split(' ').next()?.parse().ok()?;
            Some(sectors.saturating_mul(SECTOR_BYTES))
        };
        let is_running = array.read("sync_action") == "check";
        // The attribute is not a number until md's thread has started and has reset the count.
        let offset = read_bytes("sync_completed");
        let Some(differing_bytes) = read_bytes("mismatch_cnt") else {
            return Comparison::Interrupted;
        };
        if array.read("degraded") != "0" || !self.runtime_state.has(Flag::Comparing) {
            return Comparison::Interrupted;
        }
        match offset {
            Some(offset) if is_running => Comparison::Running { offset, differing_bytes },
            None if is_running => Comparison::Running { offset: 0, differing_bytes: 0 },
            // md resets `sync_min` at the end of a complete check.
            _ if read_bytes("sync_min") == Some(0) => Comparison::Finished { differing_bytes },
            _ => Comparison::Interrupted,
        }
    }

    /// Must precede every change to the array, so that the comparison is not taken for finished.
    pub(super) fn interrupt_comparison(&self) -> Result<(), DiskError> {
        self.runtime_state.clear(Flag::Comparing)?;
        self.array().stop_check()
    }
}
