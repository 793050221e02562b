//! Export and import of volume files. Only written extents are transferred.
//!
//! An unfinished import records its last checkpoint in an extended attribute of its file. It is removed after a day
//! without progress, or when another import needs its space.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::time::Duration;

use rustix::fs::XattrFlags;

use super::{Disks, FileSpec, finish};
use crate::disk::{Disk, Purpose};
use crate::error::{DiskError, failed};
use crate::image::VolumeImage;
use crate::sparse_copy::{self, Extent};

/// Holds `CURSOR VERSION`.
const CHECKPOINT: &str = "user.podium.checkpoint";
const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

pub enum Part<Data> {
    /// An offset and its data.
    Data(u64, Data),
    /// The cursor of a checkpoint that includes all earlier parts.
    Checkpoint(u64),
}

/// A position in an import. The sender defines both fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// Identifies the contents.
    pub version: String,
    /// Grows from 0.
    pub cursor: u64,
}

struct UnfinishedImport {
    name: String,
    disk: Disk,
    checkpoint: Checkpoint,
    metadata: fs::Metadata,
}

impl Disks {
    /// Opens a snapshot's file. Fails if it is missing or is not a snapshot, because a volume could change while it is
    /// read.
    pub fn open_snapshot(&self, name: &str) -> Result<VolumeImage, DiskError> {
        let volume_file = self.get(name)?;
        if volume_file.kind.purpose != Purpose::Snapshot {
            return Err(DiskError::InUse(name.to_owned()));
        }
        VolumeImage::of_file(&volume_file)
    }

    /// Opens the file of a volume or replica that is not in use. The caller must keep it from being opened meanwhile.
    pub fn open_unused(&self, name: &str) -> Result<VolumeImage, DiskError> {
        let _guard = self.locks.take(name)?;
        let volume_file = self.get(name)?;
        if self.is_in_use(name, &volume_file.path)? {
            return Err(DiskError::InUse(name.to_owned()));
        }
        volume_file.sync()?;
        VolumeImage::of_file(&volume_file)
    }

    /// Creates a volume or snapshot of exactly the requested size from chunks, unless it exists. Gaps read as zeroes.
    ///
    /// On error, including an error from `parts`, no partial file remains.
    pub fn fill<Data: AsRef<[u8]>>(
        &self,
        spec: &FileSpec<'_>,
        parts: impl Iterator<Item = io::Result<(u64, Data)>>,
    ) -> Result<u64, DiskError> {
        self.import(
            spec,
            None,
            parts.map(|part| part.map(|(offset, data)| Part::Data(offset, data))),
        )
    }

    /// Creates a file from the received `parts`, unless it exists, and returns its size. With `start`, the import is
    /// resumable: the parts continue from that checkpoint, and the partial file remains after an error.
    pub fn import<Data: AsRef<[u8]>>(
        &self,
        spec: &FileSpec<'_>,
        start: Option<&Checkpoint>,
        parts: impl Iterator<Item = io::Result<Part<Data>>>,
    ) -> Result<u64, DiskError> {
        let _guard = self.locks.take(spec.name)?;
        if let Some(volume_file) = self.find(spec.name)? {
            return volume_file.disk.sync().map(|()| volume_file.bytes);
        }
        let version = start.map_or("", |start| &start.version);
        let (disk, file) = match start {
            Some(start) if start.cursor > 0 => self.reopen_import(spec, start)?,
            Some(_) | None => self
                .begin_import(spec, version)
                .inspect_err(|_| drop(self.remove_partial(spec.name)))?,
        };
        let result = write_parts(spec, version, &disk, &file, parts)
            .and_then(|()| finish(&disk, &file, spec));
        if result.is_err() && start.is_none() {
            drop(self.remove_partial(spec.name));
        }
        result
    }

    /// Returns the cursor from which an unfinished import of this version can continue.
    #[must_use]
    pub fn find_import_cursor(&self, name: &str, version: &str) -> Option<u64> {
        self.find_import(name, version).map(|import| import.checkpoint.cursor)
    }

    /// Like [`Self::room`], including the space of unfinished imports.
    #[must_use]
    pub fn measure_import_space(&self) -> BTreeMap<String, u64> {
        let mut space: BTreeMap<String, u64> = self.room().into_iter().collect();
        for import in self.list_imports() {
            space.entry(import.disk.name).and_modify(|bytes| {
                *bytes = bytes.saturating_add(import.metadata.blocks().saturating_mul(512));
            });
        }
        space
    }

    /// Call it periodically.
    pub fn remove_abandoned_imports(&self) -> Result<(), DiskError> {
        self.remove_imports(ABANDONED_AFTER)
    }

