//! The directory that a layer is unpacked into.
//!
//! Every entry is created relative to a parent that was opened with `RESOLVE_BENEATH | RESOLVE_NO_SYMLINKS`, so no
//! write can leave the directory. Symbolic links are resolved beforehand by [`MergedView`]. All paths are relative and
//! contain neither `.` nor `..`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, Timestamps, XattrFlags, fchmod, fsetxattr, futimens,
    linkat, mkdirat, openat, symlinkat, unlinkat,
};
use rustix::io::Errno;

use super::attributes::{Attributes, clear_xattrs};
use super::linux::{mknodat, open_beneath, syncfs};
use super::merged_view::{MergedView, Node, OPAQUE, VisibleFile};

/// The mode of a directory that no layer lists.
const DIRECTORY_MODE: u32 = 0o755;
const SET_GROUP_ID: u32 = 0o2000;
/// Limits what hard links, which take no space in the archive, may copy from lower layers.
const COPIED_BYTES_MAX: u64 = 4 << 30;

pub(super) struct Tree {
    target: PathBuf,
    root: File,
    merged: MergedView,
    /// The times of directories are set last, because creating an entry changes the time of its parent.
    times: BTreeMap<PathBuf, Timestamps>,
    /// Whiteouts, and directories that the archive has not listed.
    unlisted: BTreeSet<PathBuf>,
    /// Skipped device nodes. Hard links to them are skipped too.
    devices: BTreeSet<PathBuf>,
    copied_bytes: u64,
}

/// The location of an entry, after its parent has been resolved.
struct Location<'a> {
    parent: File,
    name: &'a OsStr,
    path: PathBuf,
}

impl Tree {
    /// Opens the empty directory `target`. `lower` is top first.
    pub(super) fn open(target: &Path, lower: &[PathBuf]) -> io::Result<Self> {
        Ok(Self {
            target: target.to_owned(),
            root: File::open(target)?,
            merged: MergedView::new(target, lower),
            times: BTreeMap::new(),
            unlisted: BTreeSet::new(),
            devices: BTreeSet::new(),
            copied_bytes: 0,
        })
    }

    /// Creates an empty regular file.
    pub(super) fn file(&mut self, path: &Path) -> io::Result<File> {
        let location = self.vacate(path)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        Ok(openat(&location.parent, location.name, flags, Mode::RUSR)?.into())
    }

    /// Creates a directory, or replaces the attributes of an existing one.
    pub(super) fn directory(&mut self, path: &Path, attributes: &Attributes) -> io::Result<()> {
        let location = self.locate(path)?;
        let directory =
            self.open_directory(&location.path).or_else(|_| self.create_directory(&location))?;
        clear_xattrs(&directory)?;
        self.unlisted.remove(&location.path);
        self.times.insert(location.path, attributes.times());
        attributes.apply(&directory)
    }

    pub(super) fn symlink(
        &mut self,
        path: &Path,
        target: &[u8],
        attributes: &Attributes,
    ) -> io::Result<()> {
        let location = self.vacate(path)?;
        symlinkat(target, &location.parent, location.name)?;
        attributes.apply_to_symlink(&location.parent, location.name)
    }

    /// Links to a file of this layer or of a lower one. The file keeps its attributes: other images may share it.
    pub(super) fn hardlink(&mut self, path: &Path, target: &Path) -> io::Result<()> {
        let location = self.locate(path)?;
        if self.lookup(target)?.path == location.path {
            return Ok(());
        }
        self.remove(&location)?;
        // Looked up again, because the removal may have changed what the path refers to.
        let source = self.lookup(target)?;
        let problem = match source.file {
            Some(file) if file.metadata.is_dir() => "is a directory",
            Some(file) => {
                if file.is_lower {
                    self.copy_up(&source.path, &file)?;
                    // The new name may be one of those that were copied.
                    self.remove(&location)?;
                }
                return Ok(linkat(
                    CWD,
                    self.target.join(&source.path),
                    &location.parent,
                    location.name,
                    AtFlags::empty(),
                )?);
            }
            None if self.devices.contains(&source.path) => return self.skip_device(&location.path),
            None => "is in neither this layer nor a lower one",
        };
        Err(io::Error::other(format!("hard link target {target:?} {problem}")))
    }

