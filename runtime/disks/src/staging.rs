//! Volumes that are in use: their devices and mounts, and holding their writers for a copy.
//!
//! A file system is mounted once, in `open/<name>` of [`Layout::state`](crate::Layout::state); whoever needs it elsewhere binds it
//! from there. While it is frozen, `open/<name>.frozen` exists, and existed before.

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use podium_init::ext4::{self, BLOCK_BYTES, Superblock, VOLUME_UUID};
use podium_init::native::is_native;
use rustix::mount::{UnmountFlags, unmount};
use sha2::{Digest as _, Sha256};

use crate::disk::{FileKind, Purpose, VolumeFile, is_mounted};
use crate::error::{DiskError, failed, unless_gone};
use crate::files::Disks;
use crate::loop_device::{DeviceLifetime, LoopDevice};
use crate::mount;

const MOUNTS: &str = "open";
/// The major number of md's devices.
const MD: u32 = 9;
const FROZEN: &str = "frozen";
/// - `errors=remount-ro`: as for STATE.
/// - `noinit_itable`: the file was all zeroes, so no thread needs to write them.
const OPTIONS: &str = "errors=remount-ro,noinit_itable";
/// Of a block volume: what every program that uses a disk can work with.
const SECTOR_BYTES: u32 = 512;

impl Disks {
    /// Opens a file system, as large as its file, and gives the folder on which it is mounted. `options` are those of mount(8).
    ///
    /// # Errors
    /// [`DiskError::Missing`] if there is no such file: none is made here.
    pub fn mount(&self, name: &str, options: &[String]) -> Result<PathBuf, DiskError> {
        let _turn = self.turns.take(name)?;
        let (found, device) = self.attached(name, false)?;
        self.mount_device(name, (&device.path(), found.bytes), options)
    }

    /// Opens a block volume, and gives its device.
    ///
    /// # Errors
    /// As [`Disks::mount`].
    pub fn attach(&self, name: &str) -> Result<PathBuf, DiskError> {
        let _turn = self.turns.take(name)?;
        let (_, device) = self.attached(name, true)?;
        match device.life() {
            DeviceLifetime::UntilDetached => Ok(device.path()),
            // It was detached while somebody had it open. When they close it, its number may become another volume's.
            DeviceLifetime::WhileUsed => Err(DiskError::InUse(name.to_owned())),
        }
    }

