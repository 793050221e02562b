//! Crash-safe FAT32 write planner for boot slots: turns an operation into ordered sector writes, without I/O.
//!
//! Power may fail at any point, leaving any subset of the sectors written since the last [`Step::Sync`]. A directory
//! entry is therefore created, changed or removed by a single sector write, and only after its data is durable.
//!
//! Firmware counts boot attempts by appending a renamed entry after all others. [`SLOT_SECTOR`] keeps the old and new
//! entries in one sector.

use std::ops::Range;

use super::directory::{self, END, Entry, FREE, Name};
use super::fat32::{Directory, LINKS_PER_SECTOR, Volume, link};
use super::{BootCounter, FOLDER, Rename, Slot, Stem, chosen, read_name};
use crate::os_image::{OsImageId, OsVersion};

/// Directory entries per sector.
const ENTRIES_PER_SECTOR: usize = 16;
/// The directory sector for the entries of staged images. The first sector holds the dot entries. This one fits six
/// entries for two slots, plus the nine that firmware adds over three boot attempts.
const SLOT_SECTOR: usize = 1;
/// FSInfo value for an unknown free count, which makes other drivers recount.
const UNKNOWN: [u8; 8] = [0xFF; 8];
/// Offset of the free count in the FSInfo sector.
const FREE_AT: usize = 488;

/// One step of a write plan. `from` is a byte range of the image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Write whole sectors, starting at the given sector.
    Write { sector: u64, bytes: Vec<u8> },
    /// Write these bytes of the image.
    Copy { sector: u64, from: Range<u64> },
    /// Barrier: earlier writes must be durable before later ones start.
    Sync,
    /// Read back the copied data and verify it.
    Compare { sector: u64, from: Range<u64> },
}

/// The partition has no space for a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoSpace {
    /// Not enough free clusters.
    #[error("{free} bytes are free, but {bytes} are needed")]
    File {
        /// Size of the file.
        bytes: u64,
        free: u64,
    },
    /// No free directory entry.
    #[error("the directory {FOLDER} is full: delete files that do not belong to Podium")]
    Name,
}

/// Returns the size of the largest image that can be staged, if necessary after [`make_room`].
pub(super) fn capacity(volume: &Volume) -> u64 {
    let mut clusters = volume.free().len();
    if let Some(fallback) = find_fallback(volume) {
        let others = volume
            .slots()
            .into_iter()
            .filter(|(_, file)| file.first_cluster != fallback.first_cluster);
        let lengths = others.map(|(_, file)| volume.chain(file.first_cluster).0.len());
        clusters = lengths.fold(clusters, usize::saturating_add);
    }
    (clusters as u64).saturating_mul(volume.cluster_bytes())
}

/// Plans deleting the inactive slots, if an image of this size fits only without them.
///
/// Removing the directory entries is enough, because [`plan_file_data`] reuses orphaned clusters.
pub(super) fn make_room(volume: &Volume, bytes: u64) -> Result<Vec<Step>, NoSpace> {
    let free_bytes = (volume.free().len() as u64).saturating_mul(volume.cluster_bytes());
    if bytes <= free_bytes {
        return Ok(Vec::new());
    }
    let free = capacity(volume);
    let fallback = match find_fallback(volume) {
        Some(fallback) if bytes <= free => fallback,
        Some(_) | None => return Err(NoSpace::File { bytes, free }),
    };
    let folder = volume.folder(FOLDER).ok_or(NoSpace::Name)?;
    let is_old = |name: &Name| {
        read_name(&name.text).is_some() && name.first_cluster != fallback.first_cluster
    };
    let mut editor = DirectoryEditor::new(volume, folder);
    editor.exchange(is_old, None, None)?;
    editor.tidy();
    Ok(editor.steps)
}

/// Returns the file of the boot manager's default slot, if it is marked good. Only such a slot may be the last one on
/// the partition.
fn find_fallback(volume: &Volume) -> Option<Name> {
    let (slots, files): (Vec<Slot>, Vec<Name>) = volume.slots().into_iter().unzip();
    let default = chosen(&slots)?;
    let mut entries = slots.into_iter().zip(files);
    let (_, file) = entries.find(|(slot, _)| slot.image == default && slot.tries.is_none())?;
    Some(file)
}

