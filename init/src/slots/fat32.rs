//! Reads a FAT32 file system: its geometry, its chains of clusters, and the tree of its names ("FAT32 File System Specification").
//!
//! Nothing is believed that no name leads to. So what a power cut has left behind is free, and nothing can leak.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::directory::{self, Entry, Kind, Name};
use super::{FOLDER, Slot, read_name};
use crate::os_image::{BuildId, HEAD_BYTES, Manifest, OsImageId};

pub(super) const SECTOR_BYTES: u64 = 512;
/// Entries of the table in a sector.
pub(super) const LINKS_PER_SECTOR: usize = 128;
/// In the table: where a file ends, and what has a bad sector.
const LAST: u32 = 0x0FFF_FFFF;
const LAST_FROM: u32 = 0x0FFF_FFF8;
const BAD: u32 = 0x0FFF_FFF7;
/// The upper four bits of an entry belong to nobody.
const LINK: u32 = 0x0FFF_FFFF;
/// With fewer clusters it is a FAT of another kind.
const CLUSTERS_MIN: u64 = 65_525;
/// A table for two gigabytes with the smallest clusters. A larger partition has larger ones, and is no slot's if it has not.
const TABLE_SECTORS_MAX: u64 = 32 * 1024;
/// What is read at once.
const PIECE_SECTORS: usize = 128;
/// The head of the sector that says how much is free.
const INFORMATION: &[u8] = b"RRaA";

/// Bytes at places: a disk, a file, or memory.
pub(super) trait ReadAt {
    fn read_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<()>;
}

impl ReadAt for File {
    fn read_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(buffer, at)
    }
}

impl ReadAt for &[u8] {
    fn read_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        let from = usize::try_from(at).ok().and_then(|at| self.get(at..)).unwrap_or_default();
        let bytes = from.get(..buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }
}

/// A partition whose file system cannot be used for slots.
#[derive(Debug, thiserror::Error)]
pub enum FatError {
    /// The disk does not give it.
    #[error("reading the file system")]
    Read(#[source] io::Error),
    /// Something else is there.
    #[error("it holds no FAT32")]
    Foreign,
    /// Two names lead to the same clusters, and not to the same file.
    #[error("{0} shares its clusters with another file")]
    Shared(String),
    /// A folder ends in nothing.
    #[error("the folder {0:?} is broken")]
    Folder(String),
}

/// A folder, and where it is.
#[derive(Clone, Debug)]
pub(super) struct Directory {
    /// As `EFI/Linux`; empty for the root.
    pub(super) path: String,
    pub(super) clusters: Vec<u32>,
    pub(super) entries: Vec<Entry>,
}

/// A file system as it was read.
#[derive(Clone, Debug)]
pub(super) struct Volume {
    pub(super) sectors_per_cluster: u64,
    /// The first sector of each copy of the table.
    pub(super) tables: Vec<u64>,
    /// The first sector of cluster 2.
    clusters_at: u64,
    /// The sector that says how much is free, and what it says.
    pub(super) information: Option<(u64, Vec<u8>)>,
    /// For each cluster, which one follows: the whole table, which may have more than there are clusters.
    pub(super) links: Vec<u32>,
    /// For each cluster, whether a name leads to it. They are counted from 2.
    used: Vec<bool>,
    folders: Vec<Directory>,
    /// The build ID of each slot's file, by its first cluster.
    builds: BTreeMap<u32, BuildId>,
}

impl Volume {
    /// Reads the file system's structure and the slots' manifests.
    pub(super) fn read(disk: &dyn ReadAt) -> Result<Self, FatError> {
        let (mut volume, root) = Self::read_geometry(disk)?;
        let mut open = vec![(String::new(), root)];
        // A power cut may leave a file two names.
        let mut files = BTreeSet::new();
        while let Some((path, first)) = open.pop() {
            let (clusters, whole) = volume.claim(first, &path)?;
            if !whole {
                return Err(FatError::Folder(path));
            }
            let entries = volume.read_entries(disk, &clusters)?;
            for name in directory::names(&entries) {
                let inside = format!("{path}/{}", name.text).trim_start_matches('/').to_owned();
                match name.kind {
                    Kind::Folder => open.push((inside, name.first)),
                    Kind::File if name.first != 0 && files.insert(name.first) => {
                        let (clusters, _) = volume.claim(name.first, &inside)?;
                        if path.eq_ignore_ascii_case(FOLDER)
                            && let Some(build) = volume.read_build(disk, &clusters)
                        {
                            volume.builds.insert(name.first, build);
                        }
                    }
                    Kind::File | Kind::Other => {}
                }
            }
            volume.folders.push(Directory { path, clusters, entries });
        }
        Ok(volume)
    }