    fn remove_imports(&self, least_idle: Duration) -> Result<(), DiskError> {
        for import in self.list_imports() {
            // An import with an unreadable or future time counts as active.
            let modified = import.metadata.modified().ok();
            let idle = modified.and_then(|time| time.elapsed().ok()).unwrap_or_default();
            if idle >= least_idle && !self.locks.is_locked(&import.name) {
                let _guard = self.locks.take(&import.name)?;
                self.remove_partial(&import.name)?;
                // ext4 frees the blocks with its next commit.
                import.disk.sync()?;
            }
        }
        Ok(())
    }

    fn list_imports(&self) -> impl Iterator<Item = UnfinishedImport> {
        self.mounted_disks().flat_map(|disk| {
            // A disk without volumes has no directory.
            let entries = fs::read_dir(&disk.folder).into_iter().flatten().flatten();
            entries.filter_map(move |entry| read_import(&disk, &entry))
        })
    }

    fn find_import(&self, name: &str, version: &str) -> Option<UnfinishedImport> {
        self.list_imports()
            .find(|import| import.name == name && import.checkpoint.version == version)
    }

    fn reopen_import(
        &self,
        spec: &FileSpec<'_>,
        start: &Checkpoint,
    ) -> Result<(Disk, File), DiskError> {
        let import = self
            .find_import(spec.name, &start.version)
            .filter(|import| import.checkpoint.cursor >= start.cursor);
        let disk = import.ok_or_else(|| DiskError::Missing(spec.name.to_owned()))?.disk;
        let path = disk.unfinished(spec.name);
        Ok((disk, File::options().write(true).open(&path).map_err(failed("open", &path))?))
    }

    fn begin_import(&self, spec: &FileSpec<'_>, version: &str) -> Result<(Disk, File), DiskError> {
        self.remove_partial(spec.name)?;
        let bytes = spec.kind().header_bytes().saturating_add(spec.bytes);
        if self.choose_disk(spec.disk)?.check_space(bytes).is_err() {
            self.remove_imports(Duration::ZERO)?;
        }
        let (disk, file) =
            self.create_unfinished(spec, bytes, if spec.snapshot { 0 } else { bytes })?;
        write_checkpoint(&file, version, 0).map_err(failed("mark a file in", &disk.folder))?;
        if !spec.snapshot {
            disk.reserve(&file, &[Extent { offset: 0, bytes }])?;
        }
        Ok((disk, file))
    }
}

/// Writes received data into an unfinished file, and records each checkpoint with the `version` of the source.
fn write_parts<Data: AsRef<[u8]>>(
    spec: &FileSpec<'_>,
    version: &str,
    disk: &Disk,
    file: &File,
    parts: impl Iterator<Item = io::Result<Part<Data>>>,
) -> Result<(), DiskError> {
    let path = disk.unfinished(spec.name);
    for part in parts {
        match part.map_err(failed("receive", &path))? {
            Part::Checkpoint(cursor) => {
                write_checkpoint(file, version, cursor).map_err(failed("sync", &path))?;
            }
            Part::Data(offset, data) => {
                let extent = Extent { offset, bytes: data.as_ref().len() as u64 };
                if extent.end() > spec.bytes {
                    return Err(failed("receive", &path)(io::Error::from(
                        io::ErrorKind::FileTooLarge,
                    )));
                }
                // A snapshot's file is sparse. The space of any other file was reserved when the import began.
                if spec.snapshot && extent.bytes > 0 {
                    disk.reserve(file, &[extent])?;
                }
                file.write_all_at(data.as_ref(), spec.kind().header_bytes().saturating_add(offset))
                    .map_err(failed("write", &path))?;
            }
        }
    }
    Ok(())
}

/// The data is durable before the attribute.
fn write_checkpoint(file: &File, version: &str, cursor: u64) -> io::Result<()> {
    file.sync_all()?;
    sparse_copy::drop_cache(file);
    let value = format!("{cursor} {version}");
    rustix::fs::fsetxattr(file, CHECKPOINT, value.as_bytes(), XattrFlags::empty())?;
    file.sync_all()
}

/// Returns `None` for any other file. An import whose checkpoint is unreadable starts again.
fn read_import(disk: &Disk, entry: &fs::DirEntry) -> Option<UnfinishedImport> {
    let name = entry.file_name().to_str()?.strip_suffix(".new")?.to_owned();
    let mut buffer = [0; 128];
    let length = rustix::fs::getxattr(entry.path(), CHECKPOINT, &mut buffer).ok()?;
    let (cursor, version) = str::from_utf8(&buffer[..length]).ok()?.split_once(' ')?;
    let checkpoint = Checkpoint { version: version.to_owned(), cursor: cursor.parse().ok()? };
    Some(UnfinishedImport {
        name,
        disk: disk.clone(),
        checkpoint,
        metadata: entry.metadata().ok()?,
    })
}
