//! Staging tests with real mounts, each in its own mount namespace. They need root.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use podium_shim_protocol::{Mount, Propagation};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::mount::{MountPropagationFlags, mount_bind, mount_change};

use super::{StagingError, clear, stage};

/// The number of attempts to provoke the race. Each has two or three lookups, so the directory is often swapped between
/// them.
const TRIES: usize = 1_000;

/// A volume, a sibling directory that must stay unreachable, and a staging directory.
struct TestDirs {
    _dir: tempfile::TempDir,
    volume: PathBuf,
    outside: PathBuf,
    staged: PathBuf,
}

impl TestDirs {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [volume, outside, staged] =
            ["volume", "outside", "staged"].map(|name| dir.path().join(name));
        for folder in [&volume, &outside, &staged] {
            fs::create_dir(folder).unwrap();
        }
        fs::write(outside.join("secret"), "the node's").unwrap();
        Self { _dir: dir, volume, outside, staged }
    }

    fn mount(&self, sub_path: &str) -> Mount {
        Mount {
            source: self.volume.display().to_string(),
            sub_path: sub_path.to_owned(),
            destination: "/data".to_owned(),
            ..Mount::default()
        }
    }

    fn stage(&self, sub_path: &str) -> Result<PathBuf, StagingError> {
        let point = self.staged.join("0");
        stage(&self.mount(sub_path), &point, None).map(|_| point)
    }
}

fn in_own_mounts(work: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let inside = scope.spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("root is needed");
            mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).unwrap();
            work();
        });
        inside.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

#[test]
fn symlink_swap_race_cannot_escape_the_volume() {
    in_own_mounts(|| {
        let folders = TestDirs::new();
        let (folder, link) = (folders.volume.join("a"), folders.volume.join("b"));
        fs::create_dir_all(folder.join("deep")).unwrap();
        fs::write(folder.join("deep/own"), "").unwrap();
        // Try to escape through both an intermediate and the last component.
        fs::create_dir(folders.outside.join("deep")).unwrap();
        symlink(&folders.outside, &link).unwrap();
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    renameat_with(CWD, &folder, CWD, &link, RenameFlags::EXCHANGE).unwrap();
                }
            });
            let mut reached = 0;
            for _ in 0..TRIES {
                for sub_path in ["a/deep", "a", "a/made/here"] {
                    if let Ok(point) = folders.stage(sub_path) {
                        reached += 1;
                        assert!(!point.join("secret").exists(), "{sub_path} led outside");
                        fs::write(point.join("written"), "").unwrap();
                    }
                    clear(&folders.staged);
                }
            }
            over.store(true, Ordering::Relaxed);
            assert!(reached > 0, "the folder was never there");
        });
        let mut outside: Vec<_> =
            fs::read_dir(&folders.outside).unwrap().map(|it| it.unwrap().file_name()).collect();
        outside.sort();
        assert_eq!(outside, ["deep", "secret"]);
        assert_eq!(fs::read_dir(folders.outside.join("deep")).unwrap().count(), 0);
    });
}

#[test]
fn sub_path_stays_in_its_volume() {
    in_own_mounts(|| {
        let folders = TestDirs::new();
        symlink(&folders.outside, folders.volume.join("out")).unwrap();
        symlink("../outside", folders.volume.join("up")).unwrap();
        for sub_path in ["out", "out/secret", "up", "../outside", "a/../../outside", "/etc"] {
            let error = folders.stage(sub_path).unwrap_err();
            assert!(matches!(error, StagingError::Outside), "{sub_path}: {error}");
        }
        assert_eq!(fs::read_dir(&folders.staged).unwrap().count(), 0);
    });
}

#[test]
fn symlinks_inside_the_volume_are_followed() {
    in_own_mounts(|| {
        let folders = TestDirs::new();
        // The layout of a ConfigMap's files.
        fs::create_dir(folders.volume.join("..1")).unwrap();
        fs::write(folders.volume.join("..1/key"), "value").unwrap();
        symlink("..1", folders.volume.join("..data")).unwrap();
        symlink("..data/key", folders.volume.join("key")).unwrap();
        assert_eq!(fs::read_to_string(folders.stage("key").unwrap()).unwrap(), "value");
        clear(&folders.staged);
        fs::remove_file(folders.staged.join("0")).unwrap();
        assert!(folders.stage("..data").unwrap().join("key").exists());
    });
}

#[test]
fn missing_sub_path_directories_are_created_with_the_mode_of_the_volume() {
    in_own_mounts(|| {
        let folders = TestDirs::new();
        fs::set_permissions(&folders.volume, fs::Permissions::from_mode(0o3777)).unwrap();
        folders.stage("a/b").unwrap();
        for made in ["a", "a/b"] {
            let mode = fs::metadata(folders.volume.join(made)).unwrap().permissions().mode();
            assert_eq!(mode & 0o7777, 0o3777, "{made}");
        }
    });
}

#[test]
fn clearing_keeps_propagated_mounts() {
    in_own_mounts(|| {
        let folders = TestDirs::new();
        mount_bind(&folders.volume, &folders.volume).unwrap();
        mount_change(&folders.volume, MountPropagationFlags::SHARED).unwrap();
        let mount = Mount { propagation: Propagation::Bidirectional, ..folders.mount("") };
        let point = folders.staged.join("0");
        stage(&mount, &point, None).unwrap();
        // Mount as a privileged container would.
        fs::create_dir(point.join("disk")).unwrap();
        mount_bind(&folders.outside, point.join("disk")).unwrap();
        let passed_on = |folder: &Path| folder.join("disk/secret").exists();
        assert!(passed_on(&folders.volume));
        clear(&folders.staged);
        assert!(passed_on(&folders.volume) && !passed_on(&point));
    });
}