    /// Copies a file of a lower layer into this one, with all its names. Lower layers are read-only.
    fn copy_up(&mut self, path: &Path, lower: &VisibleFile) -> io::Result<()> {
        self.copied_bytes = self.copied_bytes.saturating_add(lower.metadata.len());
        if self.copied_bytes > COPIED_BYTES_MAX {
            return Err(io::Error::other(format!(
                "hard links to lower layers exceed {COPIED_BYTES_MAX} bytes"
            )));
        }
        if lower.metadata.is_file() {
            let mut original = File::open(&lower.host_path)?;
            let mut copy = self.file(path)?;
            io::copy(&mut original, &mut copy)?;
            Attributes::read(&original)?.apply(&copy)?;
        } else if lower.metadata.is_symlink() {
            let target = fs::read_link(&lower.host_path)?;
            self.symlink(
                path,
                target.as_os_str().as_encoded_bytes(),
                &Attributes::from_metadata(&lower.metadata),
            )?;
        } else {
            self.fifo(path, &Attributes::from_metadata(&lower.metadata))?;
        }
        // A later whiteout still removes the file.
        self.unlisted.insert(path.to_owned());
        for name in self.merged.find_lower_names(lower)? {
            let location = self.vacate(&name)?;
            linkat(CWD, self.target.join(path), &location.parent, location.name, AtFlags::empty())?;
            self.unlisted.insert(location.path);
        }
        Ok(())
    }

    pub(super) fn fifo(&mut self, path: &Path, attributes: &Attributes) -> io::Result<()> {
        let location = self.vacate(path)?;
        mknodat(&location.parent, location.name, FileType::Fifo, Mode::RUSR, 0)?;
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        attributes.apply(&openat(&location.parent, location.name, flags, Mode::empty())?.into())
    }

    /// Removes the file that a device node would replace. For device 0:0 this is also what overlayfs would do.
    pub(super) fn skip_device(&mut self, path: &Path) -> io::Result<()> {
        let location = self.vacate(path)?;
        self.whiteout(&location.path)?;
        self.devices.insert(location.path);
        Ok(())
    }

    /// Hides everything that lower layers have in a directory.
    pub(super) fn opaque(&mut self, path: &Path) -> io::Result<()> {
        let (directory, path) = self.ensure_directory(path)?;
        if path.file_name().is_some() {
            self.unlisted.remove(&path);
            self.prune(&path)?;
            return set_opaque(&directory);
        }
        // overlayfs ignores the attribute on the root of a layer.
        self.merged.lower_names()?.iter().try_for_each(|name| self.whiteout(Path::new(name)))
    }

    /// Hides a path of the lower layers. Entries of this layer stay.
    pub(super) fn whiteout(&mut self, path: &Path) -> io::Result<()> {
        let path = self.lookup(path)?.path;
        self.prune(&path)?;
        let Some(file) = self.lookup(&path)?.file else { return Ok(()) };
        if file.is_lower {
            let location = self.locate(&path)?;
            mknodat(&location.parent, location.name, FileType::CharacterDevice, Mode::empty(), 0)?;
            self.unlisted.insert(location.path);
        } else if file.metadata.is_dir() {
            set_opaque(&self.open_directory(&path)?)?;
        }
        Ok(())
    }

    /// Completes the layer and makes it durable. Returns whether its content depends on the lower layers.
    pub(super) fn finish(self) -> io::Result<bool> {
        for (path, times) in &self.times {
            // A later entry may have replaced the directory.
            if let Ok(directory) = self.open_directory(path) {
                futimens(&directory, times)?;
            }
        }
        // One call for the file system costs less than one for each of thousands of files.
        syncfs(&self.root)?;
        self.root.sync_all()?;
        Ok(self.merged.depends_on_lower)
    }

