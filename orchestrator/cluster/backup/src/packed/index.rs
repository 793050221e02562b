//! The index from chunk IDs to locations, on disk. It lasts for one job, so it is never stale and needs no recovery.
//!
//! New entries collect in memory, and are then written as sorted runs. All writes are sequential. Memory has the first
//! ID of each block.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::{Arc, RwLock, RwLockReadGuard};

use podium_std_ext::RwLockExt as _;

use super::ChunkId;
use crate::Repository;
use crate::error::{BackupError, run_blocking};

const ENTRY_BYTES: usize = 24;
const BLOCK_ENTRIES: usize = 128;
/// The number of runs of one level that are merged into one of the next.
const MERGE_WIDTH: usize = 8;
/// Dirty pages would delay the Raft log's syncs on the same file system.
const ENTRIES_PER_SYNC: usize = 1 << 18;

type Record = [u8; ENTRY_BYTES];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Location {
    /// The pack's number in the [catalog](super::catalog).
    pub(crate) pack: u32,
    pub(crate) slot: u16,
    pub(crate) size: u16,
}

pub(crate) struct Index {
    directory: PathBuf,
    reserved_percent: u64,
    recent: BTreeMap<u128, Location>,
    recent_max: usize,
    /// Oldest first.
    runs: Vec<SortedRun>,
}

struct SortedRun {
    file: File,
    entries: usize,
    first_ids: Vec<u128>,
    level: usize,
}

/// An index that several threads read. Only one task changes it.
#[derive(Clone)]
pub(crate) struct SharedIndex(Arc<RwLock<Index>>);

impl SharedIndex {
    pub(crate) fn new(repository: &Repository) -> Self {
        let index = Index {
            directory: repository.scratch.clone(),
            reserved_percent: repository.reserved_percent,
            recent: BTreeMap::new(),
            // An entry takes about 40 bytes.
            recent_max: repository.store.buffer_bytes() / 256,
            runs: Vec::new(),
        };
        Self(Arc::new(RwLock::new(index)))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.0.read_unpoisoned()
    }

    pub(crate) async fn extend(
        &self,
        entries: Vec<(ChunkId, Location)>,
    ) -> Result<(), BackupError> {
        if entries.is_empty() {
            return Ok(());
        }
        self.change(move |index| {
            entries.into_iter().try_for_each(|(id, location)| index.insert(&id, location))
        })
        .await
    }

    /// Merges all runs, so that a lookup reads one block.
    pub(crate) async fn optimize(&self) -> Result<(), BackupError> {
        self.change(
            |index| if index.runs.len() > 1 { index.merge_from(0, usize::MAX) } else { Ok(()) },
        )
        .await
    }

    async fn change(
        &self,
        change: impl FnOnce(&mut Index) -> io::Result<()> + Send + 'static,
    ) -> Result<(), BackupError> {
        let shared = self.clone();
        run_blocking(move || change(&mut shared.0.write_unpoisoned()).map_err(BackupError::Index))
            .await
    }
}

impl Index {
    /// Blocks on disk reads.
    pub(crate) fn find(&self, id: &ChunkId) -> Result<Option<Location>, BackupError> {
        for run in &self.runs {
            if let Some(location) =
                run.find(u128::from_be_bytes(*id)).map_err(BackupError::Index)?
            {
                return Ok(Some(location));
            }
        }
        Ok(self.find_recent(id))
    }

    pub(crate) fn find_recent(&self, id: &ChunkId) -> Option<Location> {
        self.recent.get(&u128::from_be_bytes(*id)).copied()
    }

    /// Adds a chunk's location, as in an LSM tree: a full in-memory table is written to disk as a sorted run of level
    /// 0, and [`MERGE_WIDTH`] runs of one level are merged into one of the next.
    fn insert(&mut self, id: &ChunkId, location: Location) -> io::Result<()> {
        self.recent.entry(u128::from_be_bytes(*id)).or_insert(location);
        if self.recent.len() < self.recent_max {
            return Ok(());
        }
        let mut recent = std::mem::take(&mut self.recent).into_iter();
        let run = self
            .write_run(0, || Ok(recent.next().map(|(id, location)| encode_record(id, location))))?;
        self.runs.push(run);
        while let Some(first) = self.runs.len().checked_sub(MERGE_WIDTH)
            && self.runs[first..].iter().all(|run| run.level == self.runs[first].level)
        {
            self.merge_from(first, self.runs[first].level + 1)?;
        }
        Ok(())
    }

    /// Replaces the sorted runs from index `first` on by one merged run of the given level. Each cursor has its next
    /// record at the end of `records`.
    fn merge_from(&mut self, first: usize, level: usize) -> io::Result<()> {
        let mut cursors: Vec<Cursor<'_>> = self.runs[first..]
            .iter()
            .map(|run| Cursor { run, next_block: 0, records: Vec::new() })
            .collect();
        cursors.iter_mut().try_for_each(Cursor::refill)?;
        let merged = self.write_run(level, || {
            let heads = cursors
                .iter_mut()
                .filter_map(|cursor| Some((read_id(cursor.records.last()?), cursor)));
            let Some((_, cursor)) = heads.min_by_key(|(id, _)| *id) else { return Ok(None) };
            let record = cursor.records.pop();
            cursor.refill()?;
            Ok(record)
        })?;
        self.runs.truncate(first);
        self.runs.push(merged);
        Ok(())
    }

