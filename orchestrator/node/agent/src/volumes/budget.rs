//! Bounds the files that the node writes for one pod. Their memory is the node's, and a small spec can project a large
//! key many times.

use std::cell::Cell;
use std::path::Path;

use podium_limits::sizing::{POD_VOLUME_BYTES, SECRET_VOLUME_BYTES};
use podium_types::k8s::api::core::v1::{Pod, Volume};

use super::atomic_writer::{File, Files};
use super::{VolumeError, failed};
use crate::container;

/// The kernel's memory for an inode and its directory entry.
const INODE_BYTES: usize = 1024;
const PAGE_BYTES: usize = 4096;
/// Any pod may have this much in memory, so that a token and a few Secrets fit whatever other pods use.
const GUARANTEED_BYTES: usize = 128 << 10;
/// Decoding an object takes time even if none of it is projected, and is charged at its size divided by this.
const READ_DIVISOR: usize = 16;

/// The bytes of one pass over a pod's volumes.
#[derive(Default)]
pub(crate) struct FileBudget {
    memory_limit_bytes: Option<u64>,
    of_pod: Cell<usize>,
    of_volume: Cell<usize>,
    in_memory: Cell<usize>,
    is_volume_in_memory: Cell<bool>,
}

impl FileBudget {
    pub(super) fn new(pod: &Pod) -> Self {
        Self {
            memory_limit_bytes: container::memory_limit(pod).filter(|bytes| *bytes > 0),
            ..Self::default()
        }
    }

    /// Charges what follows to this volume.
    pub(super) fn begin(&self, volume: &Volume) -> &Self {
        self.of_volume.set(0);
        self.is_volume_in_memory.set(volume.secret.is_some() || volume.projected.is_some());
        self
    }

    /// Adds a file to `files`, and counts its tmpfs size (whole pages, and an inode for each path component) against
    /// the pod's limits.
    pub(super) fn add(&self, files: &mut Files, path: &str, file: File) -> Result<(), VolumeError> {
        let bytes =
            file.content.len().next_multiple_of(PAGE_BYTES) + path.split('/').count() * INODE_BYTES;
        if self.is_volume_in_memory.get() {
            self.in_memory.update(|total| total + bytes);
            if let Some(limit_bytes) =
                self.memory_limit_bytes.filter(|limit| self.in_memory.get() as u64 > *limit)
            {
                return Err(VolumeError::AboveMemoryLimit { limit_bytes });
            }
        }
        self.of_volume.update(|total| total + bytes);
        self.charge(bytes)?;
        files.insert(path.to_owned(), file);
        Ok(())
    }

    pub(super) fn charge_read(&self, object_bytes: usize) -> Result<(), VolumeError> {
        self.charge(object_bytes / READ_DIVISOR)
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.of_pod.get() > POD_VOLUME_BYTES.get()
    }

    /// Checks that writing the volume to `folder` leaves room in the tmpfs that all pods share.
    pub(super) fn check_shared_memory(&self, folder: &Path) -> Result<(), VolumeError> {
        const TMPFS_MAGIC: i64 = 0x0102_1994;
        if !self.is_volume_in_memory.get() || self.in_memory.get() <= GUARANTEED_BYTES {
            return Ok(());
        }
        let usage =
            rustix::fs::statfs(folder).map_err(|error| failed("measure", folder)(error.into()))?;
        let used_bytes =
            usage.f_blocks.saturating_sub(usage.f_bfree) as usize * usage.f_bsize as usize;
        if usage.f_type == TMPFS_MAGIC
            && used_bytes + self.of_volume.get() > SECRET_VOLUME_BYTES.get()
        {
            return Err(SECRET_VOLUME_BYTES.report().into());
        }
        Ok(())
    }

    fn charge(&self, bytes: usize) -> Result<(), VolumeError> {
        self.of_pod.update(|total| total + bytes);
        if self.is_exhausted() || self.of_volume.get() > POD_VOLUME_BYTES.quota().each {
            return Err(POD_VOLUME_BYTES.report().into());
        }
        Ok(())
    }
}