    /// Removes the whiteouts in a subtree that is about to be hidden, and the directories that were created only to
    /// hold them. Below an opaque directory, overlayfs would list a whiteout as an entry that cannot be opened.
    fn prune(&mut self, subtree: &Path) -> io::Result<()> {
        let following = self.unlisted.range(subtree.to_owned()..);
        let paths: Vec<_> =
            following.take_while(|path| path.starts_with(subtree)).cloned().collect();
        for path in paths.iter().rev() {
            self.unlisted.remove(path);
            let (parent, name) = split(path)?;
            // A later entry may have replaced the parent.
            let Ok(parent) = self.open_directory(parent) else { continue };
            match unlinkat(&parent, name, AtFlags::REMOVEDIR) {
                Err(Errno::NOTDIR) => unlinkat(&parent, name, AtFlags::empty())?,
                Err(Errno::NOENT | Errno::NOTEMPTY) => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Looks a path up in the merged tree, without following its last component.
    fn lookup(&mut self, path: &Path) -> io::Result<Node> {
        let (parent, name) = split(path)?;
        let parents = self.merged.resolve(parent)?;
        self.merged.child(parents.last(), name)
    }

    fn locate<'a>(&mut self, path: &'a Path) -> io::Result<Location<'a>> {
        let (parent, name) = split(path)?;
        let (parent, resolved) = self.ensure_directory(parent)?;
        Ok(Location { parent, name, path: resolved.join(name) })
    }

    /// Locates an entry and removes an earlier one of the same name.
    fn vacate<'a>(&mut self, path: &'a Path) -> io::Result<Location<'a>> {
        let location = self.locate(path)?;
        self.remove(&location)?;
        Ok(location)
    }

    /// Opens a directory and returns its resolved path. Missing components get the attributes that they have in lower
    /// layers.
    fn ensure_directory(&mut self, path: &Path) -> io::Result<(File, PathBuf)> {
        if let Ok(directory) = self.open_directory(path) {
            return Ok((directory, path.to_owned()));
        }
        let mut resolved = PathBuf::new();
        for Node { path, file, .. } in self.merged.resolve(path)? {
            if file.as_ref().is_none_or(|file| file.is_lower) {
                let parent = self.open_directory(&resolved)?;
                let (_, name) = split(&path)?;
                let created =
                    self.create_directory(&Location { parent, name, path: path.clone() })?;
                self.unlisted.insert(path.clone());
                if let Some(lower) = file.filter(|file| file.metadata.is_dir()) {
                    let attributes = Attributes::read(&File::open(lower.host_path)?)?;
                    attributes.apply(&created)?;
                    self.times.insert(path.clone(), attributes.times());
                } else {
                    let inherited = created.metadata()?.mode() & SET_GROUP_ID;
                    fchmod(&created, Mode::from_raw_mode((DIRECTORY_MODE | inherited) as _))?;
                }
            }
            resolved = path;
        }
        Ok((self.open_directory(&resolved)?, resolved))
    }

    fn open_directory(&self, path: &Path) -> io::Result<File> {
        open_beneath(&self.root, path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC)
    }

    fn create_directory(&mut self, location: &Location<'_>) -> io::Result<File> {
        let has_replaced = self.remove(location)?;
        mkdirat(&location.parent, location.name, Mode::from_raw_mode(DIRECTORY_MODE as _))?;
        let directory = self.open_directory(&location.path)?;
        if has_replaced {
            // The replaced file or whiteout hid the lower layers.
            set_opaque(&directory)?;
        }
        Ok(directory)
    }

    /// Returns whether there was something to remove.
    fn remove(&mut self, location: &Location<'_>) -> io::Result<bool> {
        self.unlisted.remove(&location.path);
        match unlinkat(&location.parent, location.name, AtFlags::empty()) {
            Err(Errno::NOENT) => return Ok(false),
            Err(Errno::ISDIR) => fs::remove_dir_all(self.target.join(&location.path))?,
            result => result?,
        }
        Ok(true)
    }
}

fn split(path: &Path) -> io::Result<(&Path, &OsStr)> {
    path.parent().zip(path.file_name()).ok_or_else(|| Errno::ISDIR.into())
}

fn set_opaque(directory: &File) -> io::Result<()> {
    Ok(fsetxattr(directory, OPAQUE, b"y", XattrFlags::empty())?)
}