    /// The boot sector and the table; and the root's first cluster.
    fn read_geometry(disk: &dyn ReadAt) -> Result<(Self, u32), FatError> {
        let boot = read_sectors(disk, 0, 1)?;
        let [byte, short, long] = [1, 2, 4].map(|length| {
            let boot = boot.as_slice();
            move |at| number(boot, at, length)
        });
        let (per_cluster, reserved, copies) = (byte(13), short(14), byte(16));
        let (sectors, table_sectors) = (long(32), long(36));
        let is_fat32 = short(510) == 0xAA55 && short(11) == SECTOR_BYTES && short(22) == 0;
        let clusters_at = reserved.saturating_add(copies.saturating_mul(table_sectors));
        let clusters = sectors.saturating_sub(clusters_at).checked_div(per_cluster).unwrap_or(0);
        let table_is_whole =
            clusters.saturating_add(2) <= table_sectors.saturating_mul(LINKS_PER_SECTOR as u64);
        if !is_fat32
            || reserved == 0
            || !(1..=2).contains(&copies)
            || clusters < CLUSTERS_MIN
            || table_sectors > TABLE_SECTORS_MAX
            || !table_is_whole
        {
            return Err(FatError::Foreign);
        }
        let table = read_sectors(disk, reserved, table_sectors)?;
        let links = table.as_chunks::<4>().0.iter().map(|link| u32::from_le_bytes(*link));
        let information = read_sectors(disk, short(48), 1)?;
        let is_information =
            short(48) > 0 && short(48) < reserved && information.starts_with(INFORMATION);
        let root = u32::try_from(long(44)).unwrap_or_default();
        let volume = Self {
            sectors_per_cluster: per_cluster,
            tables: (0..copies)
                .map(|copy| reserved.saturating_add(copy.saturating_mul(table_sectors)))
                .collect(),
            clusters_at,
            information: is_information.then_some((short(48), information)),
            links: links.collect(),
            used: vec![false; usize::try_from(clusters.saturating_add(2)).unwrap_or_default()],
            folders: Vec::new(),
            builds: BTreeMap::new(),
        };
        Ok((volume, root))
    }

    /// Errors are ignored: one damaged image must not make the other slot unusable.
    fn read_build(&self, disk: &dyn ReadAt, clusters: &[u32]) -> Option<BuildId> {
        let mut head = Vec::new();
        for cluster in clusters {
            match read_sectors(disk, self.sector_of(*cluster), self.sectors_per_cluster) {
                Ok(bytes) if head.len() < HEAD_BYTES => head.extend(bytes),
                Ok(_) | Err(_) => break,
            }
        }
        Manifest::read(&head).ok()?.build
    }

    fn read_entries(&self, disk: &dyn ReadAt, clusters: &[u32]) -> Result<Vec<Entry>, FatError> {
        let mut entries = Vec::new();
        for cluster in clusters {
            let bytes = read_sectors(disk, self.sector_of(*cluster), self.sectors_per_cluster)?;
            entries.extend_from_slice(bytes.as_chunks().0);
        }
        Ok(entries)
    }

    /// Takes the clusters of a file or folder, up to where the chain breaks, if it does.
    fn claim(&mut self, first: u32, path: &str) -> Result<(Vec<u32>, bool), FatError> {
        let (clusters, whole) = self.chain(first);
        for cluster in &clusters {
            match self.used.get_mut(place(*cluster)) {
                Some(used) if !*used => *used = true,
                Some(_) | None => return Err(FatError::Shared(path.to_owned())),
            }
        }
        Ok((clusters, whole))
    }

    /// The clusters from this one on, and whether the last one says that it is the last.
    pub(super) fn chain(&self, first: u32) -> (Vec<u32>, bool) {
        let mut clusters = Vec::new();
        let mut next = first;
        // A circle ends when it has more clusters than there are.
        while next >= 2 && place(next) < self.used.len() && clusters.len() < self.used.len() {
            let link = self.links.get(place(next)).copied().unwrap_or_default();
            clusters.push(next);
            next = link & LINK;
            if next >= LAST_FROM {
                return (clusters, true);
            }
        }
        (clusters, false)
    }

    /// The clusters that no name leads to, in order. Whatever the table says of them, they are free.
    pub(super) fn free(&self) -> Vec<u32> {
        let clusters = (0_u32..).zip(self.links.iter().zip(&self.used)).skip(2);
        let free = clusters.filter(|(_, (link, used))| !**used && (**link & LINK) != BAD);
        free.map(|(cluster, _)| cluster).collect()
    }