/// Plans writing an image as an inactive slot that replaces all slots except `kept`.
pub(super) fn stage(
    volume: &Volume,
    version: OsVersion,
    kept: Option<OsImageId>,
    bytes: u64,
) -> Result<Vec<Step>, NoSpace> {
    let folder = volume.folder(FOLDER).ok_or(NoSpace::Name)?;
    let UnlinkedFile { first_cluster, bytes, fat, mut steps } = plan_file_data(volume, bytes)?;
    let kept = volume.slots().into_iter().find(|(slot, _)| Some(slot.image) == kept);
    let is_slot = |name: &Name| read_name(&name.text).is_some();
    let is_kept = |name: &Name| {
        kept.as_ref().is_some_and(|(_, file)| file.first_cluster == name.first_cluster)
    };
    let is_old = |name: &Name| is_slot(name) && !is_kept(name);
    let mut old = directory::names(&folder.entries);
    old.retain(is_old);
    let mut editor = DirectoryEditor::new(volume, folder);
    if let Some((slot, file)) = kept.as_ref().filter(|(slot, _)| slot.rebuild) {
        // The kept image takes the plain name, which the old one must give up first.
        editor.exchange(is_old, None, None)?;
        let text = Stem { rebuild: false, ..slot.stem() }.file_name(slot.tries);
        editor.exchange(
            is_slot,
            Some(NewEntry { text, first_cluster: file.first_cluster, bytes: file.bytes }),
            None,
        )?;
    }
    let rebuild = kept.as_ref().is_some_and(|(slot, _)| slot.image.version == version);
    let text = Stem { version, rebuild }.file_name(Some(BootCounter::INACTIVE));
    editor.exchange(is_old, Some(NewEntry { text, first_cluster, bytes }), Some(SLOT_SECTOR))?;
    editor.tidy();
    steps.extend(editor.steps);
    steps.extend(plan_freeing(volume, &fat, &old));
    Ok(steps)
}

/// Plans replacing the file `name` with `bytes` bytes of new contents: writes them to free clusters, repoints the
/// file's directory entry, and frees the old clusters.
pub(super) fn replace(
    volume: &Volume,
    folder: &Directory,
    name: &Name,
    bytes: u64,
) -> Result<Vec<Step>, NoSpace> {
    let UnlinkedFile { first_cluster, bytes, fat, mut steps } = plan_file_data(volume, bytes)?;
    let mut editor = DirectoryEditor::new(volume, folder);
    let mut entries = editor.entries.clone();
    if let Some(short_entry) = entries.get_mut(name.short_entry_index()) {
        directory::set_target(short_entry, first_cluster, bytes);
    }
    editor.save(entries);
    steps.extend(editor.steps);
    steps.extend(plan_freeing(volume, &fat, std::slice::from_ref(name)));
    Ok(steps)
}

/// Plans renaming slots in order, leaving one name per slot. Also removes stale entries left by a power loss.
pub(super) fn rename(volume: &Volume, renames: &[Rename]) -> Result<Vec<Step>, NoSpace> {
    let Some(folder) = volume.folder(FOLDER) else { return Ok(Vec::new()) };
    let mut editor = DirectoryEditor::new(volume, folder);
    let slots = volume.slots();
    let is_renamed = |image: OsImageId| renames.iter().any(|rename| rename.image == image);
    let others = slots.iter().filter(|(slot, _)| !is_renamed(slot.image));
    let unchanged = others.map(|(slot, _)| Rename { image: slot.image, tries: slot.tries });
    for Rename { image, tries } in renames.iter().copied().chain(unchanged) {
        let Some((slot, file)) = slots.iter().find(|(slot, _)| slot.image == image) else {
            continue;
        };
        let text = slot.stem().file_name(tries);
        let names = directory::names(&editor.entries);
        let correct_name =
            names.iter().find(|name| name.first_cluster == file.first_cluster && name.text == text);
        // Add the correct name if it is missing, and remove every other name of this slot.
        let new = correct_name.is_none().then_some(NewEntry {
            text,
            first_cluster: file.first_cluster,
            bytes: file.bytes,
        });
        let is_old = |name: &Name| {
            read_name(&name.text).is_some_and(|(stem, _)| {
                stem == slot.stem() || name.first_cluster == file.first_cluster
            }) && Some(name) != correct_name
        };
        editor.exchange(is_old, new, None)?;
    }
    editor.tidy();
    Ok(editor.steps)
}

/// File data that has no directory entry yet.
struct UnlinkedFile {
    first_cluster: u32,
    bytes: u32,
    /// The FAT with this file's chain added and orphaned clusters freed.
    fat: Vec<u32>,
    steps: Vec<Step>,
}

