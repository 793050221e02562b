//! FAT32 reader: geometry, cluster chains and directory tree ("FAT32 File System Specification").
//!
//! A cluster counts as allocated only if it is reachable from a directory entry. Clusters orphaned by a power loss are
//! therefore free, and space cannot leak.
//!
//! Sector numbers count 512 bytes on every disk. A write of 512 bytes is atomic within a 4096-byte sector too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::directory::{self, Entry, Kind, Name};
use super::{FOLDER, SectorSize, Slot, read_name};
use crate::os_image::{BuildId, HEAD_BYTES, Manifest, OsImageId};

pub(super) const SECTOR_BYTES: u64 = 512;
/// FAT entries per sector.
pub(super) const LINKS_PER_SECTOR: usize = 128;
/// FAT markers for the end of a chain and for a bad cluster.
const LAST: u32 = 0x0FFF_FFFF;
const LAST_FROM: u32 = 0x0FFF_FFF8;
const BAD: u32 = 0x0FFF_FFF7;
/// The upper four bits of a FAT entry are reserved.
const LINK: u32 = 0x0FFF_FFFF;
/// A volume with fewer clusters is FAT12 or FAT16.
const CLUSTERS_MIN: u64 = 65_525;
/// FAT size for two gigabytes with the smallest clusters. A larger partition is supported only with larger clusters.
const TABLE_SECTORS_MAX: u64 = 32 * 1024;
/// Sectors per read.
const PIECE_SECTORS: usize = 128;
/// Signature of the FSInfo sector, which stores the free cluster count.
const FSINFO_SIGNATURE: &[u8] = b"RRaA";

/// Positioned reads from a disk, file or buffer.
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
    #[error("reading the file system")]
    Read(#[source] io::Error),
    /// The partition is not FAT32.
    #[error("the file system is not FAT32")]
    Foreign,
    /// Two different files are cross-linked.
    #[error("{0} shares its clusters with another file")]
    Shared(String),
    /// A directory's cluster chain is broken.
    #[error("the directory {0:?} is corrupt")]
    Folder(String),
}

/// A directory and its clusters.
#[derive(Clone, Debug)]
pub(super) struct Directory {
    /// Path such as `EFI/Linux`; empty for the root.
    pub(super) path: String,
    pub(super) clusters: Vec<u32>,
    pub(super) entries: Vec<Entry>,
}

/// In-memory snapshot of a FAT32 file system's metadata.
#[derive(Clone, Debug)]
pub(super) struct Volume {
    pub(super) sectors_per_cluster: u64,
    /// The first sector of each copy of the FAT.
    pub(super) tables: Vec<u64>,
    /// The first sector of cluster 2.
    clusters_at: u64,
    /// Number and contents of the FSInfo sector.
    pub(super) fs_info: Option<(u64, Vec<u8>)>,
    /// The complete FAT: each cluster's successor. May have more entries than there are clusters.
    pub(super) fat: Vec<u32>,
    /// Whether each cluster is reachable from a directory entry. Cluster numbers start at 2.
    used: Vec<bool>,
    folders: Vec<Directory>,
    /// The build ID of each slot's file, by its first cluster.
    builds: BTreeMap<u32, BuildId>,
}

impl Volume {
    /// Reads the file system's structure and the slots' manifests.
    pub(super) fn read(disk: &dyn ReadAt) -> Result<Self, FatError> {
        let (mut volume, root) = Self::read_geometry(disk)?;
        let mut pending_directories = vec![(String::new(), root)];
        // A power loss can leave a file with two directory entries.
        let mut seen_files = BTreeSet::new();
        while let Some((path, first_cluster)) = pending_directories.pop() {
            let (clusters, is_terminated) = volume.mark_chain_used(first_cluster, &path)?;
            if !is_terminated {
                return Err(FatError::Folder(path));
            }
            let entries = volume.read_entries(disk, &clusters)?;
            for name in directory::names(&entries) {
                let child_path = format!("{path}/{}", name.text).trim_start_matches('/').to_owned();
                match name.kind {
                    Kind::Folder => pending_directories.push((child_path, name.first_cluster)),
                    Kind::File
                        if name.first_cluster != 0 && seen_files.insert(name.first_cluster) =>
                    {
                        let (clusters, _) =
                            volume.mark_chain_used(name.first_cluster, &child_path)?;
                        if path.eq_ignore_ascii_case(FOLDER)
                            && let Some(build) = volume.read_build(disk, &clusters)
                        {
                            volume.builds.insert(name.first_cluster, build);
                        }
                    }
                    Kind::File | Kind::Other => {}
                }
            }
            volume.folders.push(Directory { path, clusters, entries });
        }
        Ok(volume)
    }

