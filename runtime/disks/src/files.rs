//! Creation, expansion and deletion of volume and snapshot files.

mod copy;
pub(crate) mod inventory;
mod transfer;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use podium_init::ext4::{self, VOLUMES};
use podium_std_ext::MutexExt as _;
use rustix::fs::{FallocateFlags, fallocate};

use crate::disk::{Disk, FileKind, Purpose, VolumeFile, create_directory, is_mounted};
use crate::error::{DiskError, check_name, failed, ignore_not_found};
use crate::locks::VolumeLocks;
use crate::loop_device::LoopDevice;
use crate::origin::ModuleLoader;
use crate::repair::{self, Repairs};
use crate::sparse_copy::{self, Extent};

pub use transfer::{Checkpoint, Part};

const MIB: u64 = 1 << 20;
/// The default limit on rebuilds. A machine receives at most two, which leave over a quarter of a gigabit link to Raft.
const REBUILD_MIB_PER_SECOND: u64 = 40;
/// The name of the volume directory on disks other than the STATE partition.
const FOLDER: &str = "podium-volumes";

/// The directories that volume storage uses.
#[derive(Debug, Clone)]
pub struct Layout {
    /// The directory on the STATE partition that holds its volume files and the mount points of all volumes. Its parent
    /// must exist.
    pub state: PathBuf,
    /// The parent of the other disks' mount points. All these disks are searched for existing files.
    pub others: PathBuf,
    /// The names of the disks for new files. If empty, the STATE partition is used.
    pub given: Vec<String>,
    /// The directory with the file system templates listed in [`VOLUMES`].
    pub templates: PathBuf,
    /// A directory on tmpfs, which is empty at each boot.
    pub run: PathBuf,
}

/// The desired state of a volume file.
#[derive(Debug, Clone, Copy, Default)]
pub struct FileSpec<'a> {
    /// The volume's name: letters, digits and hyphens.
    pub name: &'a str,
    /// The minimum size in bytes. It is rounded up to whole MiB, and raised to the size of the source or of the
    /// smallest file system if that is larger.
    pub bytes: u64,
    /// Whether this is a raw block volume.
    pub block: bool,
    /// Whether this is a read-only snapshot.
    pub snapshot: bool,
    /// Whether this is a replica of a [replicated](crate::replicated) volume. Empty replicas of the same size are
    /// identical.
    pub copy: bool,
    /// The target disk. If empty, the disk with the most free space.
    pub disk: &'a str,
    /// The volume or snapshot to copy, or empty.
    pub source: &'a str,
}

impl FileSpec<'_> {
    fn kind(&self) -> FileKind {
        let purpose = match (self.snapshot, self.copy) {
            (true, _) => Purpose::Snapshot,
            (false, true) => Purpose::Replica,
            (false, false) => Purpose::Volume,
        };
        FileKind { block: self.block, purpose }
    }
}

/// A machine's disks and their volumes. There must be only one instance per machine.
#[derive(Debug)]
pub struct Disks {
    pub(crate) layout: Layout,
    pub(crate) locks: VolumeLocks,
    /// Set if the kernel has the device mapper.
    pub(crate) copy_on_write: Option<ModuleLoader>,
    takes_volumes: bool,
    /// The limit on all rebuilds, resyncs and comparisons that this machine runs as a primary.
    pub(crate) rebuild_bytes_per_second: u64,
    pub(crate) repairs: Mutex<Repairs>,
    begun: Mutex<copy::BegunSnapshots>,
    /// By disk name, so that a disk that hangs does not block the others.
    allocation_locks: Mutex<BTreeMap<String, Arc<Mutex<()>>>>,
}

impl Disks {
    /// Performs no I/O. Without [`Self::with_copy_on_write`], writes to a volume pause while it is copied.
    #[must_use]
    pub fn new(layout: Layout) -> Self {
        Self {
            layout,
            locks: VolumeLocks::new(),
            copy_on_write: None,
            takes_volumes: true,
            rebuild_bytes_per_second: REBUILD_MIB_PER_SECOND * MIB,
            repairs: Mutex::default(),
            begun: Mutex::default(),
            allocation_locks: Mutex::default(),
        }
    }

