//! Writes the stream of a directory or a file.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, SeekFrom};
use rustix::io::Errno;

use crate::FilesError;
use crate::stream::{Attributes, Message, Name, Sender, WINDOW_BYTES};

/// The kernel's limit for the names of a file's extended attributes, and for one value.
const ATTRIBUTE_BYTES: usize = 64 << 10;
/// Other attributes belong to one host or file system, or are invisible to a pod.
const COPIED_ATTRIBUTES: [&str; 3] = ["user.", "system.posix_acl_", "security.capability"];

pub struct Packer<W> {
    sender: Sender<W>,
    /// The first path of each file that has several, by device and inode.
    links: BTreeMap<(u64, u64), Name>,
    buffer: Vec<u8>,
    skipped: Option<PathBuf>,
    /// The only entries to send, if not all.
    selected: Option<BTreeSet<PathBuf>>,
}

/// What has been read of a file before anything about it is sent.
enum Content {
    Directory(Vec<OsString>),
    File(File),
    SymbolicLink(PathBuf),
    Special,
}

impl<W: Write> Packer<W> {
    pub fn new(output: W) -> Self {
        let buffer = vec![0; WINDOW_BYTES];
        Self {
            sender: Sender(output),
            links: BTreeMap::new(),
            buffer,
            skipped: None,
            selected: None,
        }
    }

    /// Leaves out the file or directory with this full path.
    #[must_use]
    pub fn skip(self, path: PathBuf) -> Self {
        Self { skipped: Some(path), ..self }
    }

    /// Sends only these entries, by their paths from the source directory. The directories above them keep the attributes
    /// that they have in the target, unless they are selected too.
    #[must_use]
    pub fn select(self, paths: BTreeSet<PathBuf>) -> Self {
        let in_stream = paths.into_iter().map(|path| Path::new(".").join(path));
        Self { selected: Some(in_stream.collect()), ..self }
    }

    /// Writes the whole stream. Only `source` itself is followed if it is a symbolic link.
    pub fn pack(mut self, source: &Path) -> Result<(), FilesError> {
        let describe = |error| FilesError::Read(source.to_owned(), error);
        let resolved = fs::canonicalize(source).map_err(describe)?;
        let name = source.file_name().filter(|_| !resolved.is_dir());
        self.add_tree(&resolved, name.map_or(Path::new("."), Path::new))?;
        self.sender.finish()
    }

    /// Sends the file at `full_path`, and all below it, under the name `path`.
    fn add_tree(&mut self, full_path: &Path, path: &Path) -> Result<(), FilesError> {
        let describe = |error| FilesError::Read(full_path.to_owned(), error);
        let metadata = fs::symlink_metadata(full_path).map_err(describe)?;
        let inode = (metadata.dev(), metadata.ino());
        if let Some(first) = self.links.get(&inode) {
            return self.sender.send(&Message::HardLink(path.into(), first.clone()));
        }
        let buffer = &mut self.buffer[..ATTRIBUTE_BYTES];
        let attributes = read_attributes(full_path, &metadata, buffer).map_err(describe)?;
        match open(full_path, &metadata).map_err(describe)? {
            Content::Directory(names) => {
                self.sender.send(&Message::Directory(path.into()))?;
                for name in names {
                    self.add_child(&full_path.join(&name), &path.join(&name))?;
                }
            }
            Content::File(file) => {
                self.sender.send(&Message::File(path.into(), metadata.len()))?;
                self.add_data(full_path, &file, metadata.len())?;
            }
            Content::SymbolicLink(target) => {
                self.sender.send(&Message::SymbolicLink(path.into(), target.into()))?;
            }
            Content::Special => {
                let (mode, device) = (metadata.mode(), metadata.rdev());
                self.sender.send(&Message::Special { path: path.into(), mode, device })?;
            }
        }
        if !metadata.is_dir() && metadata.nlink() > 1 {
            self.links.insert(inode, path.into());
        }
        let is_root = path.iter().count() == 1;
        if !is_root && self.selected.as_ref().is_some_and(|selected| !selected.contains(path)) {
            return Ok(());
        }
        self.sender.send(&Message::Attributes(path.into(), attributes))
    }

