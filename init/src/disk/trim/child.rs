//! Trim process (`init trim`), which has only CAP_SYS_ADMIN. It trims STATE and the mounted data disks if the last trim
//! was a week ago, and exits.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use podium_init::config::Storage;
use podium_init::ext4;
use podium_init::flight_recorder::kmsg::KmsgWriter;
use rustix::fs::{major, minor};
use rustix::io::Errno;
use rustix::thread::CapabilitySet;

use crate::disk::state::MOUNT_POINT;

/// An empty file, whose modification time is the start of the last trim.
const STAMP: &str = "/var/lib/podium/machine/trimmed";
/// As with fstrim.timer. More frequent trims gain little, and wear some SSDs.
const INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// The range of one request: eight of ext4's block groups. Other I/O gets the disk between requests.
const STEP_BYTES: u64 = 1 << 30;
/// Smaller extents would need many commands, and free little.
const EXTENT_BYTES_MIN: u64 = 256 << 10;

static LOG: KmsgWriter = KmsgWriter::new("trim");

#[derive(Debug, thiserror::Error)]
enum TrimError {
    #[error("its device does not support discards, or is encrypted")]
    Unsupported,
    /// A damaged block bitmap may list used blocks as free.
    #[error("its file system has errors")]
    Damaged,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Entry point of the trim process.
pub(crate) fn run() -> ExitCode {
    match trim_if_due() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            LOG.log(&format!("cannot trim the disks: {error}"));
            ExitCode::FAILURE
        }
    }
}

fn trim_if_due() -> io::Result<()> {
    crate::spawn::keep_capabilities(CapabilitySet::SYS_ADMIN)?;
    if !renew_stamp(Path::new(STAMP), SystemTime::now())? {
        return Ok(());
    }
    for mount_point in list_mount_points()? {
        let name = mount_point.display();
        match trim(&mount_point) {
            Ok(bytes) => LOG.log(&format!("trimmed {} MiB of {name}", bytes >> 20)),
            Err(error) => LOG.log(&format!("{name} is not trimmed: {error}")),
        }
    }
    Ok(())
}

/// Returns whether a trim is due, and records it in advance: a disk that hangs on discards must not do so at every
/// boot. The first trim is due one interval after the first check.
fn renew_stamp(stamp: &Path, now: SystemTime) -> io::Result<bool> {
    let last = match fs::metadata(stamp) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        metadata => Some(metadata?.modified()?),
    };
    // A stamp from a clock that was far ahead must not postpone trimming for years.
    let age = last.map(|last| now.duration_since(last).unwrap_or_else(|ahead| ahead.duration()));
    if age.is_some_and(|age| age < INTERVAL) {
        return Ok(false);
    }
    let file = File::create(stamp)?;
    file.set_modified(now)?;
    file.sync_all()?;
    Ok(last.is_some())
}

fn list_mount_points() -> io::Result<Vec<PathBuf>> {
    Ok(select_mount_points(&fs::read_to_string("/proc/self/mounts")?))
}

/// Returns the mount points of STATE and the data disks in a proc_pid_mounts(5) table.
fn select_mount_points(table: &str) -> Vec<PathBuf> {
    let select = |line: &str| {
        let mut fields = line.split(' ').skip(1);
        let mount_point = Path::new(fields.next()?);
        let is_own = mount_point == Path::new(MOUNT_POINT)
            || mount_point.parent() == Some(Path::new(Storage::FOLDER));
        (is_own && fields.next()? == "ext4").then(|| mount_point.to_owned())
    };
    table.lines().filter_map(select).collect()
}

/// Trims a file system, and returns the number of bytes discarded. Uses the disk for at most half of the time.
fn trim(mount_point: &Path) -> Result<u64, TrimError> {
    let folder = File::open(mount_point)?;
    let error_counter = find_error_counter(&folder)?;
    let mut total_bytes = 0_u64;
    let mut start = 0;
    loop {
        if fs::read_to_string(&error_counter)?.trim() != "0" {
            return Err(TrimError::Damaged);
        }
        let began = Instant::now();
        match ext4::trim(&folder, start, STEP_BYTES, EXTENT_BYTES_MIN) {
            Ok(bytes) => total_bytes = total_bytes.saturating_add(bytes),
            Err(error) => {
                return match Errno::from_io_error(&error) {
                    Some(Errno::INVAL) if start > 0 => Ok(total_bytes),
                    Some(Errno::OPNOTSUPP) => Err(TrimError::Unsupported),
                    Some(_) | None => Err(error.into()),
                };
            }
        }
        std::thread::sleep(began.elapsed());
        start = start.saturating_add(STEP_BYTES);
    }
}

/// Returns the sysfs file that counts the errors of a file system since its last repair.
fn find_error_counter(folder: &File) -> io::Result<PathBuf> {
    let number = folder.metadata()?.dev();
    let device = fs::read_link(format!("/sys/dev/block/{}:{}", major(number), minor(number)))?;
    Ok(Path::new("/sys/fs/ext4").join(device.file_name().unwrap_or_default()).join("errors_count"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trim_is_due_once_a_week_and_after_a_wrong_clock() {
        let folder = tempfile::tempdir().expect("a directory");
        let stamp = folder.path().join("trimmed");
        for (day, is_due) in
            [(0, false), (6, false), (7, true), (8, false), (900, true), (15, true), (14, false)]
        {
            let now = SystemTime::UNIX_EPOCH + Duration::from_secs((20_000 + day) * 24 * 3600);
            assert_eq!(renew_stamp(&stamp, now).expect("a stamp"), is_due, "day {day}");
        }
    }

    #[test]
    fn only_state_and_data_disks_are_trimmed() {
        let table = "rootfs / rootfs ro 0 0\n\
            /dev/vda2 /var ext4 rw 0 0\n\
            /dev/vdb1 /var/mnt/data ext4 rw 0 0\n\
            server:/share /var/mnt/share nfs4 rw 0 0\n\
            /dev/loop0 /var/mnt/data/volumes/a ext4 rw 0 0\n\
            /dev/loop1 /var/lib/podium/volumes/b ext4 rw 0 0\n";
        assert_eq!(select_mount_points(table), ["/var", "/var/mnt/data"].map(PathBuf::from));
    }
}
