//! Repair of a volume's file system before it is mounted: if the kernel has recorded an error or refuses the mount, or
//! on request.
//!
//! Only a requested repair may discard data. It can leave a volume empty, on which a database would start afresh.
//!
//! Each repair leaves the blocks that it overwrote in `<name>.<time>.e2undo`, beside the volume's file. A repair that
//! has failed is repeated only on request, or after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::MutexGuard;
use std::time::UNIX_EPOCH;

use podium_init::ext4::{self, Repair};
use podium_init::replicated_volumes::named;
use podium_std_ext::MutexExt as _;

use crate::disk::{Disk, create_directory};
use crate::error::{DiskError, failed};
use crate::files::Disks;
use crate::mount;

const UNDO_SUFFIX: &str = ".e2undo";
/// The number of undo files per volume that a successful repair keeps. Older ones describe a file system that has long
/// changed.
const UNDO_FILES: usize = 3;

/// The action that a mount took because of damage or a request.
#[derive(Debug)]
pub enum RepairReport {
    Repaired {
        undo: Option<PathBuf>,
    },
    Failed {
        undo: Option<PathBuf>,
        cause: DiskError,
    },
    /// These replicas are damaged and another is intact, so nothing was modified.
    ReplicasDamaged(Vec<u32>),
}

/// The repair state of all volumes, by name.
#[derive(Debug, Default)]
pub(crate) struct Repairs {
    pub(crate) requested: BTreeSet<String>,
    unverified: BTreeSet<String>,
    failed: BTreeSet<String>,
    pub(crate) reports: BTreeMap<String, RepairReport>,
}

impl Disks {
    /// Sets whether the next mount runs a full repair even if no damage is known.
    pub fn set_repair_requested(&self, name: &str, is_requested: bool) {
        if is_requested {
            self.repairs().requested.insert(name.to_owned());
        } else {
            self.repairs().requested.remove(name);
        }
    }

    /// Makes the next mount run the safe repairs first. The kernel may accept a file system whose repair has stopped
    /// halfway.
    pub fn require_check(&self, name: &str) {
        if !self.is_mounted(name) {
            self.repairs().unverified.insert(name.to_owned());
        }
    }

    /// Lets the next mount check a volume again whose repair has failed here, because another machine may have repaired
    /// it.
    pub fn retry_failed_repair(&self, name: &str) {
        let had_failed = self.repairs().failed.remove(name);
        if had_failed {
            self.require_check(name);
        }
    }

    /// Takes the report of the last mount, if it found damage or carried out a request.
    pub fn take_repair_report(&self, name: &str) -> Option<RepairReport> {
        self.repairs().reports.remove(name)
    }

    /// Creates a detached mount, after a repair if one is needed. A read-only mount repairs only on request.
    pub(crate) fn mount_repairing(
        &self,
        name: &str,
        device: &Path,
        options: &[String],
        before_repair: impl FnOnce() -> Result<(), DiskError>,
    ) -> Result<OwnedFd, DiskError> {
        let is_requested = self.repairs().requested.remove(name);
        // Set by `require_check`: an earlier repair may have stopped halfway, so a successful mount proves nothing.
        let is_unverified = self.repairs().unverified.remove(name);
        if !is_requested {
            if self.repairs().failed.contains(name) {
                return Err(DiskError::Damaged(name.to_owned()));
            }
            if !is_unverified && let Some(mounted) = mount_undamaged(name, device, options)? {
                return Ok(mounted);
            }
        }
        before_repair()?;
        self.repair(name, device, if is_requested { Repair::All } else { Repair::Safe })?;
        mount(device, options).map_err(failed("mount", Path::new(name)))
    }

    /// Runs e2fsck with an undo file, verifies the result with a trial mount, and records the outcome in the volume's
    /// repair report.
    fn repair(&self, name: &str, device: &Path, scope: Repair) -> Result<(), DiskError> {
        tracing::warn!(volume = name, "running e2fsck");
        let disk = self.choose_repair_disk(name)?;
        create_directory(&disk.folder)?;
        let milliseconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let undo = disk.folder.join(format!("{name}.{milliseconds}{UNDO_SUFFIX}"));
        let repaired = run_e2fsck(device, scope, &undo);
        let mounted =
            repaired.and_then(|()| mount(device, &[]).map_err(failed("mount", Path::new(name))));
        let undo = Some(undo).filter(|path| path.exists());
        let mounted = match mounted {
            Ok(mounted) => mounted,
            Err(cause) => {
                self.repairs().failed.insert(name.to_owned());
                self.repairs()
                    .reports
                    .insert(name.to_owned(), RepairReport::Failed { undo, cause });
                return Err(DiskError::Damaged(name.to_owned()));
            }
        };
        self.repairs().failed.remove(name);
        self.repairs().reports.insert(name.to_owned(), RepairReport::Repaired { undo });
        // This fails if e2fsck has put files there.
        let _ = rustix::fs::unlinkat(&mounted, "lost+found", rustix::fs::AtFlags::REMOVEDIR);
        remove_undo_files(&disk, name, UNDO_FILES)
    }

    /// The disk of the volume's file, or any disk if this machine runs a replicated volume without a replica.
    pub(crate) fn choose_repair_disk(&self, name: &str) -> Result<Disk, DiskError> {
        self.get(name).map(|file| file.disk).or_else(|_| self.choose_disk(""))
    }

    pub(crate) fn repairs(&self) -> MutexGuard<'_, Repairs> {
        self.repairs.lock_unpoisoned()
    }
}

/// Removes a volume's undo files from a disk, except for the newest `kept`.
pub(crate) fn remove_undo_files(disk: &Disk, name: &str, kept: usize) -> Result<(), DiskError> {
    let mut files = named(&disk.folder, &format!("{name}."));
    files.retain(|file| file.ends_with(UNDO_SUFFIX));
    files.sort();
    for file in files.iter().rev().skip(kept) {
        let path = disk.folder.join(file);
        fs::remove_file(&path).map_err(failed("remove", &path))?;
    }
    Ok(())
}

fn run_e2fsck(device: &Path, scope: Repair, undo: &Path) -> Result<(), DiskError> {
    if scope == Repair::Safe
        && let Err(refusal) = mount(device, &[])
    {
        ext4::check_journal(device, &refusal)?;
    }
    Ok(ext4::repair(device, scope, undo)?)
}

/// Returns `None` if the file system needs a repair.
fn mount_undamaged(
    name: &str,
    device: &Path,
    options: &[String],
) -> Result<Option<OwnedFd>, DiskError> {
    let has_errors = || ext4::has_errors(device).map_err(failed("read", device));
    let is_writable = !mount::each_option(options).any(|option| option == "ro");
    if is_writable && has_errors()? {
        return Ok(None);
    }
    let mounted = mount(device, options);
    // The cause may be the options instead.
    let is_refused = || mounted.as_ref().is_err_and(ext4::is_damage) && mount(device, &[]).is_err();
    // An error that was recorded only in the journal shows now.
    if is_writable && (has_errors()? || is_refused()) {
        return Ok(None);
    }
    mounted.map(Some).map_err(failed("mount", Path::new(name)))
}

fn mount(device: &Path, options: &[String]) -> std::io::Result<OwnedFd> {
    mount::detached("ext4", &device.to_string_lossy(), options)
}
