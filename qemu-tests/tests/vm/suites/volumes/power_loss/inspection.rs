//! Checks a disk after a power loss with the host's kernel, e2fsck and SQLite. It needs root.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use anyhow::{Context as _, ensure};
use podium_init::ext4;
use podium_local_cluster::debian::run;
use podium_local_cluster::disk::partition;
use podium_qemu_tests::state_partition::read_store;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

/// A machine whose kernel QEMU loads has no boot partition.
const STATE_PARTITION: u64 = 1;
const LOSETUP: &str = "/usr/sbin/losetup";
const VOLUMES: &str = "lib/podium/volumes";
/// The size of a replica's header.
const HEADER_BYTES: u64 = 1 << 20;

/// What a power loss may do to a volume's file system.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Damage {
    None,
    /// Blocks that are marked as used and belong to no file, as after an interrupted change of the journal.
    LeakedBlocks,
    /// A superblock with the new size, and group descriptors that are still in the journal. The kernel checks them before
    /// it replays the journal, and refuses the mount. A node then runs the safe repair by itself, as this check does.
    StaleDescriptors,
}

/// A directory in memory for one disk at a time.
pub(super) struct Workspace(tempfile::TempDir);

/// The mounted STATE partition of a workspace's disk.
pub(super) struct State {
    mount: Mount,
    volume_mount_point: PathBuf,
}

/// A file system on a loop device, which is unmounted on drop.
struct Mount(PathBuf);

impl Workspace {
    pub(super) fn create() -> anyhow::Result<Self> {
        Ok(Self(tempfile::tempdir_in("/dev/shm")?))
    }

    pub(super) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(super) fn disk(&self) -> PathBuf {
        self.path().join("disk")
    }

    pub(super) fn mount_state(&self) -> anyhow::Result<State> {
        let offset = partition(&self.disk(), STATE_PARTITION)?.start;
        let mount = Mount::new(&self.disk(), offset, self.path().join("state"), Damage::None)
            .context("STATE")?;
        Ok(State { mount, volume_mount_point: self.path().join("volume") })
    }
}

impl State {
    /// Checks that a volume mounts, has an intact database with the commits up to `acknowledged`, and needs no repair.
    pub(super) fn check_volume(
        &self,
        handle: &str,
        acknowledged: u64,
        damage: Damage,
    ) -> anyhow::Result<()> {
        let path = self.mount.0.join(VOLUMES).join(handle);
        let (file, offset) = match path.with_extension("ext4") {
            file if file.exists() => (file, 0),
            _ => (path.with_extension("ext4-copy"), HEADER_BYTES),
        };
        self.check_file(&file, offset, acknowledged, damage)
            .with_context(|| file.display().to_string())
    }

    /// Checks the snapshots whose files have their final names.
    pub(super) fn check_snapshots(&self) -> anyhow::Result<()> {
        for entry in fs::read_dir(self.mount.0.join(VOLUMES))? {
            let file = entry?.path();
            if file.extension().is_some_and(|extension| extension == "ext4-snapshot") {
                self.check_file(&file, 0, 1, Damage::None)
                    .with_context(|| file.display().to_string())?;
            }
        }
        Ok(())
    }

    /// Checks that the store opens and has the objects with these names.
    pub(super) fn check_store(&self, names: &[&str]) -> anyhow::Result<()> {
        let values = read_store(&self.mount.0.join("lib/podium"))?.concat();
        let lost: Vec<_> = names.iter().filter(|name| !values.contains(**name)).collect();
        ensure!(lost.is_empty(), "the store has lost {lost:?}");
        Ok(())
    }

    fn check_file(
        &self,
        file: &Path,
        offset: u64,
        acknowledged: u64,
        damage: Damage,
    ) -> anyhow::Result<()> {
        let volume = Mount::new(file, offset, self.volume_mount_point.clone(), damage)?;
        let mut query = Command::new("sqlite3");
        query.arg(volume.0.join("db"));
        query.arg(format!(
            "pragma integrity_check; select count(*) from entries where number <= {acknowledged}"
        ));
        let answer = String::from_utf8(run(query)?)?;
        ensure!(
            answer == format!("ok\n{acknowledged}\n"),
            "{acknowledged} commits are due: {answer:?}"
        );
        drop(volume);
        let device = format!("{}?offset={offset}", file.display());
        let checked = Command::new("/usr/sbin/e2fsck").args(["-fn", &device]).output()?;
        let report = String::from_utf8_lossy(&checked.stdout);
        let is_sound = checked.status.success();
        ensure!(
            is_sound || (damage == Damage::LeakedBlocks && has_only_leaks(&report)),
            "{report}"
        );
        Ok(())
    }
}

/// Whether all that e2fsck objects to is blocks that it would free, and the missing `lost+found`.
fn has_only_leaks(report: &str) -> bool {
    let differences =
        report.lines().find_map(|line| line.strip_prefix("Block bitmap differences:"));
    let questions =
        report.matches("? no").count() - report.matches("not found.  Create? no").count();
    questions == 1 && differences.is_some_and(|differences| !differences.contains('+'))
}

impl Mount {
    fn new(file: &Path, offset: u64, folder: PathBuf, damage: Damage) -> anyhow::Result<Self> {
        fs::create_dir_all(&folder)?;
        let device = attach_loop_device(file, offset)?;
        let try_mount =
            || mount(&device, &folder, "ext4", MountFlags::empty(), Some(c"noinit_itable"));
        let mounted = match try_mount() {
            Err(refusal) if damage == Damage::StaleDescriptors => {
                repair(Path::new(&device), &refusal.into(), &folder).and_then(|()| Ok(try_mount()?))
            }
            mounted => mounted.map_err(anyhow::Error::from),
        };
        // A device that is in use is detached at its last close.
        let mut detach = Command::new(LOSETUP);
        detach.args(["--detach", &device]);
        run(detach)?;
        mounted.context("the kernel refuses the mount")?;
        Ok(Self(folder))
    }
}

/// Runs the repair that a node runs without being asked.
fn repair(device: &Path, refusal: &std::io::Error, folder: &Path) -> anyhow::Result<()> {
    ensure!(ext4::is_damage(refusal), "{refusal}");
    ext4::check_journal(device, refusal)?;
    let undo_directory = tempfile::tempdir_in(folder.with_file_name(""))?;
    Ok(ext4::repair(device, ext4::Repair::Safe, &undo_directory.path().join("undo"))?)
}

/// `mount -o loop` could reuse a device that still has an earlier state.
fn attach_loop_device(file: &Path, offset: u64) -> anyhow::Result<String> {
    static SEARCH: Mutex<()> = Mutex::new(());
    let _guard = SEARCH.lock().unwrap();
    let mut attach = Command::new(LOSETUP);
    attach.args(["--find", "--show", "--offset", &offset.to_string()]).arg(file);
    Ok(String::from_utf8(run(attach)?)?.trim().to_owned())
}

impl Drop for Mount {
    fn drop(&mut self) {
        // A loop device may release its file on this file system a moment later.
        unmount(&self.0, UnmountFlags::DETACH).unwrap();
    }
}