    /// Enables copy-on-write snapshots, which need the device mapper.
    #[must_use]
    pub fn with_copy_on_write(self, load_modules: ModuleLoader) -> Self {
        Self { copy_on_write: Some(load_modules), ..self }
    }

    /// Sets the limit that the rebuilds, resyncs and comparisons of replicated volumes share.
    #[must_use]
    pub fn with_rebuild_rate(self, mib_per_second: u32) -> Self {
        Self { rebuild_bytes_per_second: u64::from(mib_per_second).saturating_mul(MIB), ..self }
    }

    /// Refuses all new files, and reports no space for them.
    #[must_use]
    pub fn without_volumes(self) -> Self {
        Self { takes_volumes: false, ..self }
    }

    /// The space available to new volumes on each configured disk, by name. Disks that cannot be measured are omitted.
    #[must_use]
    pub fn room(&self) -> Vec<(String, u64)> {
        // An empty list would look like a machine that has not measured its disks yet.
        if !self.takes_volumes {
            return vec![(String::new(), 0)];
        }
        self.configured_disks()
            .filter_map(|disk| Some((disk.name.clone(), disk.available_bytes().ok()?)))
            .collect()
    }

    /// The size of a volume file, or `None` if no disk has it. Fails if a disk cannot be read.
    pub fn size(&self, name: &str) -> Result<Option<u64>, DiskError> {
        Ok(self.find(name)?.map(|volume_file| volume_file.bytes))
    }

    /// Creates a file unless it exists, and returns its size. A source is read as by [`Self::capture`].
    ///
    /// On error no partial file remains. Without copy-on-write support, an open block volume as the source gives
    /// [`DiskError::InUse`].
    pub fn make(&self, spec: &FileSpec<'_>) -> Result<u64, DiskError> {
        let _guard = self.locks.take(spec.name)?;
        if let Some(volume_file) = self.find(spec.name)? {
            return volume_file.disk.sync().map(|()| volume_file.bytes);
        }
        self.remove_partial(spec.name)?;
        let written = match spec.source {
            "" => self.make_empty(spec),
            _ => self.make_copy(spec),
        };
        let finished = written.and_then(|(disk, file)| finish(&disk, &file, spec));
        finished.inspect_err(|_| drop(self.remove_partial(spec.name)))
    }

    /// Expands a volume to at least `bytes`, even while it is open, and returns its new size. On error the volume stays
    /// usable.
    pub fn grow(&self, name: &str, bytes: u64) -> Result<u64, DiskError> {
        let _guard = self.locks.take(name)?;
        let volume_file = self.get(name)?;
        let path = &volume_file.path;
        let bytes = whole_mib(bytes).max(volume_file.bytes);
        let file = File::options().write(true).open(path).map_err(failed("open", path))?;
        if bytes > volume_file.bytes {
            let length = volume_file.kind.header_bytes().saturating_add(bytes);
            let allocated =
                file.metadata().map_err(failed("stat", path))?.blocks().saturating_mul(512);
            if allocated < length {
                allocate_tail(&volume_file, &file, bytes)?;
            }
            fallocate(&file, FallocateFlags::KEEP_SIZE, 0, length)
                .map_err(failed("allocate space for", path))?;
            file.set_len(length).map_err(failed("lengthen", path))?;
            // Setting the same length releases the rest of a larger reservation.
            file.set_len(length).map_err(failed("shorten", path))?;
        }
        // The new size must be durable before a file system relies on it.
        file.sync_all().map_err(failed("sync", path))?;
        self.grow_open(name, &volume_file, bytes)?;
        Ok(bytes)
    }

    /// Allocates the space for a later [`Self::grow`] to `bytes`, in place of any earlier reservation.
    pub fn reserve_growth(&self, name: &str, bytes: u64) -> Result<(), DiskError> {
        let _guard = self.locks.take(name)?;
        let volume_file = self.get(name)?;
        let file = File::options()
            .write(true)
            .open(&volume_file.path)
            .map_err(failed("open", &volume_file.path))?;
        allocate_tail(&volume_file, &file, whole_mib(bytes))?;
        volume_file.sync()
    }