    /// Closes a volume of either kind, if it is open.
    ///
    /// # Errors
    /// The kernel's.
    pub fn close(&self, name: &str) -> Result<(), DiskError> {
        let _turn = match self.turns.take(name) {
            // It was never opened then.
            Err(DiskError::Name(_)) => return Ok(()),
            turn => turn?,
        };
        self.unmount(name)?;
        match self.get(name) {
            Ok(found) if found.form.block => {
                LoopDevice::of(&found.path)?.map_or(Ok(()), LoopDevice::detach)
            }
            Ok(_) | Err(DiskError::Missing(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// The file system of a device of so many bytes.
    pub(crate) fn mount_device(
        &self,
        name: &str,
        (device, bytes): (&Path, u64),
        options: &[String],
    ) -> Result<PathBuf, DiskError> {
        let folder = self.mount_point(name);
        if !is_mounted(&folder) {
            let options = [&[OPTIONS.to_owned()], options].concat();
            let mounted = mount::detached("ext4", &device.to_string_lossy(), &options);
            let above = self.layout.state.join(MOUNTS);
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&above);
            made.map_err(failed("make", &above))?;
            mount::put(&mounted.map_err(failed("mount", Path::new(name)))?, &folder)?;
        }
        if !mount::each(options).any(|option| option == "ro") {
            match self.fit_mounted(name, device, bytes) {
                // The host withholds CAP_SYS_RESOURCE, as `podium up` has reported. The file system keeps its template's size.
                Err(DiskError::Io { source, .. })
                    if source.kind() == ErrorKind::PermissionDenied && is_native() => {}
                result => result?,
            }
            make_own(&open(device)?, &folder, name).map_err(failed("prepare", &folder))?;
        }
        Ok(folder)
    }

    pub(crate) fn is_mounted(&self, name: &str) -> bool {
        is_mounted(&self.mount_point(name))
    }

    pub(crate) fn unmount(&self, name: &str) -> Result<(), DiskError> {
        let folder = self.mount_point(name);
        if is_mounted(&folder) {
            unmount(&folder, UnmountFlags::empty()).map_err(failed("unmount", &folder))?;
        }
        // That also takes it from the namespaces of pods that have a copy of the machine's mounts.
        unless_gone(fs::remove_dir(&folder)).map_err(failed("remove", &folder))
    }

    /// Lets what is open follow a file that has grown. A file system that is not mounted does so when it is, and a mirrored one when
    /// all its copies have.
    pub(crate) fn grow_open(
        &self,
        name: &str,
        found: &VolumeFile,
        bytes: u64,
    ) -> Result<(), DiskError> {
        let device = LoopDevice::of(&found.path)?;
        device.as_ref().map_or(Ok(()), LoopDevice::follow_size)?;
        match (found.form.purpose, device) {
            (Purpose::Copy, _) => self.mirror(name)?.follow_file(&found.path),
            (_, Some(device)) => self.fit_mounted(name, &device.path(), bytes),
            (_, None) => Ok(()),
        }
    }

    /// Grows a file system that is mounted to so many bytes, if it has fewer.
    pub(crate) fn fit_mounted(
        &self,
        name: &str,
        device: &Path,
        bytes: u64,
    ) -> Result<(), DiskError> {
        let (folder, blocks) = (self.mount_point(name), bytes / BLOCK_BYTES);
        let present = || Superblock::read(&open(device)?).map_err(failed("read", device));
        if !is_mounted(&folder) || present()?.blocks >= blocks {
            return Ok(());
        }
        let root = open(&folder)?;
        // Under `noinit_itable` a resize writes zeroes over the new inode tables, a 64th of the volume, and a mirror sends them to
        // every replica. The resize is correct with either flag, so a failure to switch is ignored.
        let _ = mount::set_flag(&folder, "init_itable");
        let resized = ext4::resize(&root, blocks);
        let _ = mount::set_flag(&folder, "noinit_itable");
        resized.map_err(failed("grow", &folder))
    }

    /// Does something while the file is whole and nobody writes to it. The caller has its turn.
    pub(crate) fn while_still(
        &self,
        name: &str,
        found: &VolumeFile,
        work: impl FnOnce() -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        if !self.is_mounted(name) {
            return match self.is_in_use(name, &found.path)? {
                false => work(),
                true => Err(DiskError::InUse(name.to_owned())),
            };
        }
        self.freeze(name)?;
        let done = work();
        self.thaw(name).and(done)
    }

    /// One that is not mounted is left as it is, and one that was frozen here.
    pub(crate) fn freeze(&self, name: &str) -> Result<(), DiskError> {
        let folder = self.mount_point(name);
        if !is_mounted(&folder) {
            return Ok(());
        }
        let (root, mark) = (open(&folder)?, folder.with_extension(FROZEN));
        let was_marked = mark.exists();
        File::create(&mark).map_err(failed("make", &mark))?;
        match ext4::freeze(&root) {
            Err(error) if was_marked && error.kind() == ErrorKind::ResourceBusy => Ok(()),
            Err(error) => {
                // If it is frozen, then by somebody else, who will thaw it.
                let _ = fs::remove_file(&mark);
                Err(failed("freeze", &folder)(error))
            }
            Ok(()) => Ok(()),
        }
    }

    pub(crate) fn thaw(&self, name: &str) -> Result<(), DiskError> {
        let mark = self.mount_point(name).with_extension(FROZEN);
        if mark.exists() { thaw(&mark) } else { Ok(()) }
    }

    fn attached(&self, name: &str, block: bool) -> Result<(VolumeFile, LoopDevice), DiskError> {
        let found = self.get(name)?;
        if found.form != (FileKind { block, purpose: Purpose::Volume }) {
            return Err(DiskError::Mode(name.to_owned()));
        }
        let device = match LoopDevice::of(&found.path)? {
            Some(device) => device.follow_size().map(|()| device)?,
            None if block => {
                LoopDevice::attach(&found.path, SECTOR_BYTES, DeviceLifetime::UntilDetached)?
            }
            None => LoopDevice::attach(&found.path, BLOCK_BYTES as u32, DeviceLifetime::WhileUsed)?,
        };
        device.refuse_discards()?;
        Ok((found, device))
    }

    fn mount_point(&self, name: &str) -> PathBuf {
        self.layout.state.join(MOUNTS).join(name)
    }
}

/// Lets the writers go on that a process which was killed has left waiting. To be called first of all by the next one, with its
/// [`Layout::state`](crate::Layout::state).
///
/// # Errors
/// The first; all are tried.
pub fn thaw_all(state: &Path) -> Result<(), DiskError> {
    let entries = fs::read_dir(state.join(MOUNTS)).into_iter().flatten().flatten();
    let marks = entries.map(|it| it.path()).filter(|it| it.extension() == Some(FROZEN.as_ref()));
    let (mirrored, plain): (Vec<_>, Vec<_>) = marks.partition(|mark| {
        fs::metadata(mark.with_extension("")).is_ok_and(|it| rustix::fs::major(it.dev()) == MD)
    });
    for mark in mirrored {
        // It waits while a gate holds, and the caller is the one to see to that.
        std::thread::Builder::new().spawn(move || thaw(&mark)).map_err(failed("thaw in", state))?;
    }
    plain.iter().map(|mark| thaw(mark)).collect::<Vec<_>>().into_iter().collect()
}

fn thaw(mark: &Path) -> Result<(), DiskError> {
    let folder = mark.with_extension("");
    if is_mounted(&folder) {
        ext4::thaw(&open(&folder)?).map_err(failed("thaw", &folder))?;
    }
    fs::remove_file(mark).map_err(failed("remove", mark))
}

/// A file system that comes from a template or from another volume gets a UUID that follows from its own name.
fn make_own(device: &File, folder: &Path, name: &str) -> std::io::Result<()> {
    let mut own = [0; 16];
    own.copy_from_slice(&Sha256::digest(name)[..16]);
    let present = Superblock::read(device)?.uuid;
    if present == VOLUME_UUID {
        // Databases refuse a folder that is not empty, and no fsck will need it.
        unless_gone(fs::remove_dir(folder.join("lost+found")))?;
        // As an emptyDir: whoever the pod's user is, the volume is theirs.
        fs::set_permissions(folder, Permissions::from_mode(0o777))?;
    }
    if present == own { Ok(()) } else { ext4::set_uuid(&File::open(folder)?, own) }
}

fn open(folder: &Path) -> Result<File, DiskError> {
    File::open(folder).map_err(failed("open", folder))
}
