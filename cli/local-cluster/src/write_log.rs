//! Reader for the disk write log of QEMU's `blklogwrites` driver. The format is that of Linux dm-log-writes: a
//! superblock sector, then one descriptor sector and the data for each write or flush.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};

const SECTOR_BYTES: u64 = 512;
/// The first eight bytes of a log.
const MAGIC: u64 = 0x006a_7366_7773_6872;
const FLUSH: u64 = 1;
/// The force unit access (FUA) flag.
const FORCED: u64 = 2;
const DISCARD: u64 = 4;
/// Copy buffer size.
const PIECE_BYTES: u64 = 1 << 20;

/// A write or a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The first sector that was written.
    pub sector: u64,
    /// The number of sectors written; zero for a flush.
    pub sectors: u64,
    flags: u64,
    /// Offset of the data in the log.
    offset: u64,
}

impl Entry {
    /// Returns whether the write was durable on completion (FUA).
    #[must_use]
    pub fn is_forced(&self) -> bool {
        self.flags & FORCED != 0
    }

    /// Returns whether the entry makes all earlier writes durable.
    #[must_use]
    pub fn is_flush(&self) -> bool {
        self.flags & FLUSH != 0
    }
}

/// A disk write log. Power loss can be simulated before any entry and after the last.
#[derive(Debug)]
pub struct WriteLog {
    file: File,
    entries: Vec<Entry>,
}

