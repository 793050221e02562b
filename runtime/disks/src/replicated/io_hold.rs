//! The I/O hold: a device between the md RAID array and one replica, which queues I/O instead of failing it when the
//! replica fails. It is a dm-multipath device with one path and `queue_if_no_path`.
//!
//! md alone is not enough, because it ignores failed flushes and acknowledges a write that only one replica has. To
//! drop a member, the table is replaced with the error target, and md fails the member at its next I/O.

use std::path::{Path, PathBuf};

use podium_init::device_mapper::{Status, Target};
use podium_init::replicated_volumes::GATE;
use rustix::fs::minor;

use super::error_filter::ErrorFilter;
use super::sysfs;
use crate::error::DiskError;
use crate::mapper::{self, MappedDevice, SECTOR_BYTES};

const MULTIPATH: &str = "multipath";

/// A handle to one RAID member's I/O hold: a dm-multipath device that queues I/O while the replica fails. The device
/// may not exist.
#[derive(Debug)]
pub(super) struct IoHold(MappedDevice);

/// The status of an existing I/O hold, the dm-multipath device in front of a RAID member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HoldStatus {
    pub(super) device: u64,
    pub(super) state: HoldState,
    pub(super) bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HoldState {
    /// I/O passes through to the replica.
    Open,
    Held,
    GivenUp,
}

impl HoldStatus {
    /// The kernel's name for the device.
    pub(super) fn name(&self) -> String {
        format!("dm-{}", minor(self.device))
    }

    pub(super) fn path(&self) -> PathBuf {
        mapper::device_path(self.device)
    }

    /// The number of completed writes, or 0 if the device is gone.
    pub(super) fn count_writes(&self) -> u64 {
        sysfs::count_writes(&mapper::sysfs_directory(self.device))
    }

    /// Reads [`RaidMember::completions`](super::RaidMember::completions) from the device's I/O statistics.
    pub(super) fn read_completions(&self) -> [Option<u64>; 2] {
        let read = |name| sysfs::read(&mapper::sysfs_directory(self.device).join(name));
        let field = |line: &str, index| line.split_whitespace().nth(index)?.parse::<u64>().ok();
        let in_flight = read("inflight");
        let statistics = read("stat");
        [(0, 0), (1, 4)].map(|(in_flight_index, completed_index)| {
            match field(&in_flight, in_flight_index)? {
                0 => None,
                _ => field(&statistics, completed_index),
            }
        })
    }
}

impl IoHold {
    pub(super) fn new(id: [u8; 16], member_id: u32) -> Self {
        Self(MappedDevice(format!("{GATE}{}-{member_id}", hex::encode(id))))
    }

    pub(super) fn name(&self) -> &str {
        &self.0.0
    }

    pub(super) fn status(&self) -> Result<Option<HoldStatus>, DiskError> {
        Ok(self.0.status()?.map(parse_status))
    }

    /// Creates the hold for the first `bytes` of a replica's device, or redirects it and releases its queued I/O.
    pub(super) fn connect(&self, replica: &Path, bytes: u64) -> Result<HoldStatus, DiskError> {
        let filter = self.filter().connect(replica, bytes)?;
        let device = self.0.activate(&[multipath_table(filter, bytes)])?;
        Ok(HoldStatus { device, state: HoldState::Open, bytes })
    }

    /// Extends the dm-multipath device to `bytes`. Fails while I/O is queued, because a table reload would resend it to
    /// the failed path.
    pub(super) fn extend(&self, bytes: u64) -> Result<HoldStatus, DiskError> {
        match self.status()? {
            Some(status) if status.bytes >= bytes => Ok(status),
            Some(HoldStatus { state: HoldState::Open, .. }) => {
                self.connect(&self.find_replica()?, bytes)
            }
            _ => Err(DiskError::InUse(self.name().to_owned())),
        }
    }

    /// Fails the queued and all future I/O, and releases the replica's device.
    pub(super) fn give_up(&self) -> Result<(), DiskError> {
        match self.status()? {
            // Its creation was interrupted, and a table that is not active yet may hold the filter.
            Some(HoldStatus { bytes: 0, .. }) => self.0.remove()?,
            Some(HoldStatus { state: HoldState::GivenUp, .. }) | None => {}
            Some(status) => {
                self.0.activate(&[mapper::target("error", status.bytes, String::new())])?;
            }
        }
        self.filter().remove()
    }

    pub(super) fn remove(&self) -> Result<(), DiskError> {
        self.0.remove()?;
        self.filter().remove()
    }

    pub(super) fn find_replica(&self) -> Result<PathBuf, DiskError> {
        self.filter().find_replica()
    }

    fn filter(&self) -> ErrorFilter {
        ErrorFilter::below(self.name())
    }
}

fn multipath_table(lower_device: u64, bytes: u64) -> Target {
    let path = mapper::format_number(lower_device);
    // Three feature arguments, no hardware handler, one path group (the initial one), and one path with one argument.
    let text = format!("3 queue_if_no_path queue_mode bio 0 1 1 round-robin 0 1 1 {path} 1");
    mapper::target(MULTIPATH, bytes, text)
}

/// Parses the multipath status. The path is the only word with a colon, and is followed by `A` while it is active.
fn parse_status(status: Status) -> HoldStatus {
    let mut words = status.target.text.split(' ').skip_while(|word| !word.contains(':'));
    let state = match words.nth(1) {
        _ if status.target.kind != MULTIPATH => HoldState::GivenUp,
        Some("A") => HoldState::Open,
        _ => HoldState::Held,
    };
    HoldStatus {
        device: status.device,
        state,
        bytes: status.target.sectors.saturating_mul(SECTOR_BYTES),
    }
}