/// Plans writing a file to free clusters and verifying it.
fn plan_file_data(volume: &Volume, bytes: u64) -> Result<UnlinkedFile, NoSpace> {
    let free = volume.free();
    let free_bytes = (free.len() as u64).saturating_mul(volume.cluster_bytes());
    let no_space = NoSpace::File { bytes, free: free_bytes };
    let cluster_count =
        usize::try_from(bytes.div_ceil(volume.cluster_bytes())).map_err(|_| no_space)?;
    // Prefer a contiguous run, which firmware reads in one operation.
    let is_contiguous = |run: &&[u32]| match run {
        [first, .., last] => {
            (last.saturating_sub(*first) as usize).saturating_add(1) == cluster_count
        }
        [_] | [] => true,
    };
    let run = free.windows(cluster_count.max(1)).find(is_contiguous);
    let clusters =
        run.or_else(|| free.get(..cluster_count)).filter(|clusters| !clusters.is_empty());
    let (Some(clusters), Ok(file_bytes)) = (clusters, u32::try_from(bytes)) else {
        return Err(no_space);
    };
    let mut fat = volume.fat.clone();
    // Free orphaned clusters (0 marks a free one), then chain the file's clusters.
    for cluster in &free {
        link(&mut fat, *cluster, Some(0));
    }
    let successors = clusters.iter().skip(1).copied().map(Some).chain([None]);
    for (cluster, next) in clusters.iter().zip(successors) {
        link(&mut fat, *cluster, next);
    }
    // For each run of consecutive clusters, its first sector and its byte range of the file.
    let mut extents = Vec::new();
    let mut file_offset = 0_u64;
    for run in clusters.chunk_by(|cluster, next| cluster.saturating_add(1) == *next) {
        let end = file_offset
            .saturating_add((run.len() as u64).saturating_mul(volume.cluster_bytes()))
            .min(bytes);
        if let Some(first) = run.first() {
            extents.push((volume.sector_of(*first), file_offset..end));
        }
        file_offset = end;
    }
    let copies = extents.iter().cloned().map(|(sector, from)| Step::Copy { sector, from });
    let mut steps: Vec<Step> = copies.collect();
    steps.extend(write_fat(volume, &volume.fat, &fat));
    steps.extend(invalidate_free_count(volume));
    steps.push(Step::Sync);
    steps.extend(extents.into_iter().map(|(sector, from)| Step::Compare { sector, from }));
    let first_cluster = clusters.first().copied().unwrap_or_default();
    Ok(UnlinkedFile { first_cluster, bytes: file_bytes, fat, steps })
}

/// Frees the clusters of unlinked files.
fn plan_freeing(volume: &Volume, fat: &[u32], files: &[Name]) -> Vec<Step> {
    let mut without = fat.to_vec();
    for cluster in files.iter().flat_map(|file| volume.chain(file.first_cluster).0) {
        link(&mut without, cluster, Some(0));
    }
    let mut steps = write_fat(volume, fat, &without);
    steps.push(Step::Sync);
    steps
}

/// Returns writes for the changed sectors in each copy of the FAT.
fn write_fat(volume: &Volume, before: &[u32], after: &[u32]) -> Vec<Step> {
    let mut steps = Vec::new();
    for table in &volume.tables {
        let sectors = before.chunks(LINKS_PER_SECTOR).zip(after.chunks(LINKS_PER_SECTOR));
        for (sector, (_, new)) in (*table..).zip(sectors).filter(|(_, (old, new))| old != new) {
            let bytes = new.iter().flat_map(|link| link.to_le_bytes()).collect();
            steps.push(Step::Write { sector, bytes });
        }
    }
    steps
}

/// Invalidates the FSInfo free count, so that other drivers recount.
fn invalidate_free_count(volume: &Volume) -> Option<Step> {
    let (sector, before) = volume.fs_info.as_ref()?;
    let mut bytes = before.clone();
    bytes.iter_mut().skip(FREE_AT).zip(UNKNOWN).for_each(|(to, from)| *to = from);
    (bytes != *before).then_some(Step::Write { sector: *sector, bytes })
}

/// A directory entry to create.
struct NewEntry {
    text: String,
    first_cluster: u32,
    bytes: u32,
}

/// Edits a directory and accumulates the resulting write steps.
struct DirectoryEditor<'a> {
    volume: &'a Volume,
    folder: &'a Directory,
    /// The entries after all steps so far.
    entries: Vec<Entry>,
    steps: Vec<Step>,
}

impl<'a> DirectoryEditor<'a> {
    /// Starts by clearing everything after the end marker, which would otherwise look like valid entries once one is
    /// appended.
    fn new(volume: &'a Volume, folder: &'a Directory) -> Self {
        let mut entries = folder.entries.clone();
        let end = entries.iter().position(is_end).unwrap_or(entries.len());
        entries.iter_mut().skip(end).for_each(|entry| *entry = [END; 32]);
        let mut editor =
            Self { volume, folder, entries: folder.entries.clone(), steps: Vec::new() };
        editor.save(entries);
        editor
    }

