//! Creation, expansion and deletion of volume and snapshot files.

mod transfer;

use std::fs::{self, File};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use podium_init::ext4::{self, VOLUMES};
use rustix::fs::{FallocateFlags, fallocate};

use crate::disk::{Disk, FileKind, Purpose, VolumeFile, is_mounted};
use crate::error::{DiskError, check_name, failed, ignore_not_found};
use crate::locks::VolumeLocks;
use crate::loop_device::LoopDevice;
use crate::sparse_copy::{self, Buffer, Extent};

const MIB: u64 = 1 << 20;
/// The name of the volume directory on disks other than the STATE partition.
const FOLDER: &str = "podium-volumes";

/// The directories that volume storage uses.
#[derive(Debug, Clone)]
pub struct Layout {
    /// The directory on the STATE partition that holds its volume files and the mount points of all volumes. Its parent must exist.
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
    /// The minimum size in bytes. It is rounded up to whole MiB, and raised to the size of the source or of the smallest file system if
    /// that is larger.
    pub bytes: u64,
    /// Whether this is a raw block volume.
    pub block: bool,
    /// Whether this is a read-only snapshot.
    pub snapshot: bool,
    /// Whether this is a replica of a [replicated](crate::replicated) volume. Empty replicas of the same size are identical.
    pub copy: bool,
    /// The target disk. If empty, the disk with the most free space.
    pub disk: &'a str,
    /// The volume or snapshot to copy, or empty.
    pub source: &'a str,
}

impl FileSpec<'_> {
    fn form(&self) -> FileKind {
        let purpose = match (self.snapshot, self.copy) {
            (true, _) => Purpose::Snapshot,
            (false, true) => Purpose::Copy,
            (false, false) => Purpose::Volume,
        };
        FileKind { block: self.block, purpose }
    }
}

/// A machine's disks and their volumes. There must be only one instance per machine.
#[derive(Debug)]
pub struct Disks {
    pub(crate) layout: Layout,
    pub(crate) turns: VolumeLocks,
    /// Held from checking free space until the space is allocated.
    allocation_lock: Mutex<()>,
}

impl Disks {
    /// Performs no I/O.
    #[must_use]
    pub fn new(layout: Layout) -> Self {
        Self { layout, turns: VolumeLocks::default(), allocation_lock: Mutex::default() }
    }

    /// The space available to new volumes on each configured disk, by name. Disks that cannot be measured are omitted.
    #[must_use]
    pub fn room(&self) -> Vec<(String, u64)> {
        self.given()
            .filter_map(|disk| Some((disk.name.clone(), disk.available_bytes().ok()?)))
            .collect()
    }

    /// The size of a volume file, or `None` if no disk has it. Fails if a disk cannot be read.
    pub fn size(&self, name: &str) -> Result<Option<u64>, DiskError> {
        Ok(self.find(name)?.map(|found| found.bytes))
    }

    /// Creates a file unless it exists, and returns its size. A mounted source is frozen while it is read.
    ///
    /// On error no partial file remains. An open block volume cannot be frozen, so as a source it gives [`DiskError::InUse`].
    pub fn make(&self, spec: &FileSpec<'_>) -> Result<u64, DiskError> {
        let _turn = self.turns.take(spec.name)?;
        if let Some(found) = self.find(spec.name)? {
            return found.disk.sync().map(|()| found.bytes);
        }
        self.remove_partial(spec.name)?;
        let made = match spec.source {
            "" => self.make_empty(spec),
            _ => self.make_copy(spec),
        };
        let named = made.and_then(|(disk, file)| finish(&disk, &file, spec));
        named.inspect_err(|_| drop(self.remove_partial(spec.name)))
    }

    /// Expands a volume to at least `bytes`, even while it is open, and returns its new size. On error the volume stays usable.
    pub fn grow(&self, name: &str, bytes: u64) -> Result<u64, DiskError> {
        let _turn = self.turns.take(name)?;
        let found = self.get(name)?;
        let (path, bytes) = (&found.path, whole_mib(bytes).max(found.bytes));
        let file = File::options().write(true).open(path).map_err(failed("open", path))?;
        if bytes > found.bytes {
            let head = found.form.head_bytes();
            // Space that an interrupted attempt allocated past the end of the file would be counted twice.
            let shorten =
                || file.set_len(head.saturating_add(found.bytes)).map_err(failed("shorten", path));
            shorten()?;
            let more = Extent {
                at: head.saturating_add(found.bytes),
                bytes: bytes.saturating_sub(found.bytes),
            };
            self.reserve(&found.disk, (&file, path), &[more]).inspect_err(|_| drop(shorten()))?;
            file.set_len(head.saturating_add(bytes)).map_err(failed("lengthen", path))?;
        }
        // The new size must be durable before a file system relies on it.
        file.sync_all().map_err(failed("sync", path))?;
        self.grow_open(name, &found, bytes)?;
        Ok(bytes)
    }