    /// Writes records that are ordered by ID, and keeps the first of each ID.
    fn write_run(
        &self,
        level: usize,
        mut next: impl FnMut() -> io::Result<Option<Record>>,
    ) -> io::Result<SortedRun> {
        let mut file = BufWriter::with_capacity(1 << 16, tempfile::tempfile_in(&self.directory)?);
        let mut first_ids = Vec::new();
        let mut entries = 0_usize;
        let mut last_id = None;
        while let Some(record) = next()? {
            let id = read_id(&record);
            if last_id.replace(id) == Some(id) {
                continue;
            }
            if entries.is_multiple_of(ENTRIES_PER_SYNC) {
                file.get_ref().sync_data()?;
                self.check_space()?;
            }
            if entries.is_multiple_of(BLOCK_ENTRIES) {
                first_ids.push(id);
            }
            file.write_all(&record)?;
            entries += 1;
        }
        Ok(SortedRun { file: file.into_inner()?, entries, first_ids, level })
    }

    fn check_space(&self) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.directory)?;
        if disk.f_bavail.saturating_mul(100) < disk.f_blocks.saturating_mul(self.reserved_percent) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!("less than {} % of it is free", self.reserved_percent),
            ));
        }
        Ok(())
    }
}

impl SortedRun {
    fn find(&self, id: u128) -> io::Result<Option<Location>> {
        let Some(block) = self.first_ids.partition_point(|first| *first <= id).checked_sub(1)
        else {
            return Ok(None);
        };
        let mut buffer = [[0; ENTRY_BYTES]; BLOCK_ENTRIES];
        let records = self.read_block(block, &mut buffer)?;
        Ok(records
            .binary_search_by_key(&id, read_id)
            .ok()
            .map(|found| read_location(&records[found])))
    }

    fn read_block<'a>(
        &self,
        block: usize,
        buffer: &'a mut [Record; BLOCK_ENTRIES],
    ) -> io::Result<&'a [Record]> {
        let first = block * BLOCK_ENTRIES;
        let records = &mut buffer[..self.entries.saturating_sub(first).min(BLOCK_ENTRIES)];
        self.file.read_exact_at(records.as_flattened_mut(), (first * ENTRY_BYTES) as u64)?;
        Ok(records)
    }
}

struct Cursor<'a> {
    run: &'a SortedRun,
    next_block: usize,
    /// The rest of the current block, in reverse.
    records: Vec<Record>,
}

impl Cursor<'_> {
    fn refill(&mut self) -> io::Result<()> {
        if self.records.is_empty() {
            self.records.extend(
                self.run
                    .read_block(self.next_block, &mut [[0; ENTRY_BYTES]; BLOCK_ENTRIES])?
                    .iter()
                    .rev(),
            );
            self.next_block += 1;
        }
        Ok(())
    }
}

fn encode_record(id: u128, location: Location) -> Record {
    let bits =
        u64::from(location.pack) << 32 | u64::from(location.slot) << 16 | u64::from(location.size);
    let mut record = [0; ENTRY_BYTES];
    record[..16].copy_from_slice(&id.to_le_bytes());
    record[16..].copy_from_slice(&bits.to_le_bytes());
    record
}

fn read_id(record: &Record) -> u128 {
    u128::from_le_bytes(*record.first_chunk().expect("a record has 24 bytes"))
}

fn read_location(record: &Record) -> Location {
    let bits = u64::from_le_bytes(*record.last_chunk().expect("a record has 24 bytes"));
    Location { pack: (bits >> 32) as u32, slot: (bits >> 16) as u16, size: bits as u16 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(reserved_percent: u64) -> Index {
        Index {
            directory: std::env::temp_dir(),
            reserved_percent,
            recent: BTreeMap::new(),
            recent_max: 70,
            runs: Vec::new(),
        }
    }

    fn id(number: u32) -> ChunkId {
        *blake3::hash(&number.to_le_bytes()).as_bytes().first_chunk().unwrap()
    }

    #[test]
    fn index_finds_the_first_location_of_each_id_across_merges() {
        let mut index = create(0);
        let location = |pack| Location { pack, slot: pack as u16 ^ 0xffff, size: 7 };
        for number in 0..6000 {
            index.insert(&id(number % 5000), location(number)).unwrap();
        }
        assert_eq!(index.runs[0].level, 2);
        for _ in 0..2 {
            for number in 0..6000 {
                assert_eq!(
                    index.find(&id(number)).unwrap(),
                    (number < 5000).then(|| location(number))
                );
            }
            index.merge_from(0, 9).unwrap();
        }
    }

    #[test]
    fn index_leaves_the_reserved_disk_space_alone() {
        let mut index = create(101);
        let error = (0..70)
            .try_for_each(|number| index.insert(&id(number), Location::default()))
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
}