impl WriteLog {
    /// Reads a log up to its end or its first incomplete entry. The superblock's entry count is ignored, because QEMU
    /// updates it only occasionally. Discards are an error, because logged disks do not offer them.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let file = File::open(path).with_context(|| path.display().to_string())?;
        let length = file.metadata()?.len();
        let mut entries = Vec::new();
        let read_words = |offset| -> io::Result<[u64; 3]> {
            let mut bytes = [0; 24];
            file.read_exact_at(&mut bytes, offset)?;
            let mut words = bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word));
            Ok(std::array::from_fn(|_| words.next().unwrap_or_default()))
        };
        if length <= SECTOR_BYTES {
            // QEMU has not written the superblock yet, so there are no entries.
            return Ok(Self { file, entries });
        }
        ensure!(read_words(0)?[0] == MAGIC, "{} is not a dm-log-writes log", path.display());
        let mut next = SECTOR_BYTES;
        while next + SECTOR_BYTES <= length {
            let [sector, sectors, flags] = read_words(next)?;
            let offset = next + SECTOR_BYTES;
            next = offset.saturating_add(sectors.saturating_mul(SECTOR_BYTES));
            if (sectors == 0 && flags == 0) || next > length {
                break;
            }
            ensure!(flags & DISCARD == 0, "the write log contains an unexpected discard");
            entries.push(Entry { sector, sectors, flags, offset });
        }
        Ok(Self { file, entries })
    }

    /// The writes and flushes.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns the entries between the last flush and `point`. Power loss at `point` may undo those that are not FUA.
    #[must_use]
    pub fn unflushed(&self, point: usize) -> Range<usize> {
        let before = self.entries.get(..point).unwrap_or(&self.entries);
        before.iter().rposition(Entry::is_flush).unwrap_or(0)..before.len()
    }

    /// Returns whether power loss at the end of the log could lose a write.
    pub fn has_unflushed(&self) -> bool {
        let last = &self.entries[self.unflushed(self.entries.len())];
        last.iter().any(|entry| entry.sectors > 0 && !entry.is_forced())
    }

    /// Reads the data that an entry wrote.
    pub fn read(&self, entry: &Entry) -> anyhow::Result<Vec<u8>> {
        let mut data = vec![0; usize::try_from(entry.sectors * SECTOR_BYTES)?];
        self.file.read_exact_at(&mut data, entry.offset)?;
        Ok(data)
    }

    /// Replays the first `sectors` sectors of an entry onto `disk`.
    pub fn repeat(&self, entry: usize, sectors: u64, disk: &File) -> anyhow::Result<()> {
        let entry = self.entries.get(entry).context("the write log has no such entry")?;
        let bytes = entry.sectors.min(sectors) * SECTOR_BYTES;
        for from in (0..bytes).step_by(usize::try_from(PIECE_BYTES)?) {
            let mut piece = vec![0; usize::try_from(PIECE_BYTES.min(bytes - from))?];
            self.file.read_exact_at(&mut piece, entry.offset + from)?;
            disk.write_all_at(&piece, entry.sector * SECTOR_BYTES + from)?;
        }
        Ok(())
    }

    /// Replays these entries in full.
    pub fn repeat_all(
        &self,
        entries: impl IntoIterator<Item = usize>,
        disk: &File,
    ) -> anyhow::Result<()> {
        entries.into_iter().try_for_each(|entry| self.repeat(entry, u64::MAX, disk))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const WRITE: u64 = 0;
    pub(crate) const FLUSHED: u64 = FLUSH;
    pub(crate) const ON_MEDIUM: u64 = FORCED;

    /// An entry whose data are all this byte.
    pub(crate) fn entry(sector: u64, sectors: u64, flags: u64, byte: u8) -> Vec<u8> {
        let mut head: Vec<u8> =
            [sector, sectors, flags, 0].iter().flat_map(|word| word.to_le_bytes()).collect();
        head.resize(512, 0);
        head.resize(512 + usize::try_from(sectors).expect("small") * 512, byte);
        head
    }

    pub(crate) fn write(log: &Path, entries: &[Vec<u8>]) {
        let mut bytes = MAGIC.to_le_bytes().to_vec();
        bytes.resize(512, 0);
        bytes.extend(entries.concat());
        std::fs::write(log, bytes).expect("log");
    }

    fn read(entries: &[Vec<u8>]) -> WriteLog {
        let file = tempfile::NamedTempFile::new().expect("a file");
        write(file.path(), entries);
        WriteLog::open(file.path()).expect("a log")
    }

    #[test]
    fn write_log_replays_requested_sectors() {
        let log = read(&[
            entry(0, 2, WRITE, 1),
            entry(0, 0, FLUSHED, 0),
            entry(1, 1, WRITE, 2),
            entry(5, 3, ON_MEDIUM, 3),
        ]);
        let disk = tempfile::tempfile().expect("a file");
        disk.set_len(8 * 512).expect("a hole");
        let first_bytes = || -> Vec<u8> {
            let mut bytes = vec![0; 8 * 512];
            disk.read_exact_at(&mut bytes, 0).expect("read");
            bytes.into_iter().step_by(512).collect()
        };
        log.repeat_all(0..2, &disk).expect("written");
        assert_eq!(first_bytes(), [1, 1, 0, 0, 0, 0, 0, 0]);
        log.repeat(3, 2, &disk).expect("written");
        assert_eq!(first_bytes(), [1, 1, 0, 0, 0, 3, 3, 0]);
        log.repeat_all([2, 3], &disk).expect("written");
        assert_eq!(first_bytes(), [1, 2, 0, 0, 0, 3, 3, 3]);
        assert!(log.repeat(4, 1, &disk).is_err());
        assert!(log.entries()[3].is_forced() && !log.entries()[2].is_forced());
    }

    #[test]
    fn writes_after_last_flush_are_unflushed() {
        let log = read(&[
            entry(0, 1, WRITE, 1),
            entry(0, 0, FLUSHED, 0),
            entry(1, 1, WRITE, 2),
            entry(2, 1, WRITE, 3),
            entry(0, 0, FLUSHED, 0),
        ]);
        let unflushed = [0, 1, 2, 3, 4, 5, 9].map(|point| log.unflushed(point));
        assert_eq!(unflushed, [0..0, 0..1, 1..2, 1..3, 1..4, 4..5, 4..5]);
    }

    #[test]
    fn write_log_ends_at_incomplete_entry() {
        let mut torn = entry(3, 2, WRITE, 9);
        torn.truncate(700);
        assert_eq!(read(&[entry(0, 1, WRITE, 1), torn]).entries().len(), 1);
        assert_eq!(read(&[entry(0, 1, WRITE, 1), vec![0; 4096]]).entries().len(), 1);
        let empty = tempfile::NamedTempFile::new().expect("a file");
        assert!(WriteLog::open(empty.path()).expect("a log").entries().is_empty());
        std::fs::write(empty.path(), [7; 2048]).expect("written");
        assert!(WriteLog::open(empty.path()).is_err());
    }
}