    /// Deletes a volume file and any partial file of that name. Returns [`DiskError::InUse`] while the volume is open.
    pub fn erase(&self, name: &str) -> Result<(), DiskError> {
        let _turn = self.turns.take(name)?;
        self.remove_partial(name)?;
        let Some(VolumeFile { disk, path, .. }) = self.find(name)? else { return Ok(()) };
        if self.is_in_use(name, &path)? {
            return Err(DiskError::InUse(name.to_owned()));
        }
        fs::remove_file(&path).map_err(failed("remove", &path))?;
        disk.sync()
    }

    /// Reallocates the holes that write-zeroes requests have punched. Call it periodically. Tries all volumes and returns the first error.
    pub fn reallocate_holes(&self) -> Result<(), DiskError> {
        let mended = self.all().flat_map(|disk| disk.holes()).map(|(path, _)| fill_holes(&path));
        mended.collect::<Vec<_>>().into_iter().collect()
    }

    pub(crate) fn get(&self, name: &str) -> Result<VolumeFile, DiskError> {
        self.find(name)?.ok_or_else(|| DiskError::Missing(name.to_owned()))
    }

    /// Whether the file is attached locally or exported to another machine.
    pub(crate) fn is_in_use(&self, name: &str, file: &Path) -> Result<bool, DiskError> {
        Ok(LoopDevice::of(file)?.is_some() || self.mirror(name)?.is_offered(file))
    }

    /// Searches all disks. An unreadable disk does not hide a file on another disk.
    fn find(&self, name: &str) -> Result<Option<VolumeFile>, DiskError> {
        check_name(name)?;
        let mut otherwise = Ok(None);
        for disk in self.all() {
            match disk.find(name) {
                Ok(None) => {}
                Ok(found) => return Ok(found),
                Err(error) => otherwise = Err(error),
            }
        }
        otherwise
    }

