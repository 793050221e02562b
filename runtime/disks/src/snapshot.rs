//! Temporary copy-on-write snapshots (dm-snapshot). Before a chunk of the origin is first overwritten, the kernel
//! copies it to the snapshot's *exception store*. If that is full, the kernel invalidates the snapshot, and the write
//! continues.
//!
//! The store is a preallocated file without a name, which a thread extends ahead of its use. It therefore takes no
//! space from volumes, and nothing remains of it after a reboot.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use podium_init::device_mapper::{ORIGIN, SNAPSHOT, list_devices};
use podium_init::ext4::BLOCK_BYTES;
use podium_init::replicated_volumes::LINEAR;

use crate::disk::Disk;
use crate::error::{DiskError, failed};
use crate::files::whole_mib;
use crate::loop_device::LoopDevice;
use crate::mapper::{self, MappedDevice, SECTOR_BYTES, format_number};
use crate::sparse_copy::Extent;

/// The unit of copying. Smaller chunks need more kernel memory, 32 bytes each, and larger ones slow down small writes.
const CHUNK_BYTES: u64 = 64 << 10;
/// The initial size of a store, which the disk's reserve covers. An idle volume can therefore be backed up from a full
/// disk.
const MINIMUM_BYTES: u64 = 2 << 20;
/// The most unused space in a store. It lasts for many poll intervals on any disk.
const HEADROOM_BYTES: u64 = 1 << 30;
/// The unused space in a store is at most the disk's available space divided by this, which leaves room for other
/// snapshots.
const HEADROOM_DIVISOR: u64 = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A mapped device that is removed when it is dropped, or else at the next start of the process.
#[derive(Debug)]
pub(crate) struct TemporaryDevice(pub(crate) MappedDevice);

#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) path: PathBuf,
    /// The thread that extends the store, and the channel whose closing stops it.
    extender: Option<(JoinHandle<()>, mpsc::Sender<()>)>,
    device: TemporaryDevice,
    store: Arc<ExceptionStore>,
}

#[derive(Debug)]
struct ExceptionStore {
    disk: Disk,
    file: File,
    loop_device: LoopDevice,
    bytes: AtomicU64,
    /// The size of the origin, which no store needs to exceed.
    limit_bytes: u64,
}

impl TemporaryDevice {
    /// Chooses a name. `prefix` must start with [`SNAPSHOT`]. A later device sorts first, so that it is removed before
    /// those below it.
    pub(crate) fn new(prefix: &str) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(u64::MAX);
        let number = NEXT.fetch_sub(1, Ordering::Relaxed);
        Self(MappedDevice(format!("{prefix}{}-{number:x}", std::process::id())))
    }
}

impl Drop for TemporaryDevice {
    fn drop(&mut self) {
        if let Err(error) = self.0.remove() {
            tracing::warn!(?error, "cannot remove a temporary device");
        }
    }
}

impl Snapshot {
    /// Sets up a snapshot of a block device, with its store on `disk`. It has no effect until [`Self::activate`].
    pub(crate) fn prepare(prefix: &str, source: &Path, disk: Disk) -> Result<Self, DiskError> {
        let bytes = mapper::read_size(source)?;
        let store = Arc::new(ExceptionStore::create(disk, bytes)?);
        let device = TemporaryDevice::new(prefix);
        let parameters = format!(
            "{} {} N {}",
            format_number(mapper::read_number(source)?),
            format_number(store.loop_device.number()?),
            CHUNK_BYTES / SECTOR_BYTES
        );
        let number = device.0.load(&[mapper::target("snapshot", bytes, parameters)])?;
        let extender = start_extender(device.0.clone(), Arc::clone(&store));
        let extender = Some(extender.map_err(failed("monitor a snapshot of", source))?);
        Ok(Self { path: mapper::device_path(number), extender, device, store })
    }

    /// Fixes the snapshot's contents. The source must have no writes in flight.
    pub(crate) fn activate(&self) -> Result<(), DiskError> {
        self.device.0.resume()
    }

    /// Fails if the kernel has invalidated the snapshot. A read that overlaps the invalidation can return new data
    /// without an error.
    pub(crate) fn check(&self) -> Result<(), DiskError> {
        match read_used_bytes(&self.device.0)? {
            Some(_) => Ok(()),
            None => Err(DiskError::SnapshotOverflow {
                reserved_bytes: self.store.bytes.load(Ordering::Relaxed),
            }),
        }
    }
}

impl Drop for Snapshot {
    fn drop(&mut self) {
        if let Some((thread, stop)) = self.extender.take() {
            drop(stop);
            // The panic hook has reported any panic.
            let _ = thread.join();
        }
    }
}

