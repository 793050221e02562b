//! Directory removal tests with real mounts, each in a private mount namespace. Requires root.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, mkdirat, openat};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_bind_recursive,
    mount_change, unmount,
};

use super::{RemovalError, remove};
use crate::filesystem::mounts::{self, testing::in_mount_namespace};

/// Creates a directory to remove and a sibling that must survive.
fn folders() -> (tempfile::TempDir, std::path::PathBuf, std::path::PathBuf) {
    let dir = tempfile::tempdir().expect("a folder");
    let (doomed, disk) = (dir.path().join("doomed"), dir.path().join("disk"));
    fs::create_dir_all(doomed.join("a/b")).expect("folders");
    fs::write(doomed.join("a/file"), "x").expect("a file");
    fs::create_dir(&disk).expect("a folder");
    fs::write(disk.join("kept"), "kept").expect("a file");
    (dir, doomed, disk)
}

fn mounted_at(result: Result<(), RemovalError>) -> std::path::PathBuf {
    match result {
        Err(RemovalError::Mounted(path)) => path,
        other => panic!("{other:?} should name a mount point"),
    }
}

fn is_kept(disk: &Path) -> bool {
    fs::read_to_string(disk.join("kept")).is_ok_and(|text| text == "kept")
}

#[test]
fn removal_deletes_symlinks_but_not_their_targets() {
    let (_dir, doomed, disk) = folders();
    symlink(&disk, doomed.join("a/link")).expect("a link");
    symlink(disk.join("kept"), doomed.join("file")).expect("a link");
    remove(&doomed, &[]).expect("removal");
    assert!(!doomed.exists() && is_kept(&disk));
    symlink(&disk, &doomed).expect("a link");
    remove(&doomed, &[]).expect("removal of a link");
    assert!(fs::symlink_metadata(&doomed).is_err() && is_kept(&disk));
    remove(&doomed, &[]).expect("nothing to remove");
    remove(&doomed.join("none/none"), &[]).expect("nothing to remove");
}

#[test]
fn same_device_bind_mount_is_kept_and_reported() {
    in_mount_namespace(|| {
        let (_dir, doomed, disk) = folders();
        let point = doomed.join("a/b");
        mount_bind(&disk, &point).expect("a bind mount");
        assert_eq!(mounted_at(remove(&doomed, &[])), point);
        assert!(is_kept(&disk) && is_kept(&point));
        assert!(!doomed.join("a/file").exists(), "what is beside the mount was to go");

        unmount(&point, UnmountFlags::empty()).expect("unmounted");
        remove(&doomed, &[]).expect("removal again");
        assert!(!doomed.exists() && is_kept(&disk));
    });
}

#[test]
fn mounted_file_and_mounted_root_are_kept() {
    in_mount_namespace(|| {
        let (_dir, doomed, disk) = folders();
        let file = doomed.join("a/file");
        mount_bind(disk.join("kept"), &file).expect("a bind mount");
        assert_eq!(mounted_at(remove(&doomed, &[])), file);
        assert!(is_kept(&disk));
        unmount(&file, UnmountFlags::empty()).expect("unmounted");
        mount_bind(&disk, &doomed).expect("a bind mount");
        assert_eq!(mounted_at(remove(&doomed, &[])), doomed);
        assert!(is_kept(&disk));
    });
}

#[test]
fn recorded_mount_is_unmounted_unless_it_has_foreign_submounts() {
    in_mount_namespace(|| {
        let (_dir, doomed, disk) = folders();
        let ours = doomed.join("a/b");
        let tmpfs = |path: &Path, source: &str| {
            mount(source, path, "tmpfs", MountFlags::empty(), None).expect("a tmpfs");
        };
        tmpfs(&ours, "ours");
        let known = mounts::below(&doomed).expect("the table");
        fs::create_dir(ours.join("disk")).expect("a folder");
        mount_bind(&disk, ours.join("disk")).expect("a bind mount");
        assert_eq!(mounted_at(remove(&doomed, &known)), ours);
        assert!(is_kept(&ours.join("disk")));

        unmount(ours.join("disk"), UnmountFlags::empty()).expect("unmounted");
        tmpfs(&ours, "another's, in the same place");
        fs::write(ours.join("file"), "x").expect("a file");
        assert_eq!(mounted_at(remove(&doomed, &known)), ours);
        assert!(ours.join("file").exists());

        unmount(&ours, UnmountFlags::empty()).expect("unmounted");
        remove(&doomed, &known).expect("removal");
        assert!(!doomed.exists() && is_kept(&disk));
    });
}

#[test]
fn unmounting_bind_mount_does_not_propagate_to_source() {
    in_mount_namespace(|| {
        let (_dir, doomed, disk) = folders();
        let below = disk.join("below");
        fs::create_dir(&below).expect("a folder");
        mount_bind(&disk, &disk).expect("a bind mount");
        mount_change(&disk, MountPropagationFlags::SHARED).expect("a shared mount");
        mount("test", &below, "tmpfs", MountFlags::empty(), None).expect("a tmpfs");
        fs::write(below.join("kept"), "kept").expect("a file");
        mount_bind_recursive(&disk, doomed.join("a/b")).expect("a bind mount");
        let ours = mounts::below(&doomed).expect("the table");
        assert_eq!(ours.len(), 2);
        remove(&doomed, &ours).expect("removal");
        assert!(!doomed.exists() && is_kept(&disk) && is_kept(&below));
    });
}

#[test]
fn removal_handles_nesting_deeper_than_path_max() {
    // Deep enough to be moved up twice.
    const DEPTH: usize = super::LEVELS_MAX * 2 + 500;
    let (_dir, doomed, _) = folders();
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let mut here = openat(CWD, &doomed, flags, Mode::empty()).expect("the folder");
    for _ in 0..DEPTH {
        mkdirat(&here, c"d", Mode::RWXU).expect("a folder");
        here = openat(&here, c"d", flags, Mode::empty()).expect("the folder");
    }
    drop(here);
    fs::create_dir(doomed.join("moved-1")).expect("a folder");
    remove(&doomed, &[]).expect("removal");
    assert!(!doomed.exists());
}

#[test]
fn removal_handles_more_subdirectories_than_one_batch() {
    let (_dir, doomed, _) = folders();
    for number in 0..=super::DIR_BATCH_SIZE {
        fs::create_dir(doomed.join(number.to_string())).expect("a folder");
    }
    remove(&doomed, &[]).expect("removal");
    assert!(!doomed.exists());
}