    /// Makes `entries` the directory's contents: adds a write step for each changed sector, followed by a sync.
    fn save(&mut self, entries: Vec<Entry>) {
        let steps_before = self.steps.len();
        let volume = self.volume;
        let sectors = self.folder.clusters.iter().flat_map(|cluster| {
            let first = volume.sector_of(*cluster);
            first..first.saturating_add(volume.sectors_per_cluster)
        });
        let contents =
            self.entries.chunks(ENTRIES_PER_SECTOR).zip(entries.chunks(ENTRIES_PER_SECTOR));
        for (sector, (_, new)) in sectors.zip(contents).filter(|(_, (old, new))| old != new) {
            self.steps.push(Step::Write { sector, bytes: new.concat() });
        }
        if self.steps.len() > steps_before {
            self.steps.push(Step::Sync);
        }
        self.entries = entries;
    }

    /// Adds an entry and removes others, in a single write if they share a sector. `sector` is the preferred sector for
    /// the new entry; by default it goes where an old one was.
    fn exchange(
        &mut self,
        is_old: impl Fn(&Name) -> bool,
        new: Option<NewEntry>,
        sector: Option<usize>,
    ) -> Result<(), NoSpace> {
        let names = directory::names(&self.entries);
        let old: Vec<&Name> = names.iter().filter(|name| is_old(name)).collect();
        if let Some(NewEntry { text, first_cluster, bytes }) = new {
            let alias = directory::free_alias(&names).ok_or(NoSpace::Name)?;
            let new = directory::compose(&text, &alias, first_cluster, bytes);
            let sector_count = self.entries.len() / ENTRIES_PER_SECTOR;
            let preferred = sector
                .into_iter()
                .chain(old.iter().map(|name| sector_of(name.short_entry_index())));
            let new_index = preferred
                .filter(|sector| *sector < sector_count)
                .chain(0..sector_count)
                .find_map(|sector| find_free_run(&names, &old, sector, new.len()))
                .ok_or(NoSpace::Name)?;
            // No earlier entry may be an end-of-directory marker. Free those of earlier sectors in a write of its own.
            let mut entries = self.entries.clone();
            let sector_start = sector_of(new_index).saturating_mul(ENTRIES_PER_SECTOR);
            entries.iter_mut().take(sector_start).filter(|entry| is_end(entry)).for_each(free);
            self.save(entries.clone());
            // One write adds the new entry and removes the old ones in its sector.
            entries.iter_mut().take(new_index).filter(|entry| is_end(entry)).for_each(free);
            for name in old
                .iter()
                .filter(|name| sector_of(name.short_entry_index()) == sector_of(new_index))
            {
                remove_entries(&mut entries, name);
            }
            entries.iter_mut().skip(new_index).zip(new).for_each(|(entry, new)| *entry = new);
            self.save(entries);
        }
        // Remove the old entries that remain in other sectors.
        let remaining = directory::names(&self.entries);
        let mut entries = self.entries.clone();
        for name in remaining.iter().filter(|name| old.contains(name)) {
            remove_entries(&mut entries, name);
        }
        self.save(entries);
        Ok(())
    }

    /// Frees orphaned entries and ends the directory after the last file.
    fn tidy(&mut self) {
        let names = directory::names(&self.entries);
        let end = names.iter().map(|name| name.entries.end).max().unwrap_or(0);
        let mut entries = self.entries.clone();
        for (index, entry) in entries.iter_mut().enumerate() {
            if index >= end {
                *entry = [END; 32];
            } else if !names.iter().any(|name| name.entries.contains(&index)) {
                free(entry);
            }
        }
        self.save(entries);
    }
}

/// Finds the first run of `count` entries in a sector that are free or will be freed by the same write.
fn find_free_run(names: &[Name], old: &[&Name], sector: usize, count: usize) -> Option<usize> {
    let stays = |name: &&Name| !old.contains(name) || sector_of(name.short_entry_index()) != sector;
    let is_taken = |at: usize| names.iter().filter(stays).any(|name| name.entries.contains(&at));
    let from = sector.saturating_mul(ENTRIES_PER_SECTOR);
    let last = from.saturating_add(ENTRIES_PER_SECTOR).checked_sub(count)?;
    (from..=last).find(|at| !(*at..at.saturating_add(count)).any(is_taken))
}

/// Frees those entries of a file that share a sector with its short entry, which deletes the file.
fn remove_entries(entries: &mut [Entry], name: &Name) {
    let sector = sector_of(name.short_entry_index());
    for at in name.entries.clone().filter(|at| sector_of(*at) == sector) {
        if let Some(entry) = entries.get_mut(at) {
            free(entry);
        }
    }
}

fn sector_of(entry: usize) -> usize {
    entry / ENTRIES_PER_SECTOR
}

fn is_end(entry: &Entry) -> bool {
    entry.starts_with(&[END])
}

fn free(entry: &mut Entry) {
    entry.iter_mut().take(1).for_each(|byte| *byte = FREE);
}