impl ExceptionStore {
    fn create(disk: Disk, limit_bytes: u64) -> Result<Self, DiskError> {
        let file = disk.create_temporary()?;
        file.set_len(MINIMUM_BYTES).map_err(failed("lengthen a file in", &disk.folder))?;
        let loop_device = LoopDevice::attach_open(&file, &disk.folder, BLOCK_BYTES as u32)?;
        let store = Self { disk, file, loop_device, bytes: MINIMUM_BYTES.into(), limit_bytes };
        store.extend(0)?;
        Ok(store)
    }

    /// Grows the exception store's file and loop device, if `used_bytes` calls for it and space is available.
    fn extend(&self, used_bytes: u64) -> Result<(), DiskError> {
        let bytes = self.bytes.load(Ordering::Relaxed);
        let new_bytes =
            choose_size(bytes, used_bytes, self.disk.available_bytes()?).min(self.limit_bytes);
        if new_bytes <= bytes {
            return Ok(());
        }
        self.disk.reserve(
            &self.file,
            &[Extent { offset: bytes, bytes: new_bytes.saturating_sub(bytes) }],
        )?;
        self.file.set_len(new_bytes).map_err(failed("lengthen a file in", &self.disk.folder))?;
        self.loop_device.follow_size()?;
        self.bytes.store(new_bytes, Ordering::Relaxed);
        Ok(())
    }
}

/// Returns the next size of a store. It grows when half of its headroom is used.
fn choose_size(bytes: u64, used_bytes: u64, available_bytes: u64) -> u64 {
    let headroom = whole_mib(available_bytes / HEADROOM_DIVISOR).min(HEADROOM_BYTES);
    if bytes.saturating_sub(used_bytes) > headroom / 2 || headroom > available_bytes {
        return bytes;
    }
    whole_mib(used_bytes).saturating_add(headroom).max(bytes)
}

/// Starts a thread that grows a dm-snapshot's exception store as it fills. Returns the thread, and a sender that stops
/// it when dropped.
fn start_extender(
    device: MappedDevice,
    store: Arc<ExceptionStore>,
) -> io::Result<(JoinHandle<()>, mpsc::Sender<()>)> {
    let (stop, stopped) = mpsc::channel();
    let thread = thread::Builder::new().name("snapshot".to_owned()).spawn(move || {
        let mut handled_bytes = 0;
        while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            // After an error the store may fill up, which the snapshot's reader reports.
            if let Ok(Some(used_bytes)) = read_used_bytes(&device)
                && used_bytes > handled_bytes
                && store.extend(used_bytes).is_ok()
            {
                handled_bytes = used_bytes;
            }
        }
    })?;
    Ok((thread, stop))
}

/// Returns `None` for a snapshot that is invalid or not active. The status of a valid one starts with `USED/TOTAL`, in
/// sectors.
fn read_used_bytes(device: &MappedDevice) -> Result<Option<u64>, DiskError> {
    let Some(status) = device.status()? else { return Ok(None) };
    let sectors = status.target.text.split_once('/').and_then(|(used, _)| used.parse::<u64>().ok());
    Ok(sectors.map(|sectors| sectors.saturating_mul(SECTOR_BYTES)))
}

/// Ends the snapshots of a process that was killed, and resumes the volumes that it had suspended. Call it at startup,
/// before [`thaw_all`](crate::thaw_all). Tries all volumes and returns the first error.
pub fn remove_stale_snapshots() -> Result<(), DiskError> {
    let mut result = Ok(());
    for device in [ORIGIN, LINEAR].into_iter().flat_map(list_devices).map(MappedDevice) {
        if matches!(device.status(), Ok(Some(status)) if status.suspended) {
            result = result.and(device.resume());
        }
    }
    let stale: Vec<_> =
        list_devices(SNAPSHOT).into_iter().map(MappedDevice).map(TemporaryDevice).collect();
    // A removal waits for the disk, which may hang.
    thread::Builder::new().spawn(|| drop(stale)).map_err(failed("remove", Path::new(SNAPSHOT)))?;
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_stays_ahead_of_its_use_until_the_disk_is_full() {
        for disk_bytes in [0, 100 << 20, 100 << 30] {
            let mut bytes = MINIMUM_BYTES;
            let mut used_bytes = 0;
            while used_bytes <= bytes {
                bytes = choose_size(bytes, used_bytes, disk_bytes + MINIMUM_BYTES - bytes);
                assert!(bytes <= whole_mib(used_bytes) + HEADROOM_BYTES);
                used_bytes += CHUNK_BYTES;
            }
            assert_eq!(bytes, disk_bytes + MINIMUM_BYTES);
        }
    }
}