    /// Returns the STATE partition and the other mounted disks.
    fn all(&self) -> impl Iterator<Item = Disk> + use<> {
        let state = Disk { name: String::new(), folder: self.layout.state.clone() };
        let entries = fs::read_dir(&self.layout.others).into_iter().flatten().flatten();
        let others = entries.filter(|entry| is_mounted(&entry.path())).filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            Some(Disk { name, folder: entry.path().join(FOLDER) })
        });
        std::iter::once(state).chain(others)
    }

    fn given(&self) -> impl Iterator<Item = Disk> {
        let given = &self.layout.given;
        self.all().filter(|it| given.contains(&it.name) || (given.is_empty() && it.name.is_empty()))
    }

    fn make_empty(&self, spec: &FileSpec<'_>) -> Result<(Disk, File), DiskError> {
        let smallest = if spec.block { MIB } else { u64::from(VOLUMES[0].size_mib) * MIB };
        let bytes = whole_mib(spec.bytes).max(smallest);
        let head = spec.form().head_bytes();
        let (disk, file) =
            self.begin(spec, head.saturating_add(bytes), head.saturating_add(bytes))?;
        let path = disk.unfinished(spec.name);
        self.reserve(
            &disk,
            (&file, &path),
            &[Extent { at: 0, bytes: head.saturating_add(bytes) }],
        )?;
        let fitting = VOLUMES.iter().rfind(|it| u64::from(it.size_mib) * MIB <= bytes);
        if let Some(template) = fitting.filter(|_| !spec.block) {
            let written =
                ext4::make_in_zeroes(&self.layout.templates.join(template.name), &file, head);
            written
                .map_err(std::io::Error::other)
                .map_err(failed("create a file system in", &path))?;
        }
        Ok((disk, file))
    }

    fn make_copy(&self, spec: &FileSpec<'_>) -> Result<(Disk, File), DiskError> {
        let _turn = self.turns.take(spec.source)?;
        let source = self.get(spec.source)?;
        if source.form.block != spec.block {
            return Err(DiskError::Mode(spec.source.to_owned()));
        }
        let from = File::open(&source.path).map_err(failed("open", &source.path))?;
        let (skipped, head) = (source.form.head_bytes(), spec.form().head_bytes());
        let written = || sparse_copy::written(&from, skipped).map_err(failed("read", &source.path));
        let bytes = head.saturating_add(whole_mib(spec.bytes).max(source.bytes));
        // Check for space first, so that the source is not frozen for a copy that cannot fit.
        let needed = if spec.snapshot { sparse_copy::sum(&written()?) } else { bytes };
        let (disk, file) = match self.begin(spec, bytes, needed) {
            // Much of what was written may be zeroes, which a snapshot does not store.
            Err(DiskError::NoRoom { .. }) if spec.snapshot => {
                let needed = sparse_copy::count_nonzero(&source.path, skipped, &written()?);
                self.begin(spec, bytes, needed.map_err(failed("read", &source.path))?)?
            }
            begun => begun?,
        };
        let path = disk.unfinished(spec.name);
        if !spec.snapshot {
            self.reserve(&disk, (&file, &path), &[Extent { at: 0, bytes }])?;
        }
        self.while_frozen(spec.source, &source, || {
            let (pieces, mut buffer) = (written()?, Buffer::new());
            for piece in sparse_copy::split(&pieces) {
                let data =
                    buffer.read(&from, skipped, piece).map_err(failed("read", &source.path))?;
                if spec.snapshot {
                    self.reserve(&disk, (&file, &path), &data.pieces())?;
                }
                data.write_to(&file, head).map_err(failed("copy into", &path))?;
            }
            sparse_copy::forget(&from);
            Ok(())
        })?;
        Ok((disk, file))
    }

    /// Creates a sparse temporary file on the disk with the most free space.
    fn begin(
        &self,
        spec: &FileSpec<'_>,
        bytes: u64,
        needed: u64,
    ) -> Result<(Disk, File), DiskError> {
        let meant = self.given().filter(|disk| spec.disk.is_empty() || disk.name == spec.disk);
        let measured = meant.filter_map(|disk| Some((disk.available_bytes().ok()?, disk)));
        let (left, disk) = measured.max_by_key(|(left, _)| *left).ok_or(DiskError::NoDisk)?;
        fits(needed, left)?;
        let (folder, path) = (&disk.folder, disk.unfinished(spec.name));
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
        made.map_err(failed("create", folder))?;
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        let file = file.map_err(failed("create", &path))?;
        file.set_len(bytes).map_err(failed("lengthen", &path))?;
        Ok((disk, file))
    }

    fn reserve(
        &self,
        disk: &Disk,
        (file, path): (&File, &Path),
        pieces: &[Extent],
    ) -> Result<(), DiskError> {
        let _alone = self.allocation_lock.lock().unwrap_or_else(PoisonError::into_inner);
        fits(sparse_copy::sum(pieces), disk.available_bytes()?)?;
        let take = |it: &Extent| fallocate(file, FallocateFlags::KEEP_SIZE, it.at, it.bytes);
        pieces.iter().try_for_each(take).map_err(failed("allocate space for", path))
    }

    fn remove_partial(&self, name: &str) -> Result<(), DiskError> {
        // Check existence first: on a read-only file system, removing even a missing file fails.
        let mut left = self.all().map(|disk| disk.unfinished(name)).filter(|path| path.exists());
        left.try_for_each(|path| {
            ignore_not_found(fs::remove_file(&path)).map_err(failed("remove", &path))
        })
    }
}

/// Syncs the temporary file and renames it to its final name.
fn finish(disk: &Disk, file: &File, spec: &FileSpec<'_>) -> Result<u64, DiskError> {
    let path = disk.path(spec.name, spec.form());
    file.sync_all().map_err(failed("sync", &path))?;
    sparse_copy::forget(file);
    fs::rename(disk.unfinished(spec.name), &path).map_err(failed("name", &path))?;
    disk.sync()?;
    Ok(file
        .metadata()
        .map_err(failed("stat", &path))?
        .len()
        .saturating_sub(spec.form().head_bytes()))
}

fn fill_holes(path: &Path) -> Result<(), DiskError> {
    let file = File::options().write(true).open(path).map_err(failed("open", path))?;
    let bytes = file.metadata().map_err(failed("stat", path))?.len();
    fallocate(&file, FallocateFlags::KEEP_SIZE, 0, bytes)
        .map_err(failed("allocate space for", path))
}

fn fits(needed_bytes: u64, left_bytes: u64) -> Result<(), DiskError> {
    match needed_bytes <= left_bytes {
        true => Ok(()),
        false => Err(DiskError::NoRoom { needed_bytes, left_bytes }),
    }
}

pub(crate) fn whole_mib(bytes: u64) -> u64 {
    bytes.div_ceil(MIB).saturating_mul(MIB)
}
