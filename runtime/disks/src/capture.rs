//! Capture of several volumes at one instant.
//!
//! All file systems are frozen and all origins are suspended before any of them continues. A write that depends on
//! another volume's write is therefore never captured without it. The pause covers no copying, except without
//! copy-on-write support.

use std::collections::BTreeSet;

use crate::disk::{Purpose, VolumeFile};
use crate::error::DiskError;
use crate::files::Disks;
use crate::image::VolumeImage;
use crate::origin::{Origin, VolumeDevice};
use crate::snapshot::Snapshot;

/// A copy-on-write snapshot of a volume file. The fields are dropped in this order.
#[derive(Debug)]
pub(crate) struct Capture {
    pub(crate) snapshot: Snapshot,
    device: VolumeDevice,
    origin: ReleasedOnDrop,
}

#[derive(Debug)]
struct ReleasedOnDrop(Origin);

impl Drop for ReleasedOnDrop {
    fn drop(&mut self) {
        if let Err(error) = self.0.release() {
            tracing::warn!(?error, "cannot release a volume's device after a snapshot");
        }
    }
}

/// A volume's name and file.
pub(crate) type Source<'a> = (&'a str, VolumeFile);

/// A point at which a capture waits for those of other machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaptureStep {
    /// The slow work is done, and writes still proceed.
    Prepared,
    /// No write to any of the volumes completes.
    Held,
}

/// Blocks until the other machines have reached a step too, and returns false if they have not done so in time.
pub type Barrier<'a> = &'a dyn Fn(CaptureStep) -> bool;

fn pass(barrier: Barrier<'_>, step: CaptureStep) -> Result<(), DiskError> {
    if barrier(step) { Ok(()) } else { Err(DiskError::BarrierExpired) }
}

impl Disks {
    /// Captures volumes at one instant, and returns their images in the same order. A block volume has what was synced.
    ///
    /// A replica must not be exported, and if its volume is open here, it must be in sync. For a closed volume, the
    /// caller checks that.
    pub fn capture(&self, names: &[&str]) -> Result<Vec<VolumeImage>, DiskError> {
        self.capture_together(names, &|_| true)
    }

    /// Like [`Self::capture`], at an instant at which other machines hold their volumes' writes too.
    pub fn capture_together(
        &self,
        names: &[&str],
        barrier: Barrier<'_>,
    ) -> Result<Vec<VolumeImage>, DiskError> {
        let mut guards = Vec::new();
        let mut sorted = names.to_vec();
        sorted.sort_unstable();
        for name in sorted {
            guards.push(self.locks.take(name)?);
        }
        let mut sources = Vec::new();
        for &name in names {
            sources.push((name, self.get(name)?));
        }
        if self.copy_on_write.is_none() {
            return self.capture_by_copying(&sources, barrier);
        }
        self.check_replicas(&sources)?;
        let mut captures = Vec::new();
        for (name, file) in &sources {
            captures.extend(self.prepare_capture(name, file)?);
        }
        self.prepare_hold(&sources, barrier)?;
        self.while_frozen(&sources, || activate(&captures, barrier))?;
        let pairs = sources.iter().zip(captures);
        pairs.map(|((_, file), capture)| VolumeImage::of_capture(file, capture)).collect()
    }

    /// Runs `work` while the volumes' files do not change. The caller must hold their locks. A block volume must not be
    /// open.
    pub(crate) fn while_unchanged<T>(
        &self,
        sources: &[Source<'_>],
        work: impl FnOnce() -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        for &(name, ref file) in sources {
            if !self.is_mounted(name) && self.is_in_use(name, &file.path)? {
                return Err(DiskError::InUse(name.to_owned()));
            }
            if self.is_mounted(name) {
                tracing::warn!(
                    volume = name,
                    "writes pause while the volume is copied, because this machine has no device mapper"
                );
            }
        }
        self.while_frozen(sources, work)
    }

    /// Writes the dirty pages before the other machines start to hold their writes.
    fn prepare_hold(&self, sources: &[Source<'_>], barrier: Barrier<'_>) -> Result<(), DiskError> {
        sources.iter().try_for_each(|(name, _)| self.sync_file_system(name))?;
        pass(barrier, CaptureStep::Prepared)
    }

    fn capture_by_copying(
        &self,
        sources: &[Source<'_>],
        barrier: Barrier<'_>,
    ) -> Result<Vec<VolumeImage>, DiskError> {
        let mut images = Vec::new();
        for (_, file) in sources {
            let image = VolumeImage::of_file(file)?;
            image.check_space(&self.choose_disk("")?)?;
            images.push(image);
        }
        self.prepare_hold(sources, barrier)?;
        self.while_unchanged(sources, || {
            pass(barrier, CaptureStep::Held)?;
            images.iter().map(|image| image.copy_to_temporary(&self.choose_disk("")?)).collect()
        })
    }

    fn prepare_capture(&self, name: &str, file: &VolumeFile) -> Result<Option<Capture>, DiskError> {
        let Some(origin) = self.origin(name)?.map(ReleasedOnDrop) else { return Ok(None) };
        let device = self.open_device(name, file)?;
        let disk = self.choose_scratch_disk(file);
        let snapshot =
            Snapshot::prepare(&origin.0.snapshot_prefix, &device.loop_device.path(), disk)?;
        Ok(Some(Capture { snapshot, device, origin }))
    }

    /// Runs `work` while the volumes' file systems are frozen, and thaws all of them even after an error.
    fn while_frozen<T>(
        &self,
        sources: &[Source<'_>],
        work: impl FnOnce() -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let names: BTreeSet<&str> = sources.iter().map(|(name, _)| *name).collect();
        // Writing the dirty pages first shortens the freeze.
        names.iter().try_for_each(|name| self.sync_file_system(name))?;
        let frozen = names.iter().try_for_each(|name| self.freeze(name));
        let mut result = frozen.and_then(|()| work());
        for name in names {
            result = self.thaw(name).and(result);
        }
        // A replica that has failed meanwhile may lack writes. It cannot have rejoined, because that needs the volume's
        // lock.
        self.check_replicas(sources)?;
        result
    }

    fn check_replicas(&self, sources: &[Source<'_>]) -> Result<(), DiskError> {
        let mut replicas = sources.iter().filter(|(_, file)| file.kind.purpose == Purpose::Replica);
        replicas.try_for_each(|(name, _)| self.mirror(name)?.check_capturable())
    }
}

fn activate(captures: &[Capture], barrier: Barrier<'_>) -> Result<(), DiskError> {
    let origins = || captures.iter().map(|capture| &capture.origin.0);
    let _guards: Vec<_> = origins().map(Origin::lock).collect();
    for capture in captures {
        capture.origin.0.map(&capture.device.loop_device.path())?;
    }
    let suspended = origins().try_for_each(|origin| origin.device.suspend());
    let mut result = suspended
        .and_then(|()| captures.iter().try_for_each(|capture| capture.snapshot.activate()))
        .and_then(|()| pass(barrier, CaptureStep::Held));
    for origin in origins() {
        result = result.and(origin.device.resume());
    }
    result
}
