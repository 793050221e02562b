//! Boot slot I/O: reads an EFI system partition and executes the write plans from [`super::plan`].

use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::directory::Name;
use super::fat32::{FatError, ReadAt, SECTOR_BYTES, Volume};
use super::plan::{self, NoSpace, Step};
use super::{Rename, Slot, chosen, grub, loader_path};
use crate::Architecture;
use crate::os_image::{HEAD_BYTES, Manifest, OsImageId, OsVersion};

/// Chunk size for copying and verification.
const CHUNK_BYTES: usize = 1 << 20;

/// Error reading or writing boot slots.
#[derive(Debug, thiserror::Error)]
pub enum SlotsError {
    /// The device cannot be opened.
    #[error("opening the partition")]
    Open(#[source] io::Error),
    /// The file system is unreadable or corrupt.
    #[error("reading the partition")]
    Damaged(#[from] FatError),
    /// The partition is full.
    #[error("not enough space on the EFI system partition")]
    Full(#[from] NoSpace),
    /// There is no such image.
    #[error("the partition has no image of {0}")]
    NoSlot(OsImageId),
    /// The running image must not be overwritten.
    #[error("{0} runs")]
    AlreadyRunning(OsImageId),
    /// There is no boot manager where the firmware looks for it.
    #[error("the partition has no {}", loader_path(Architecture::HOST))]
    NoLoader,
    #[error("the partition has no {}", grub::ENVIRONMENT)]
    NoEnvironment,
    #[error("writing to the partition")]
    Write(#[source] io::Error),
    /// The image cannot be read.
    #[error("reading the image")]
    Image(#[source] io::Error),
    /// Read-back verification failed.
    #[error("verification failed: the data read back at sector {0} differs from what was written")]
    VerifyFailed(u64),
}

/// An open EFI system partition. All calls block.
///
/// Only one process may write at a time: the node while staging, which it does only if the running version is marked
/// good, and otherwise PID 1.
#[derive(Debug)]
pub struct Partition {
    disk: PartitionView,
    volume: Volume,
    slots: Vec<Slot>,
}

impl Partition {
    /// Opens a block device, or a file in tests.
    ///
    /// # Errors
    /// Fails if it cannot be opened or has no usable FAT32 file system.
    pub fn open(path: &Path) -> Result<Self, SlotsError> {
        Self::open_inside(path, 0)
    }

    /// Like [`Partition::open`], for a partition at a byte offset in a disk image.
    pub fn open_inside(path: &Path, start: u64) -> Result<Self, SlotsError> {
        let file = File::options().read(true).write(true).open(path).map_err(SlotsError::Open)?;
        let disk = PartitionView { file, start };
        let volume = Volume::read(&disk)?;
        let slots = volume.slots().into_iter().map(|(slot, _)| slot).collect();
        Ok(Self { disk, volume, slots })
    }

    /// Returns the slots, oldest first.
    pub fn slots(&self) -> &[Slot] {
        &self.slots
    }

    /// Returns the size of the largest image that [`Partition::stage`] accepts.
    pub fn free_bytes(&self) -> u64 {
        plan::capacity(&self.volume)
    }

    /// Returns a reader for a slot's image.
    pub fn read(&self, image: OsImageId) -> Result<impl Read + use<>, SlotsError> {
        let slots = self.volume.slots();
        let slot = slots.into_iter().find(|(slot, _)| slot.image == image);
        let (_, name) = slot.ok_or(SlotsError::NoSlot(image))?;
        self.reader(&name)
    }

    /// Writes an image to free space, syncs and verifies it, and makes it the inactive slot. An error never affects the
    /// running version. The previous inactive slot is deleted first if the image does not fit beside it.
    pub fn stage(&mut self, version: OsVersion, image: &File) -> Result<OsImageId, SlotsError> {
        // The running version is marked good, so it is the boot manager's default.
        let kept = chosen(&self.slots);
        let bytes = image.metadata().map_err(SlotsError::Image)?.len();
        let head = read(image, 0..bytes.min(HEAD_BYTES as u64)).map_err(SlotsError::Image)?;
        let id = OsImageId {
            version,
            build: Manifest::read(&head).ok().and_then(|manifest| manifest.build),
        };
        if kept == Some(id) {
            return Err(SlotsError::AlreadyRunning(id));
        }
        let deletion = plan::make_room(&self.volume, bytes)?;
        self.execute(deletion, image)?;
        let steps = plan::stage(&self.volume, version, kept, bytes)?;
        self.execute(steps, image).map(|()| id)
    }

    /// Replaces the boot manager, unless it is unchanged, and returns whether it did. After an error, either the old or
    /// the new one is intact.
    pub fn replace_loader(&mut self, loader: &[u8]) -> Result<bool, SlotsError> {
        let path = loader_path(Architecture::HOST);
        let (folder, name) = self.volume.file(&path).ok_or(SlotsError::NoLoader)?;
        let mut current = Vec::new();
        let read_result = self
            .reader(&name)?
            .take((loader.len() as u64).saturating_add(1))
            .read_to_end(&mut current);
        // Rewrite the boot manager if it is unreadable.
        if read_result.is_ok() && current == loader {
            return Ok(false);
        }
        let steps = plan::replace(&self.volume, folder, &name, loader.len() as u64)?;
        self.execute(steps, &loader)?;
        Ok(true)
    }

    /// Renames slots. Writes nothing if the names already match and no power loss has left stale entries.
    pub fn rename(&mut self, renames: &[Rename]) -> Result<(), SlotsError> {
        let steps = plan::rename(&self.volume, renames)?;
        if steps.is_empty() {
            return Ok(());
        }
        self.execute(steps, &b"".as_slice())
    }

    /// Moves the boot attempts that GRUB has recorded into the slots' names, and clears its environment, if the
    /// partition has one.
    pub fn count_grub_attempts(&mut self) -> Result<(), SlotsError> {
        self.repair_grub_environment()?;
        let Some(sector) = self.find_grub_environment() else { return Ok(()) };
        let mut environment = [0; grub::ENVIRONMENT_BYTES];
        let offset = sector.saturating_mul(SECTOR_BYTES);
        self.disk.read_at(offset, &mut environment).map_err(FatError::Read)?;
        if environment[..] == grub::encode_environment(None) {
            return Ok(());
        }
        self.rename(&grub::plan_counting(&environment, &self.slots))?;
        self.write_grub_environment(None)
    }

    /// Clears GRUB's environment. `once` is the file name of the image that it starts on the next boot only.
    pub fn write_grub_environment(&mut self, once: Option<&str>) -> Result<(), SlotsError> {
        let sector = self.find_grub_environment().ok_or(SlotsError::NoEnvironment)?;
        let write = Step::Write { sector, bytes: grub::encode_environment(once) };
        self.execute(vec![write, Step::Sync], &b"".as_slice())
    }

    /// Whether GRUB has a place to record boot attempts.
    pub fn has_grub_environment(&self) -> bool {
        self.find_grub_environment().is_some()
    }

    /// Replaces a truncated environment block. GRUB cannot write to one, and would start an image without counting the
    /// attempt.
    fn repair_grub_environment(&mut self) -> Result<(), SlotsError> {
        let Some((folder, file)) = self.volume.file(grub::ENVIRONMENT) else { return Ok(()) };
        let environment = grub::encode_environment(None);
        if file.bytes as usize >= environment.len() {
            return Ok(());
        }
        let steps = plan::replace(&self.volume, folder, &file, environment.len() as u64)?;
        self.execute(steps, &environment.as_slice())
    }

    /// Returns the sector of GRUB's environment block.
    fn find_grub_environment(&self) -> Option<u64> {
        let (_, file) = self.volume.file(grub::ENVIRONMENT)?;
        let (clusters, _) = self.volume.chain(file.first_cluster);
        Some(self.volume.sector_of(*clusters.first()?))
    }

    fn reader(&self, name: &Name) -> Result<Reader, SlotsError> {
        let file = self.disk.file.try_clone().map_err(SlotsError::Open)?;
        let cluster_bytes = self.volume.cluster_bytes();
        let clusters = self.volume.chain(name.first_cluster).0.into_iter().rev();
        let offsets =
            clusters.map(|cluster| self.volume.sector_of(cluster).saturating_mul(SECTOR_BYTES));
        Ok(Reader {
            disk: PartitionView { file, start: self.disk.start },
            left: offsets.map(|at| at..at.saturating_add(cluster_bytes)).collect(),
            bytes: name.bytes.into(),
        })
    }

    /// Executes a write plan and rereads the partition.
    fn execute(&mut self, steps: Vec<Step>, image: &dyn ReadAt) -> Result<(), SlotsError> {
        for step in steps {
            match step {
                Step::Write { sector, bytes } => {
                    self.disk
                        .write(sector.saturating_mul(SECTOR_BYTES), &bytes)
                        .map_err(SlotsError::Write)?;
                }
                Step::Copy { sector, from } => {
                    for (at, piece) in pieces(sector.saturating_mul(SECTOR_BYTES), from) {
                        let bytes = read(image, piece).map_err(SlotsError::Image)?;
                        self.disk.write(at, &bytes).map_err(SlotsError::Write)?;
                    }
                }
                Step::Sync => self.disk.sync().map_err(SlotsError::Write)?,
                Step::Compare { sector, from } => {
                    for (at, piece) in pieces(sector.saturating_mul(SECTOR_BYTES), from) {
                        let on_disk = at..at.saturating_add(piece.end.saturating_sub(piece.start));
                        let expected = read(image, piece).map_err(SlotsError::Image)?;
                        if read(&self.disk, on_disk).map_err(FatError::Read)? != expected {
                            return Err(SlotsError::VerifyFailed(sector));
                        }
                    }
                }
            }
        }
        self.volume = Volume::read(&self.disk)?;
        self.slots = self.volume.slots().into_iter().map(|(slot, _)| slot).collect();
        Ok(())
    }
}

/// Splits a range of an image into chunks, each with its disk offset.
fn pieces(at: u64, from: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
    let Range { start, end } = from;
    let starts = (start..end).step_by(CHUNK_BYTES);
    starts.map(move |piece| {
        (
            at.saturating_add(piece).saturating_sub(start),
            piece..end.min(piece.saturating_add(CHUNK_BYTES as u64)),
        )
    })
}

fn read(from: &dyn ReadAt, range: Range<u64>) -> io::Result<Vec<u8>> {
    let length =
        usize::try_from(range.end.saturating_sub(range.start)).map_err(io::Error::other)?;
    let mut bytes = vec![0; length];
    from.read_at(range.start, &mut bytes)?;
    Ok(bytes)
}

/// A view of a disk with offsets relative to the partition's start.
#[derive(Debug)]
struct PartitionView {
    file: File,
    start: u64,
}

impl PartitionView {
    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.start.saturating_add(at))
    }

    /// Syncs and drops the page cache, so that later reads come from the disk.
    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()?;
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed)?;
        Ok(())
    }
}

impl ReadAt for PartitionView {
    fn read_at(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, self.start.saturating_add(at))
    }
}

/// Reads a file cluster by cluster.
struct Reader {
    disk: PartitionView,
    /// Remaining disk ranges, in reverse order.
    left: Vec<Range<u64>>,
    /// Remaining bytes of the file.
    bytes: u64,
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(piece) = self.left.last_mut() else { return Ok(0) };
        let length = piece.end.saturating_sub(piece.start).min(self.bytes).min(buffer.len() as u64);
        let target = buffer.get_mut(..usize::try_from(length).unwrap_or_default());
        let target = target.unwrap_or_default();
        self.disk.read_at(piece.start, target)?;
        piece.start = piece.start.saturating_add(length);
        self.bytes = self.bytes.saturating_sub(length);
        if piece.is_empty() {
            self.left.pop();
        }
        Ok(target.len())
    }
}
