//! Copy-on-write test disk that simulates power loss.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;

use super::super::fat32::ReadAt;
use super::super::plan::Step;

const SECTOR: usize = 512;
/// Up to this many unsynced writes, every subset is tested. Beyond that, only prefixes and suffixes are.
const CHOICES_MAX: usize = 4;

pub(super) type Sectors = Vec<(u64, Vec<u8>)>;

#[derive(Clone)]
pub(super) struct Disk {
    base: Arc<Vec<u8>>,
    changed: BTreeMap<u64, Vec<u8>>,
}

impl Disk {
    pub(super) fn new(base: Arc<Vec<u8>>) -> Self {
        Self { base, changed: BTreeMap::new() }
    }

    pub(super) fn write(&mut self, sectors: &[(u64, Vec<u8>)]) {
        self.changed.extend(sectors.iter().cloned());
    }

    pub(super) fn sector(&self, sector: u64) -> &[u8] {
        let at = usize::try_from(sector).expect("small") * SECTOR;
        self.changed.get(&sector).map_or(&self.base[at..at + SECTOR], Vec::as_slice)
    }

    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut bytes = self.base.to_vec();
        for (sector, changed) in &self.changed {
            let at = usize::try_from(*sector).expect("small") * SECTOR;
            bytes[at..at + SECTOR].copy_from_slice(changed);
        }
        bytes
    }

    /// Returns the disk states in which a subset of these writes survived.
    pub(super) fn choices(&self, writes: &[(u64, Vec<u8>)]) -> Vec<Self> {
        let count = writes.len();
        let some: Vec<Sectors> = if count <= CHOICES_MAX {
            let chosen = |set: usize| -> Sectors {
                let kept = writes.iter().enumerate().filter(|(index, _)| (set >> index) & 1 == 1);
                kept.map(|(_, write)| write.clone()).collect()
            };
            (0..1 << count).map(chosen).collect()
        } else {
            let ends = (0..=count).flat_map(|at| [&writes[..at], &writes[at..]]);
            ends.map(<[_]>::to_vec).collect()
        };
        let with = |sectors: &Sectors| {
            let mut disk = self.clone();
            disk.write(sectors);
            disk
        };
        some.iter().map(with).collect()
    }

    /// Returns the states that a power loss during these steps can leave. Each sector written since the last sync may
    /// be lost.
    pub(super) fn crash_states(&self, steps: &[Step], image: &[u8]) -> Vec<Self> {
        let mut left = Vec::new();
        let mut disk = self.clone();
        let mut unsure = Vec::new();
        for step in steps.iter().chain([&Step::Sync]) {
            unsure.extend(writes(step, image));
            if *step == Step::Sync && !unsure.is_empty() {
                left.extend(disk.choices(&unsure));
                disk.write(&std::mem::take(&mut unsure));
            }
        }
        left
    }

    pub(super) fn execute(&mut self, steps: &[Step], image: &[u8]) {
        for step in steps {
            self.write(&writes(step, image));
            if let Step::Compare { sector, from } = step {
                let range = usize::try_from(from.start).expect("small")
                    ..usize::try_from(from.end).expect("small");
                let mut there = vec![0; range.len()];
                self.read_at(sector * SECTOR as u64, &mut there).expect("inside");
                assert!(there == image[range], "the image is not where it should be");
            }
        }
    }

    fn volume(&self) -> fatfs::FileSystem<DiskCursor> {
        let head = DiskCursor { disk: self.clone(), at: 0 };
        fatfs::FileSystem::new(head, fatfs::FsOptions::new()).expect("fatfs reads it")
    }

    /// Reads a file with `fatfs`.
    pub(super) fn read(&self, path: &str) -> Vec<u8> {
        let volume = self.volume();
        let mut bytes = Vec::new();
        let mut file = volume.root_dir().open_file(path).expect("a file");
        file.read_to_end(&mut bytes).expect("read");
        bytes
    }

    /// Returns a directory's file names and contents. Unreadable files are empty.
    pub(super) fn files(&self, folder: &str) -> BTreeMap<String, Vec<u8>> {
        let volume = self.volume();
        let folder = volume.root_dir().open_dir(folder).expect("a folder");
        let files =
            folder.iter().map(|entry| entry.expect("an entry")).filter(fatfs::DirEntry::is_file);
        let mut found = BTreeMap::new();
        for entry in files {
            let mut bytes = Vec::new();
            if entry.to_file().read_to_end(&mut bytes).is_err() {
                bytes.clear();
            }
            found.insert(entry.file_name(), bytes);
        }
        found
    }

    /// Asserts that the files have the given contents.
    pub(super) fn assert_files(&self, files: &[(&str, &[u8])]) {
        for (path, contents) in files {
            assert_eq!(self.read(path), *contents, "{path}");
        }
    }

    pub(super) fn free_clusters(&self) -> usize {
        let free = self.volume().stats().expect("counted").free_clusters();
        usize::try_from(free).expect("small")
    }
}

/// The sectors that a step writes.
fn writes(step: &Step, image: &[u8]) -> Sectors {
    let (sector, bytes) = match step {
        Step::Write { sector, bytes } => (*sector, bytes.as_slice()),
        Step::Copy { sector, from } => {
            let [start, end] = [from.start, from.end].map(|at| usize::try_from(at).expect("small"));
            (*sector, &image[start..end])
        }
        Step::Sync | Step::Compare { .. } => return Vec::new(),
    };
    let whole = |part: &[u8]| {
        let mut part = part.to_vec();
        part.resize(SECTOR, 0);
        part
    };
    (sector..).zip(bytes.chunks(SECTOR).map(whole)).collect()
}

impl ReadAt for Disk {
    fn read_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        let (mut sector, mut skipped) = (at / SECTOR as u64, at as usize % SECTOR);
        let mut left = buffer;
        while !left.is_empty() {
            let bytes = &self.sector(sector)[skipped..];
            let length = bytes.len().min(left.len());
            let (now, later) = std::mem::take(&mut left).split_at_mut(length);
            now.copy_from_slice(&bytes[..length]);
            (left, sector, skipped) = (later, sector + 1, 0);
        }
        Ok(())
    }
}

/// I/O adapter for `fatfs`. Writes go to a private copy of the disk.
struct DiskCursor {
    disk: Disk,
    at: u64,
}

impl Read for DiskCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.disk.read_at(self.at, buffer)?;
        self.at += buffer.len() as u64;
        Ok(buffer.len())
    }
}

impl Write for DiskCursor {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        for byte in buffer {
            let sector = self.at / SECTOR as u64;
            let mut bytes = self.disk.sector(sector).to_vec();
            bytes[self.at as usize % SECTOR] = *byte;
            self.disk.write(&[(sector, bytes)]);
            self.at += 1;
        }
        Ok(buffer.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for DiskCursor {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.at = match to {
            SeekFrom::Start(at) => at,
            SeekFrom::Current(by) => self.at.saturating_add_signed(by),
            SeekFrom::End(by) => (self.disk.base.len() as u64).saturating_add_signed(by),
        };
        Ok(self.at)
    }
}
