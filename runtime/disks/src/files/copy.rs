//! Snapshot files and clones: complete copies that do not depend on their source.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::sync::MutexGuard;
use std::time::SystemTime;

use podium_std_ext::MutexExt as _;
use rustix::fs::OFlags;

use super::{Disks, FileSpec, whole_mib};
use crate::disk::{Disk, Purpose};
use crate::error::{DiskError, failed};
use crate::image::VolumeImage;
use crate::sparse_copy::{Extent, open_direct};

/// The snapshots that [`Disks::begin_snapshot`] has begun, by name.
pub(super) type BegunSnapshots = BTreeMap<String, Result<VolumeImage, DiskError>>;

impl Disks {
    /// Fixes the contents of a snapshot. A later [`Disks::make`] writes its file, or returns the reason why it does not
    /// fit.
    pub fn begin_snapshot(&self, spec: &FileSpec<'_>) -> Result<(), DiskError> {
        let name = spec.name;
        if self.has_begun_snapshot(name) || self.locks.is_locked(name) || self.find(name)?.is_some()
        {
            return Ok(());
        }
        // Without copy-on-write, the contents can only be fixed by writing the whole file now.
        let begun = match self.copy_on_write {
            Some(_) => Ok(self.capture(&[spec.source])?.remove(0)),
            None => match self.make(spec) {
                Err(error @ DiskError::NoRoom { .. }) => Err(error),
                made => return made.map(drop),
            },
        };
        self.begun_snapshots().insert(name.to_owned(), begun);
        Ok(())
    }

    #[must_use]
    pub fn has_begun_snapshot(&self, name: &str) -> bool {
        self.begun_snapshots().contains_key(name)
    }

    /// Removes the pending snapshots that `is_wanted` rejects, which would otherwise keep slowing their volumes.
    pub fn retain_begun_snapshots(&self, is_wanted: impl Fn(&str) -> bool) {
        let names: Vec<String> = self.begun_snapshots().keys().cloned().collect();
        for name in names.iter().filter(|name| !is_wanted(name)) {
            drop(self.take_begun_snapshot(name));
        }
    }

    /// Returns the time at which a snapshot's contents were fixed.
    pub fn read_capture_time(&self, name: &str) -> Result<SystemTime, DiskError> {
        let path = self.get(name)?.path;
        fs::metadata(&path).and_then(|file| file.modified()).map_err(failed("stat", &path))
    }

    pub(super) fn take_begun_snapshot(&self, name: &str) -> Option<Result<VolumeImage, DiskError>> {
        self.begun_snapshots().remove(name)
    }

    /// Writes the unfinished file of a snapshot or clone of `spec.source`, and returns it with its disk. A source that
    /// can change is captured with a copy-on-write snapshot, or without that feature is paused for the whole copy.
    pub(super) fn make_copy(&self, spec: &FileSpec<'_>) -> Result<(Disk, File), DiskError> {
        if let Some(image) = self.take_begun_snapshot(spec.name) {
            return self.copy_image(spec, &image?);
        }
        let guard = self.locks.take(spec.source)?;
        let source = self.get(spec.source)?;
        if source.kind.block != spec.block {
            return Err(DiskError::Mode(spec.source.to_owned()));
        }
        let image = VolumeImage::of_file(&source)?;
        let is_immutable = source.kind.purpose == Purpose::Snapshot;
        if !is_immutable && self.copy_on_write.is_none() {
            let disk = self.create_target(spec, &image)?;
            let file =
                self.while_unchanged(&[(spec.source, source)], || write_copy(spec, &image, &disk))?;
            return Ok((disk, file));
        }
        drop(guard);
        if is_immutable {
            return self.copy_image(spec, &image);
        }
        if spec.snapshot {
            return self.copy_image(spec, &self.capture(&[spec.source])?.remove(0));
        }
        // A clone is retried until it fits, so its space is reserved before the source is paused.
        let disk = self.create_target(spec, &image)?;
        let captured = self.capture(&[spec.source])?.remove(0);
        // The source was expanded meanwhile, so the reserved space may be too small.
        if captured.bytes() != image.bytes() {
            return Err(DiskError::InUse(spec.source.to_owned()));
        }
        let file = write_copy(spec, &captured, &disk)?;
        Ok((disk, file))
    }

    fn copy_image(
        &self,
        spec: &FileSpec<'_>,
        image: &VolumeImage,
    ) -> Result<(Disk, File), DiskError> {
        let disk = self.create_target(spec, image)?;
        let file = write_copy(spec, image, &disk)?;
        Ok((disk, file))
    }

    /// Creates the unfinished file for a copy, if the copy fits.
    fn create_target(&self, spec: &FileSpec<'_>, image: &VolumeImage) -> Result<Disk, DiskError> {
        let bytes =
            spec.kind().header_bytes().saturating_add(whole_mib(spec.bytes).max(image.bytes()));
        let (disk, file) =
            self.create_unfinished(spec, bytes, if spec.snapshot { 0 } else { bytes })?;
        if spec.snapshot {
            image.check_space(&disk)?;
        } else {
            disk.reserve(&file, &[Extent { offset: 0, bytes }])?;
        }
        Ok(disk)
    }

    fn begun_snapshots(&self) -> MutexGuard<'_, BegunSnapshots> {
        self.begun.lock_unpoisoned()
    }
}

/// Fills the unfinished file. It uses direct I/O, because the source's flushes would have to wait for dirty pages.
fn write_copy(spec: &FileSpec<'_>, image: &VolumeImage, disk: &Disk) -> Result<File, DiskError> {
    let path = disk.unfinished(spec.name);
    let file = open_direct(&path, OFlags::WRONLY).map_err(failed("open", &path))?;
    if spec.snapshot {
        image.copy_sparsely(disk, &file)?;
    } else {
        let header_bytes = spec.kind().header_bytes();
        image
            .scan(|data| data.write_to(&file, header_bytes).map_err(failed("copy into", &path)))?;
    }
    file.set_modified(image.captured_at).map_err(failed("set the time of", &path))?;
    Ok(file)
}
