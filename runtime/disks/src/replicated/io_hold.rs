//! The I/O hold: a device between the md RAID array and one replica, which queues I/O instead of failing it when the replica fails. It is a
//! dm-multipath device with one path and `queue_if_no_path`.
//!
//! md alone is not enough, because it ignores failed flushes and acknowledges a write that only one replica has. To drop a member, the
//! table is replaced with the error target, and md fails the member at its next I/O.

use std::io;
use std::path::{Path, PathBuf};

use podium_init::device_mapper::{DeviceMapper, Status, Target};
use podium_init::os_image::hex;
use podium_init::replicated_volumes::GATE;
use rustix::fs::{major, minor};

use super::sysfs::{self, retry_on};
use crate::error::{DiskError, failed};

const SECTOR_BYTES: u64 = 512;
const MULTIPATH: &str = "multipath";

/// A handle to one member's I/O hold, which may not exist.
#[derive(Debug)]
pub(super) struct IoHold(String);

/// The status of an existing I/O hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HoldStatus {
    pub(super) device: u64,
    pub(super) passage: HoldState,
    pub(super) bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HoldState {
    /// I/O passes to the device with this number.
    Open(u64),
    Held,
    GivenUp,
}

impl HoldStatus {
    /// The kernel's name for the device.
    pub(super) fn name(&self) -> String {
        format!("dm-{}", minor(self.device))
    }

    pub(super) fn path(&self) -> PathBuf {
        Path::new("/dev").join(self.name())
    }
}

impl IoHold {
    pub(super) fn new(id: [u8; 16], leg: u32) -> Self {
        Self(format!("{GATE}{}-{leg}", hex(&id)))
    }

    pub(super) fn name(&self) -> &str {
        &self.0
    }

    pub(super) fn look(&self) -> Result<Option<HoldStatus>, DiskError> {
        Ok(self.with("get the status of", |mapper| mapper.status(&self.0))?.map(seen))
    }

    /// Creates the hold over the first `bytes` of a device.
    pub(super) fn make(&self, behind: u64, bytes: u64) -> Result<HoldStatus, DiskError> {
        let device =
            self.with("create", |mapper| mapper.create(&self.0, &multipath_table(behind, bytes)?))?;
        Ok(HoldStatus { device, passage: HoldState::Open(behind), bytes })
    }

    pub(super) fn redirect(&self, behind: u64, bytes: u64) -> Result<(), DiskError> {
        self.with("redirect", |mapper| mapper.replace(&self.0, &multipath_table(behind, bytes)?))
    }

    /// Extends the hold. Fails while I/O is queued, because a table reload would resend it to the failed path.
    pub(super) fn extend(&self, bytes: u64) -> Result<HoldStatus, DiskError> {
        match self.look()? {
            Some(seen) if seen.bytes >= bytes => Ok(seen),
            Some(seen @ HoldStatus { passage: HoldState::Open(behind), .. }) => {
                self.redirect(behind, bytes).map(|()| HoldStatus { bytes, ..seen })
            }
            _ => Err(DiskError::InUse(self.0.clone())),
        }
    }

    pub(super) fn give_up(&self) -> Result<(), DiskError> {
        let Some(seen) = self.look()?.filter(|it| it.passage != HoldState::GivenUp) else {
            return Ok(());
        };
        let sectors = seen.bytes / SECTOR_BYTES;
        let errors = Target { kind: "error".to_owned(), sectors, text: String::new() };
        self.with("fail the I/O of", |mapper| mapper.replace(&self.0, &errors))
    }

    /// Removes the device, with retries because md releases it asynchronously.
    pub(super) fn remove(&self) -> Result<(), DiskError> {
        self.with("remove", |mapper| {
            retry_on(io::ErrorKind::ResourceBusy, || mapper.remove(&self.0))
        })
    }

    fn with<T>(
        &self,
        action: &'static str,
        work: impl FnOnce(&DeviceMapper) -> io::Result<T>,
    ) -> Result<T, DiskError> {
        DeviceMapper::open().and_then(|it| work(&it)).map_err(failed(action, Path::new(&self.0)))
    }
}

/// Builds the multipath table. The size is checked here, because the kernel's check comes too late and leaves the hold blocked.
fn multipath_table(behind: u64, bytes: u64) -> io::Result<Target> {
    let (path, sectors) = (format!("{}:{}", major(behind), minor(behind)), bytes / SECTOR_BYTES);
    let size = sysfs::read(&Path::new("/sys/dev/block").join(&path).join("size"));
    if size.parse().unwrap_or(0) < sectors {
        return Err(io::Error::other("the replica is smaller than the volume"));
    }
    // Three feature arguments, no hardware handler, one path group (the initial one), and one path with one argument.
    let text = format!("3 queue_if_no_path queue_mode bio 0 1 1 round-robin 0 1 1 {path} 1");
    Ok(Target { kind: MULTIPATH.to_owned(), sectors, text })
}

/// Parses the multipath status. The path is the only word with a colon, and is followed by `A` while it is active.
fn seen(status: Status) -> HoldStatus {
    let mut words = status.target.text.split(' ').skip_while(|word| !word.contains(':'));
    let behind = words.next().and_then(|path| {
        let (major, minor) = path.split_once(':')?;
        Some(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?))
    });
    let passage = match behind {
        _ if status.target.kind != MULTIPATH => HoldState::GivenUp,
        Some(behind) if words.next() == Some("A") => HoldState::Open(behind),
        _ => HoldState::Held,
    };
    HoldStatus {
        device: status.device,
        passage,
        bytes: status.target.sectors.saturating_mul(SECTOR_BYTES),
    }
}