    pub(super) fn cluster_bytes(&self) -> u64 {
        self.sectors_per_cluster.saturating_mul(SECTOR_BYTES)
    }

    pub(super) fn sector_of(&self, cluster: u32) -> u64 {
        self.clusters_at.saturating_add(
            u64::from(cluster.saturating_sub(2)).saturating_mul(self.sectors_per_cluster),
        )
    }

    /// A folder by its path, in which case does not matter.
    pub(super) fn folder(&self, path: &str) -> Option<&Directory> {
        self.folders.iter().find(|folder| folder.path.eq_ignore_ascii_case(path))
    }

    /// A file by its path, and its folder.
    pub(super) fn file(&self, path: &str) -> Option<(&Directory, Name)> {
        let (folder, file) = path.rsplit_once('/').unwrap_or(("", path));
        let folder = self.folder(folder)?;
        let mut names = directory::names(&folder.entries).into_iter();
        let is_it = |name: &Name| name.kind == Kind::File && name.text.eq_ignore_ascii_case(file);
        names.find(is_it).map(|name| (folder, name))
    }

    /// The slots, oldest first. Of one with several names the one that counts.
    pub(super) fn slots(&self) -> Vec<(Slot, Name)> {
        let Some(folder) = self.folder(FOLDER) else { return Vec::new() };
        slots(&directory::names(&folder.entries), &self.builds, |name| {
            let (clusters, whole) = self.chain(name.first);
            whole
                && (clusters.len() as u64).saturating_mul(self.cluster_bytes())
                    >= u64::from(name.bytes)
        })
    }
}

/// The slots among names whose files are whole.
fn slots(
    names: &[Name],
    builds: &BTreeMap<u32, BuildId>,
    is_whole: impl Fn(&Name) -> bool,
) -> Vec<(Slot, Name)> {
    let mut found: Vec<(Slot, Name)> = Vec::new();
    for name in names.iter().filter(|name| name.kind == Kind::File && name.bytes > 0) {
        let Some((stem, tries)) = read_name(&name.text) else { continue };
        let image = OsImageId { version: stem.version, build: builds.get(&name.first).copied() };
        let slot = Slot { image, rebuild: stem.rebuild, tries, bytes: name.bytes };
        match found.iter_mut().find(|(known, _)| known.stem() == stem || known.image == image) {
            _ if !is_whole(name) => {}
            // What a cut has interrupted was on its way to the one that says more.
            Some(known) if rank(&slot) > rank(&known.0) => *known = (slot, name.clone()),
            Some(_) => {}
            None => found.push((slot, name.clone())),
        }
    }
    found.sort_by_key(|(slot, _)| slot.stem());
    found
}

fn rank(slot: &Slot) -> (bool, u16, u16) {
    slot.tries.map_or((true, 0, 0), |tries| (false, tries.done, tries.left))
}

/// Has a cluster lead to another one in a table; without one it is the last.
pub(super) fn link(links: &mut [u32], cluster: u32, next: Option<u32>) {
    if let Some(link) = links.get_mut(place(cluster)) {
        *link = (*link & !LINK) | next.unwrap_or(LAST);
    }
}

fn place(cluster: u32) -> usize {
    usize::try_from(cluster).unwrap_or(usize::MAX)
}

fn read_sectors(disk: &dyn ReadAt, from: u64, count: u64) -> Result<Vec<u8>, FatError> {
    let mut bytes = Vec::new();
    let end = from.saturating_add(count);
    // Piece by piece, so that a number that is wrong costs no memory.
    for first in (from..end).step_by(PIECE_SECTORS) {
        let sectors = end.saturating_sub(first).min(PIECE_SECTORS as u64);
        let mut piece =
            vec![0; usize::try_from(sectors.saturating_mul(SECTOR_BYTES)).unwrap_or_default()];
        disk.read_at(first.saturating_mul(SECTOR_BYTES), &mut piece).map_err(FatError::Read)?;
        bytes.extend_from_slice(&piece);
    }
    Ok(bytes)
}

fn number(bytes: &[u8], at: usize, length: usize) -> u64 {
    let field = bytes.iter().skip(at).take(length).rev();
    field.fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

/// For the fuzzer: reads a partition that may hold anything.
pub fn fuzz(disk: &[u8]) {
    let _ = Volume::read(&disk).map(|volume| volume.slots());
}
