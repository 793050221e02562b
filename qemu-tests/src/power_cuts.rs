//! The states in which a power loss can leave a disk with a volatile cache, rebuilt from one log of its writes.

use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};

use podium_local_cluster::disk::copy_sparse;
use podium_local_cluster::write_cache::Rng;
use podium_local_cluster::write_log::WriteLog;

/// The sectors of a file system block, which a disk writes as a whole.
const BLOCK_SECTORS: u64 = 8;

/// One possible disk state after power loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PowerCut {
    /// Number of log entries before the cut.
    pub point: usize,
    /// The unflushed writes that are lost although the others persist.
    pub lost: Vec<usize>,
    /// An unflushed write of which only the first block persists.
    pub torn: Option<usize>,
}

/// A disk at power-on, and the log of its writes since.
#[derive(Debug)]
pub struct Replay {
    log: WriteLog,
    initial_disk: PathBuf,
    /// A copy of the initial disk with the first `written` entries applied, which later cuts continue from.
    scratch: PathBuf,
    written: usize,
}

impl Replay {
    /// Opens a recording. `scratch` is the path for a working copy of the disk.
    pub fn open(initial_disk: PathBuf, log: &Path, scratch: PathBuf) -> anyhow::Result<Self> {
        Ok(Self { log: WriteLog::open(log)?, initial_disk, scratch, written: usize::MAX })
    }

    /// The writes and flushes.
    #[must_use]
    pub fn log(&self) -> &WriteLog {
        &self.log
    }

    /// Lists the writes that a power loss at `point` may undo.
    #[must_use]
    pub fn list_volatile_writes(&self, point: usize) -> Vec<usize> {
        let entries = self.log.entries();
        let is_volatile =
            |index: &usize| entries[*index].sectors > 0 && !entries[*index].is_forced();
        self.log.unflushed(point).filter(is_volatile).collect()
    }

    /// Lists the cuts just before each flush in a part of the log, and at its end: with all unflushed writes, without
    /// each single one, without all, without a random selection, and with each single one torn.
    ///
    /// ext4 writes a transaction's descriptor and blocks in one request. Only a torn one leaves a commit block that
    /// vouches for missing blocks.
    pub fn list_cuts(&self, part: Range<usize>, rng: &mut Rng) -> Vec<PowerCut> {
        let flushes = part.clone().filter(|index| self.log.entries()[*index].is_flush());
        let mut cuts = Vec::new();
        for point in flushes.chain([part.end]) {
            let writes = self.list_volatile_writes(point);
            if writes.is_empty() {
                continue;
            }
            let mut losses = vec![Vec::new(), writes.clone()];
            losses.extend(writes.iter().map(|write| vec![*write]));
            losses.push(writes.iter().copied().filter(|_| rng.below(2) == 0).collect());
            losses.sort();
            losses.dedup();
            cuts.extend(losses.into_iter().map(|lost| PowerCut { point, lost, torn: None }));
            let long =
                writes.iter().filter(|write| self.log.entries()[**write].sectors > BLOCK_SECTORS);
            cuts.extend(long.map(|write| PowerCut { point, lost: Vec::new(), torn: Some(*write) }));
        }
        cuts
    }

    /// Builds the disk as it would be after the cut. It is fastest for cuts in the order of the log.
    pub fn build_disk(&mut self, cut: &PowerCut, disk: &Path) -> anyhow::Result<()> {
        let unflushed = self.log.unflushed(cut.point);
        if self.written > unflushed.start {
            copy_sparse(&self.initial_disk, &self.scratch)?;
            self.written = 0;
        }
        let scratch = File::options().write(true).open(&self.scratch)?;
        self.log.repeat_all(self.written..unflushed.start, &scratch)?;
        self.written = unflushed.start;
        copy_sparse(&self.scratch, disk)?;
        let file = File::options().write(true).open(disk)?;
        for entry in unflushed.filter(|entry| !cut.lost.contains(entry)) {
            let sectors = if cut.torn == Some(entry) { BLOCK_SECTORS } else { u64::MAX };
            self.log.repeat(entry, sectors, &file)?;
        }
        Ok(())
    }
}