    /// Reads the boot sector and the FAT. Also returns the root directory's first cluster.
    fn read_geometry(disk: &dyn ReadAt) -> Result<(Self, u32), FatError> {
        let boot = read_sectors(disk, 0, 1)?;
        let [u8_at, u16_at, u32_at] = [1, 2, 4].map(|length| {
            let boot = boot.as_slice();
            move |at| number(boot, at, length)
        });
        let sector_size = SectorSize::from_bytes(u16_at(11)).ok_or(FatError::Foreign)?;
        // Fields of the BIOS parameter block, converted from the volume's sectors to units of `SECTOR_BYTES`.
        let [per_cluster, reserved, sectors, table_sectors, fs_info_at] =
            [u8_at(13), u16_at(14), u32_at(32), u32_at(36), u16_at(48)]
                .map(|count| sector_size.offset(count) / SECTOR_BYTES);
        let fat_copies = u8_at(16);
        let is_fat32 = u16_at(510) == 0xAA55 && u16_at(22) == 0;
        let clusters_at = reserved.saturating_add(fat_copies.saturating_mul(table_sectors));
        let clusters = sectors.saturating_sub(clusters_at).checked_div(per_cluster).unwrap_or(0);
        let fat_covers_clusters =
            clusters.saturating_add(2) <= table_sectors.saturating_mul(LINKS_PER_SECTOR as u64);
        if !is_fat32
            || reserved == 0
            || !(1..=2).contains(&fat_copies)
            || clusters < CLUSTERS_MIN
            || table_sectors > TABLE_SECTORS_MAX
            || !fat_covers_clusters
        {
            return Err(FatError::Foreign);
        }
        let table = read_sectors(disk, reserved, table_sectors)?;
        let fat = table.as_chunks::<4>().0.iter().map(|link| u32::from_le_bytes(*link));
        let fs_info = read_sectors(disk, fs_info_at, 1)?;
        let has_fs_info =
            fs_info_at > 0 && fs_info_at < reserved && fs_info.starts_with(FSINFO_SIGNATURE);
        let root = u32::try_from(u32_at(44)).unwrap_or_default();
        let volume = Self {
            sectors_per_cluster: per_cluster,
            tables: (0..fat_copies)
                .map(|copy| reserved.saturating_add(copy.saturating_mul(table_sectors)))
                .collect(),
            clusters_at,
            fs_info: has_fs_info.then_some((fs_info_at, fs_info)),
            fat: fat.collect(),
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

    /// Marks the clusters of a file or directory as used, up to any break in the chain.
    fn mark_chain_used(&mut self, first: u32, path: &str) -> Result<(Vec<u32>, bool), FatError> {
        let (clusters, is_terminated) = self.chain(first);
        for cluster in &clusters {
            match self.used.get_mut(cluster_index(*cluster)) {
                Some(used) if !*used => *used = true,
                Some(_) | None => return Err(FatError::Shared(path.to_owned())),
            }
        }
        Ok((clusters, is_terminated))
    }

    /// Follows a cluster chain. Also returns whether it is properly terminated.
    pub(super) fn chain(&self, first: u32) -> (Vec<u32>, bool) {
        let mut clusters = Vec::new();
        let mut next = first;
        // Bound the length, in case the chain has a cycle.
        while next >= 2 && cluster_index(next) < self.used.len() && clusters.len() < self.used.len()
        {
            let link = self.fat.get(cluster_index(next)).copied().unwrap_or_default();
            clusters.push(next);
            next = link & LINK;
            if next >= LAST_FROM {
                return (clusters, true);
            }
        }
        (clusters, false)
    }

    /// Returns the unreachable clusters, in order. They are free even if the FAT marks them as allocated.
    pub(super) fn free(&self) -> Vec<u32> {
        let clusters = (0_u32..).zip(self.fat.iter().zip(&self.used)).skip(2);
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

    /// Looks up a directory by case-insensitive path.
    pub(super) fn folder(&self, path: &str) -> Option<&Directory> {
        self.folders.iter().find(|folder| folder.path.eq_ignore_ascii_case(path))
    }

    /// Looks up a file by path, and returns it with its directory.
    pub(super) fn file(&self, path: &str) -> Option<(&Directory, Name)> {
        let (folder, file) = path.rsplit_once('/').unwrap_or(("", path));
        let folder = self.folder(folder)?;
        let mut names = directory::names(&folder.entries).into_iter();
        let is_match =
            |name: &Name| name.kind == Kind::File && name.text.eq_ignore_ascii_case(file);
        names.find(is_match).map(|name| (folder, name))
    }

    /// Returns the slots, oldest first. For a slot with several names, returns the authoritative one.
    pub(super) fn slots(&self) -> Vec<(Slot, Name)> {
        let Some(folder) = self.folder(FOLDER) else { return Vec::new() };
        slots(&directory::names(&folder.entries), &self.builds, |name| {
            let (clusters, is_terminated) = self.chain(name.first_cluster);
            is_terminated
                && (clusters.len() as u64).saturating_mul(self.cluster_bytes())
                    >= u64::from(name.bytes)
        })
    }
}

/// Extracts the slots from directory entries, skipping incomplete files.
fn slots(
    names: &[Name],
    builds: &BTreeMap<u32, BuildId>,
    is_complete: impl Fn(&Name) -> bool,
) -> Vec<(Slot, Name)> {
    let mut slots: Vec<(Slot, Name)> = Vec::new();
    for name in names.iter().filter(|name| name.kind == Kind::File && name.bytes > 0) {
        let Some((stem, tries)) = read_name(&name.text) else { continue };
        let image =
            OsImageId { version: stem.version, build: builds.get(&name.first_cluster).copied() };
        let slot = Slot { image, rebuild: stem.rebuild, tries, bytes: name.bytes };
        match slots.iter_mut().find(|(listed, _)| listed.stem() == stem || listed.image == image) {
            _ if !is_complete(name) => {}
            // After an interrupted rename, the higher-ranked name is the intended one.
            Some(listed) if rank(&slot) > rank(&listed.0) => *listed = (slot, name.clone()),
            Some(_) => {}
            None => slots.push((slot, name.clone())),
        }
    }
    slots.sort_by_key(|(slot, _)| slot.stem());
    slots
}

fn rank(slot: &Slot) -> (bool, u16, u16) {
    slot.tries.map_or((true, 0, 0), |tries| (false, tries.done, tries.left))
}

/// Sets a cluster's successor in the FAT. `None` ends the chain.
pub(super) fn link(fat: &mut [u32], cluster: u32, next: Option<u32>) {
    if let Some(link) = fat.get_mut(cluster_index(cluster)) {
        *link = (*link & !LINK) | next.unwrap_or(LAST);
    }
}

fn cluster_index(cluster: u32) -> usize {
    usize::try_from(cluster).unwrap_or(usize::MAX)
}

fn read_sectors(disk: &dyn ReadAt, from: u64, count: u64) -> Result<Vec<u8>, FatError> {
    let mut bytes = Vec::new();
    let end = from.saturating_add(count);
    // Read in chunks, so that a corrupt count cannot cause a huge allocation.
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

/// Fuzzer entry point: parses arbitrary bytes as a partition.
pub fn fuzz(disk: &[u8]) {
    let _ = Volume::read(&disk).map(|volume| volume.slots());
}
