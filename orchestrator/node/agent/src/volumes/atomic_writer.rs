//! Atomic file updates for ConfigMap, Secret and projected volumes (Kubernetes' `AtomicWriter`).
//!
//! The files are in a separate directory that the symlink `..data` points to. Containers see symlinks through `..data`.
//! An update fills a new directory and renames a new link over `..data`, so readers see either all old or all new
//! files. Applications rely on this layout and watch it.
//!
//! The shim adds mount points for nested mounts. Updates keep them, because removing one would detach the mount from
//! the container.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};

use super::{Request, VolumeError, failed};
use crate::filesystem::remove_dir;

const DATA: &str = "..data";
const NEW_DATA: &str = "..data_tmp";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct File {
    /// The owner, if it is not root.
    pub(crate) owner: Option<u32>,
    pub(crate) content: Vec<u8>,
    /// Permission bits.
    pub(crate) mode: u32,
}

/// Files by path relative to the volume.
pub(crate) type Files = BTreeMap<String, File>;

/// Makes the volume hold exactly these files. They are written to a new directory, and the `..data` symlink is switched
/// to it atomically, as the kubelet does.
pub(crate) fn write(
    volume: &Path,
    files: &Files,
    request: &Request<'_>,
) -> Result<(), VolumeError> {
    for path in files.keys() {
        let is_inside =
            Path::new(path).components().all(|part| matches!(part, Component::Normal(_)));
        if !is_inside || path.starts_with("..") || path.is_empty() {
            return Err(VolumeError::Invalid(format!(
                "path \"{path}\" is not a valid file path within the volume"
            )));
        }
    }
    let data_link = volume.join(DATA);
    let old_dir = fs::read_link(&data_link).ok();
    if old_dir.is_some() && holds(&data_link, files)? {
        return Ok(());
    }
    request.budget.check_shared_memory(volume)?;
    let name = fresh_name(volume);
    let new_dir = volume.join(&name);
    if let Err(error) = fill(&new_dir, files, request.fs_group()) {
        // Each retry would otherwise leave another partial copy.
        remove_dir::remove(&new_dir, &[])?;
        return Err(error);
    }
    let new_link = volume.join(NEW_DATA);
    remove_if_exists(&new_link)?;
    symlink(&name, &new_link).map_err(failed("link", &new_link))?;
    fs::rename(&new_link, &data_link).map_err(failed("replace", &data_link))?;
    link_names(volume, files)?;
    if let Some(old_dir) = old_dir {
        let old_dir = volume.join(old_dir);
        let moved = move_mount_points(&old_dir, &new_dir).or_else(ignore_absence);
        remove_dir::remove(&old_dir, &[])?;
        moved.map_err(failed("move the mount points of", &old_dir))?;
    }
    Ok(())
}

/// Moves the empty directories below `old` to `new`. Projected files never create an empty directory, so each is a
/// mount point, and its mount follows the rename.
fn move_mount_points(old: &Path, new: &Path) -> io::Result<()> {
    for entry in fs::read_dir(old)? {
        let entry = entry?;
        let (from, to) = (entry.path(), new.join(entry.file_name()));
        if !entry.file_type()?.is_dir() {
            continue;
        }
        if fs::read_dir(&from)?.next().is_some() {
            move_mount_points(&from, &to)?;
        } else if !to.exists() {
            fs::create_dir_all(new)?;
            fs::rename(from, to)?;
        }
    }
    Ok(())
}

/// Reads the current content of a file in the volume.
pub(crate) fn read_current(volume: &Path, path: &str) -> Option<String> {
    fs::read_to_string(volume.join(DATA).join(path)).ok()
}

/// Creates `folder` and writes the files into it. With a `group` (`fsGroup`), they belong to it and it may read them.
fn fill(folder: &Path, files: &Files, group: Option<u32>) -> Result<(), VolumeError> {
    fs::create_dir_all(folder).map_err(failed("create", folder))?;
    fs::set_permissions(folder, fs::Permissions::from_mode(0o755))
        .map_err(failed("open", folder))?;
    for (path, file) in files {
        let path = folder.join(path);
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent).map_err(failed("create", parent))?;
        }
        let mut options = fs::OpenOptions::new();
        let mut out = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .map_err(failed("create", &path))?;
        out.write_all(&file.content).map_err(failed("write", &path))?;
        if file.owner.is_some() {
            std::os::unix::fs::fchown(&out, file.owner, None)
                .map_err(failed("change the owner of", &path))?;
        }
        let mut mode = file.mode & 0o777;
        if let Some(group) = group {
            std::os::unix::fs::fchown(&out, None, Some(group))
                .map_err(failed("change the group of", &path))?;
            mode |= 0o440;
        }
        out.set_permissions(fs::Permissions::from_mode(mode))
            .map_err(failed("set the mode of", &path))?;
    }
    Ok(())
}

/// Creates the top-level symlinks and removes obsolete ones.
fn link_names(volume: &Path, files: &Files) -> Result<(), VolumeError> {
    let first_component = |path: &str| path.split('/').next().unwrap_or(path).to_owned();
    let wanted: BTreeSet<String> = files.keys().map(|path| first_component(path)).collect();
    for name in &wanted {
        let link = volume.join(name);
        let target = Path::new(DATA).join(name);
        if fs::symlink_metadata(&link).is_err() {
            symlink(&target, &link).map_err(failed("link", &link))?;
        }
    }
    for entry in fs::read_dir(volume).map_err(failed("list", volume))? {
        let entry = entry.map_err(failed("list", volume))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with("..") && !wanted.contains(&name) && entry.path().is_symlink() {
            remove_if_exists(&entry.path())?;
        }
    }
    Ok(())
}

/// Whether the directory contains exactly these files and contents.
fn holds(folder: &Path, files: &Files) -> Result<bool, VolumeError> {
    let mut found = BTreeSet::new();
    list(folder, Path::new(""), &mut found)?;
    if found.len() != files.len() || !files.keys().all(|path| found.contains(Path::new(path))) {
        return Ok(false);
    }
    for (path, file) in files {
        if !fs::read(folder.join(path)).is_ok_and(|content| content == file.content) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Adds the files in `root/subdir` to `found`, recursively, with paths relative to `root`. A missing directory counts
/// as empty.
fn list(root: &Path, subdir: &Path, found: &mut BTreeSet<PathBuf>) -> Result<(), VolumeError> {
    let directory = root.join(subdir);
    let entries = match fs::read_dir(&directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed("list", &directory)(error)),
    };
    for entry in entries {
        let entry = entry.map_err(failed("list", &directory))?;
        let path = subdir.join(entry.file_name());
        if entry.file_type().map_err(failed("inspect", &directory))?.is_dir() {
            list(root, &path, found)?;
        } else {
            found.insert(path);
        }
    }
    Ok(())
}

/// An unused name for the next data directory.
fn fresh_name(volume: &Path) -> String {
    (0_u64..)
        .map(|number| format!("..{number}"))
        .find(|name| !volume.join(name).exists())
        .unwrap_or_default()
}

fn remove_if_exists(path: &Path) -> Result<(), VolumeError> {
    fs::remove_file(path).or_else(ignore_absence).map_err(failed("remove", path))
}

fn ignore_absence(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}