    /// Deletes a volume file and any partial file of that name. Returns [`DiskError::InUse`] while the volume is open.
    pub fn erase(&self, name: &str) -> Result<(), DiskError> {
        let _guard = self.locks.take(name)?;
        drop(self.take_begun_snapshot(name));
        self.remove_partial(name)?;
        let Some(VolumeFile { disk, path, .. }) = self.find(name)? else { return Ok(()) };
        if self.is_in_use(name, &path)? {
            return Err(DiskError::InUse(name.to_owned()));
        }
        self.mounted_disks().try_for_each(|disk| repair::remove_undo_files(&disk, name, 0))?;
        fs::remove_file(&path).map_err(failed("remove", &path))?;
        disk.sync()
    }

    /// Reallocates the holes that write-zeroes requests have punched. Call it periodically. Tries all volumes and
    /// returns the first error.
    pub fn reallocate_holes(&self) -> Result<(), DiskError> {
        let results: Vec<_> = self
            .mounted_disks()
            .flat_map(|disk| disk.holes())
            .map(|(path, _)| fill_holes(&path))
            .collect();
        results.into_iter().collect()
    }

    pub(crate) fn get(&self, name: &str) -> Result<VolumeFile, DiskError> {
        self.find(name)?.ok_or_else(|| DiskError::Missing(name.to_owned()))
    }

    /// Whether the file is attached locally or exported to another machine.
    pub(crate) fn is_in_use(&self, name: &str, file: &Path) -> Result<bool, DiskError> {
        self.release_device(name)?;
        Ok(LoopDevice::of(file)?.is_some() || self.mirror(name)?.is_offered(file))
    }

    /// Searches all disks. An unreadable disk does not hide a file on another disk.
    fn find(&self, name: &str) -> Result<Option<VolumeFile>, DiskError> {
        check_name(name)?;
        let mut result_if_absent = Ok(None);
        for disk in self.mounted_disks() {
            match disk.find(name) {
                Ok(None) => {}
                Ok(volume_file) => return Ok(volume_file),
                Err(error) => result_if_absent = Err(error),
            }
        }
        result_if_absent
    }

