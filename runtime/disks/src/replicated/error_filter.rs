//! The error filter, which makes every failed write to a replica end in that replica's I/O hold.
//!
//! dm-multipath holds only path errors, such as `EIO`. It passes on medium errors, target errors and `ENOSPC`, and md
//! would then acknowledge a write that an in-sync replica lacks. Each kind of request is therefore made to end in
//! `EIO`:
//!
//! ```text
//! I/O hold ── filter ─┬─ header and flushes ── buffered loop device ── linear ─┬─ replica
//!                     └─ data (dm-switch, which forwards no flushes) ──────────┘
//! ```
//!
//! - A loop device reports every failed flush as `EIO`.
//! - md flushes each write to the header, and a buffered write fails only in that flush. The linear device keeps its
//!   size when the replica disappears; otherwise the write would fail at once with `ENOSPC`.
//! - Before md acknowledges a failed data write, it records it in the replica's bad block log. Writing that log always
//!   fails with `EIO`: see [`superblock`](super::superblock).

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use podium_init::ext4::BLOCK_BYTES;

use super::HEADER_BYTES;
use crate::error::{DiskError, failed};
use crate::loop_device::LoopDevice;
use crate::mapper::{self, MappedDevice, SECTOR_BYTES};

/// dm-switch splits requests at the end of each region, so the regions are large: 1 GiB.
const REGION_SECTORS: u64 = 1 << 21;

/// A handle to the filter below one I/O hold. Its devices may not exist.
#[derive(Debug)]
pub(super) struct ErrorFilter {
    filter: MappedDevice,
    header: MappedDevice,
}

impl ErrorFilter {
    pub(super) fn below(hold: &str) -> Self {
        Self {
            filter: MappedDevice(format!("{hold}-filter")),
            header: MappedDevice(format!("{hold}-header")),
        }
    }

    /// Creates or redirects the filter, covering the first `bytes` of a replica's device. Returns the filter's device
    /// number.
    pub(super) fn connect(&self, replica: &Path, bytes: u64) -> Result<u64, DiskError> {
        // The kernel's check comes too late, and leaves the device suspended.
        if mapper::read_size(replica)? < bytes {
            return Err(failed("map", replica)(io::Error::other(
                "the replica is smaller than the volume",
            )));
        }
        let replica = mapper::read_number(replica)?;
        let header = mapper::device_path(self.header.activate(&[mapper::linear(
            replica,
            0,
            HEADER_BYTES,
        )])?);
        let buffered = match LoopDevice::of(&header)? {
            Some(device) => device,
            None => {
                let file = File::options().read(true).write(true).open(&header);
                LoopDevice::attach_open(
                    &file.map_err(failed("open", &header))?,
                    &header,
                    BLOCK_BYTES as u32,
                )?
            }
        };
        let data = format!(
            "1 {REGION_SECTORS} 0 {} {}",
            mapper::format_number(replica),
            HEADER_BYTES / SECTOR_BYTES
        );
        self.filter.activate(&[
            mapper::linear(buffered.number()?, 0, HEADER_BYTES),
            mapper::target("switch", bytes.saturating_sub(HEADER_BYTES), data),
        ])
    }

    /// Finds the replica's device. Its name is not reused while the filter exists.
    pub(super) fn find_replica(&self) -> Result<PathBuf, DiskError> {
        self.header
            .list_lower_devices("")?
            .pop()
            .ok_or_else(|| DiskError::Closed(self.header.0.clone()))
    }

    pub(super) fn remove(&self) -> Result<(), DiskError> {
        self.filter.remove()?;
        self.header.remove()
    }
}
