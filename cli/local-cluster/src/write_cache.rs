//! Simulation of a volatile disk write cache, which loses unflushed writes on power loss.
//!
//! Killing QEMU loses nothing, because all writes are in the host's page cache. QEMU therefore logs writes and flushes
//! ([`crate::write_log`]), and after a power cut the disk is rebuilt from its power-on state. Writes before the last
//! flush are kept. Each later write is randomly lost, kept or torn after its first sectors.
//!
//! Not simulated: disks that ignore flushes, partially written sectors, and corruption of untouched sectors.

use std::fs::File;
use std::path::Path;

use crate::write_log::WriteLog;

/// Counts of writes by their outcome after a power cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LostWrites {
    /// Writes before the last flush, all of which persist.
    pub flushed: u64,
    /// Unflushed writes that persisted.
    pub kept: u64,
    /// Unflushed writes of which only the first sectors persisted.
    pub torn: u64,
    /// Unflushed writes that were lost.
    pub lost: u64,
}

/// A deterministic random number generator (SplitMix64).
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

/// Write rate limit: low enough that a power cut finds unflushed writes, and high enough to boot.
const WRITES_PER_SECOND: u32 = 150;

/// The virtio-blk properties of a disk whose writes are logged.
///
/// QEMU 7.2 corrupts the log on write-zeroes requests. It also merges requests up to `IOV_MAX` buffers
/// and then adds two for the log entry, so that a write of 1,023 or 1,024 buffers fails with an I/O error.
pub(crate) const DEVICE_PROPERTIES: &str = ",write-zeroes=off,discard=off,request-merging=off";

/// QEMU's `-drive` for `disk`, all of whose writes go into `log` too.
pub(crate) fn drive(disk: &Path, log: &Path) -> String {
    format!(
        "driver=blklogwrites,file.driver=file,file.filename={},log.driver=file,log.filename={},\
         throttling.iops-write={WRITES_PER_SECOND}",
        disk.display(),
        log.display()
    )
}

/// Simulates a power failure at the end of the write `log` by replaying it onto `disk`, a copy of the disk at power-on.
/// Flushed and forced (FUA) writes survive. Each other write is randomly kept, torn or lost. Returns the counts.
pub(crate) fn replay(log: &Path, disk: &Path, rng: &mut Rng) -> anyhow::Result<LostWrites> {
    let log = WriteLog::open(log)?;
    let disk = File::options().write(true).open(disk)?;
    let first_unflushed = log.unflushed(log.entries().len()).start;
    let mut counts = LostWrites::default();
    for (number, entry) in log.entries().iter().enumerate().filter(|(_, entry)| entry.sectors > 0) {
        // 0 and 1 lose the write, 2 keeps it, and 3 tears it.
        let fate = if entry.is_forced() { 2 } else { rng.below(4) };
        let sectors = match fate {
            _ if number < first_unflushed => {
                counts.flushed += 1;
                entry.sectors
            }
            2 => {
                counts.kept += 1;
                entry.sectors
            }
            3 if entry.sectors > 1 => {
                counts.torn += 1;
                1 + rng.below(entry.sectors - 1)
            }
            _ => {
                counts.lost += 1;
                continue;
            }
        };
        log.repeat(number, sectors, &disk)?;
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::write_log::tests::{FLUSHED, ON_MEDIUM, WRITE, entry, write};

    #[test]
    fn power_cut_keeps_flushed_writes_and_may_lose_others() {
        let entries = [
            entry(0, 2, WRITE, 1),
            entry(0, 0, FLUSHED, 0),
            entry(1, 1, WRITE, 2),
            entry(2, 2, WRITE, 3),
            entry(4, 1, ON_MEDIUM, 4),
        ];
        let folder = tempfile::tempdir().expect("folder");
        let (log, path) = (folder.path().join("log"), folder.path().join("disk"));
        write(&log, &entries);
        let mut seen = LostWrites::default();
        for seed in 0..200 {
            std::fs::write(&path, vec![0; 8 * 512]).expect("disk");
            let lost = replay(&log, &path, &mut Rng::new(seed)).expect("replay");
            let disk: Vec<u8> =
                std::fs::read(&path).expect("disk").into_iter().step_by(512).collect();
            assert_eq!((disk[0], disk[4], lost.flushed), (1, 4, 1), "seed {seed}");
            assert!(disk[1] == 1 || disk[1] == 2, "seed {seed}");
            assert!([[0, 0], [3, 0], [3, 3]].contains(&[disk[2], disk[3]]), "seed {seed}");
            seen.kept += lost.kept - 1;
            seen.torn += lost.torn;
            seen.lost += lost.lost;
        }
        assert!(seen.kept > 50 && seen.torn > 20 && seen.lost > 50, "{seen:?}");
    }
}