    fn add_child(&mut self, full_path: &Path, path: &Path) -> Result<(), FilesError> {
        let leads_to_selected = self.selected.as_ref().is_none_or(|selected| {
            selected.range(path.to_owned()..).next().is_some_and(|next| next.starts_with(path))
        });
        if !leads_to_selected || self.skipped.as_deref() == Some(full_path) {
            return Ok(());
        }
        match self.add_tree(full_path, path) {
            // A running application has removed it.
            Err(FilesError::Read(_, error)) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Sends a file's content, except for its holes.
    fn add_data(&mut self, full_path: &Path, file: &File, size: u64) -> Result<(), FilesError> {
        let mut start = 0;
        while start < size {
            start = match rustix::fs::seek(file, SeekFrom::Data(start)) {
                Ok(offset) => offset - offset % WINDOW_BYTES as u64,
                Err(Errno::NXIO) => break,
                // The file system does not report holes.
                Err(_) => start,
            };
            let length = size.saturating_sub(start).min(WINDOW_BYTES as u64) as usize;
            let window = &mut self.buffer[..length];
            match file.read_exact_at(window, start) {
                // A running application has truncated it.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                result => result.map_err(|error| FilesError::Read(full_path.to_owned(), error))?,
            }
            self.sender.send_data(start, window)?;
            start += WINDOW_BYTES as u64;
        }
        Ok(())
    }
}

fn open(path: &Path, metadata: &Metadata) -> io::Result<Content> {
    if metadata.is_dir() {
        let names = fs::read_dir(path)?.map(|entry| Ok(entry?.file_name()));
        let mut names = names.collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(Content::Directory(names))
    } else if metadata.is_file() {
        // It may have become a link or a FIFO meanwhile.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(Content::File(rustix::fs::open(path, flags, rustix::fs::Mode::empty())?.into()))
    } else if metadata.is_symlink() {
        fs::read_link(path).map(Content::SymbolicLink)
    } else {
        Ok(Content::Special)
    }
}

fn read_attributes(path: &Path, metadata: &Metadata, buffer: &mut [u8]) -> io::Result<Attributes> {
    let mut extended = BTreeMap::new();
    for name in list_attribute_names(path, buffer)? {
        let length = rustix::fs::lgetxattr(path, &name, &mut *buffer)?;
        extended.insert(name.into(), buffer[..length].to_vec());
    }
    Ok(Attributes {
        user: metadata.uid(),
        group: metadata.gid(),
        mode: (!metadata.is_symlink()).then(|| metadata.mode()),
        seconds: metadata.mtime(),
        nanoseconds: metadata.mtime_nsec(),
        extended,
    })
}

fn list_attribute_names(path: &Path, buffer: &mut [u8]) -> io::Result<Vec<OsString>> {
    let length = match rustix::fs::llistxattr(path, &mut *buffer) {
        Err(Errno::NOTSUP) => 0,
        result => result?,
    };
    let names = buffer[..length].split(|byte| *byte == 0).map(OsStr::from_bytes);
    Ok(names.filter(|name| is_copied(name)).map(OsStr::to_owned).collect())
}

pub(crate) fn is_copied(attribute: &OsStr) -> bool {
    COPIED_ATTRIBUTES.iter().any(|start| attribute.as_bytes().starts_with(start.as_bytes()))
}

/// Removes the extended attributes of a directory, so that new files inherit no ACL from it.
pub fn clear_attributes(directory: &Path) -> io::Result<()> {
    for name in list_attribute_names(directory, &mut vec![0; ATTRIBUTE_BYTES])? {
        rustix::fs::lremovexattr(directory, &name)?;
    }
    Ok(())
}