    /// Returns the STATE partition and the other mounted disks.
    fn mounted_disks(&self) -> impl Iterator<Item = Disk> {
        let state = self.disk(String::new(), self.layout.state.clone());
        let entries = fs::read_dir(&self.layout.others).into_iter().flatten().flatten();
        let others = entries.filter(|entry| is_mounted(&entry.path())).filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            Some(self.disk(name, entry.path().join(FOLDER)))
        });
        std::iter::once(state).chain(others)
    }

    fn disk(&self, name: String, folder: PathBuf) -> Disk {
        let mut locks = self.allocation_locks.lock_unpoisoned();
        let allocation_lock = Arc::clone(locks.entry(name.clone()).or_default());
        Disk { name, folder, allocation_lock }
    }

    /// Returns the configured disk with this name or, for an empty name, the one with the most available space.
    pub(crate) fn choose_disk(&self, name: &str) -> Result<Disk, DiskError> {
        let candidates =
            self.configured_disks().filter(|disk| name.is_empty() || disk.name == name);
        let measured = candidates.filter_map(|disk| Some((disk.available_bytes().ok()?, disk)));
        let (_, disk) = measured.max_by_key(|(bytes, _)| *bytes).ok_or(DiskError::NoDisk)?;
        Ok(disk)
    }

    /// Returns the disk for a snapshot's exception store. The volume's own disk is preferred, because a slower one
    /// would slow its writes.
    pub(crate) fn choose_scratch_disk(&self, file: &VolumeFile) -> Disk {
        if file.disk.check_space(file.bytes / 4).is_ok() {
            return file.disk.clone();
        }
        self.choose_disk("").unwrap_or_else(|_| file.disk.clone())
    }

    /// Returns the mounted disks that may get new files.
    fn configured_disks(&self) -> impl Iterator<Item = Disk> {
        let names = &self.layout.given;
        self.mounted_disks()
            .filter(|_| self.takes_volumes)
            .filter(|disk| names.contains(&disk.name) || (names.is_empty() && disk.name.is_empty()))
    }

    fn make_empty(&self, spec: &FileSpec<'_>) -> Result<(Disk, File), DiskError> {
        let smallest = if spec.block { MIB } else { u64::from(VOLUMES[0].size_mib) * MIB };
        let bytes = whole_mib(spec.bytes).max(smallest);
        let header_bytes = spec.kind().header_bytes();
        let file_bytes = header_bytes.saturating_add(bytes);
        let (disk, file) = self.create_unfinished(spec, file_bytes, file_bytes)?;
        let path = disk.unfinished(spec.name);
        disk.reserve(&file, &[Extent { offset: 0, bytes: file_bytes }])?;
        if !spec.block
            && let Some(template) =
                VOLUMES.iter().rfind(|template| u64::from(template.size_mib) * MIB <= bytes)
        {
            let written = ext4::make_in_zeroes(
                &self.layout.templates.join(template.name),
                &file,
                header_bytes,
            );
            written
                .map_err(std::io::Error::other)
                .map_err(failed("create a file system in", &path))?;
        }
        Ok((disk, file))
    }

    /// Creates a sparse temporary file on the disk with the most free space.
    fn create_unfinished(
        &self,
        spec: &FileSpec<'_>,
        bytes: u64,
        needed_bytes: u64,
    ) -> Result<(Disk, File), DiskError> {
        let disk = self.choose_disk(spec.disk)?;
        disk.check_space(needed_bytes)?;
        create_directory(&disk.folder)?;
        let path = disk.unfinished(spec.name);
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        let file = file.map_err(failed("create", &path))?;
        file.set_len(bytes).map_err(failed("lengthen", &path))?;
        Ok((disk, file))
    }

    fn remove_partial(&self, name: &str) -> Result<(), DiskError> {
        // Check existence first: on a read-only file system, removing even a missing file fails.
        let mut partial_files =
            self.mounted_disks().map(|disk| disk.unfinished(name)).filter(|path| path.exists());
        partial_files.try_for_each(|path| {
            ignore_not_found(fs::remove_file(&path)).map_err(failed("remove", &path))
        })
    }
}

/// Syncs the temporary file and renames it to its final name.
fn finish(disk: &Disk, file: &File, spec: &FileSpec<'_>) -> Result<u64, DiskError> {
    let path = disk.path(spec.name, spec.kind());
    file.sync_all().map_err(failed("sync", &path))?;
    sparse_copy::drop_cache(file);
    fs::rename(disk.unfinished(spec.name), &path).map_err(failed("name", &path))?;
    disk.sync()?;
    let file_bytes = file.metadata().map_err(failed("stat", &path))?.len();
    Ok(file_bytes.saturating_sub(spec.kind().header_bytes()))
}

/// Allocates the space past the end of a file for a volume of `bytes`. It first releases what is there, which would be
/// counted twice.
fn allocate_tail(volume_file: &VolumeFile, file: &File, bytes: u64) -> Result<(), DiskError> {
    let tail = Extent {
        offset: volume_file.kind.header_bytes().saturating_add(volume_file.bytes),
        bytes: bytes.saturating_sub(volume_file.bytes),
    };
    let release = || {
        file.set_len(tail.offset)
            .and_then(|()| file.sync_all())
            .map_err(failed("shorten", &volume_file.path))
    };
    release()?;
    if tail.bytes == 0 {
        return Ok(());
    }
    volume_file.disk.reserve(file, &[tail]).inspect_err(|_| drop(release()))
}

fn fill_holes(path: &Path) -> Result<(), DiskError> {
    let file = File::options().write(true).open(path).map_err(failed("open", path))?;
    let bytes = file.metadata().map_err(failed("stat", path))?.len();
    fallocate(&file, FallocateFlags::KEEP_SIZE, 0, bytes)
        .map_err(failed("allocate space for", path))
}

pub(crate) fn whole_mib(bytes: u64) -> u64 {
    bytes.div_ceil(MIB).saturating_mul(MIB)
}
