//! Writes the stream of a path in an ext4 image, without a kernel (Linux, Documentation/filesystems/ext4).
//!
//! It reads what the volume templates use: extents, 64-bit descriptors and `meta_bg`, which the maintained libraries
//! lack. It refuses other incompatible features, and leaves out extended attributes. The image is not trusted.

mod file_system;
mod journal;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Component, Path};

use crate::FilesError;
use crate::stream::{Message, Name, Sender, WINDOW_BYTES};
use file_system::{BLOCK_BYTES, FileSystem, Inode, Kind, ROOT};

/// The kernel's limits for a path, and for the symbolic links in it.
const PATH_BYTES_MAX: usize = 4096;
const LINKS_MAX: u32 = 40;

/// Random access to a volume.
pub trait Image {
    fn read_at(&mut self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

/// Writes the stream of the file or directory at `path`, as it is once the journal has been replayed.
pub fn pack(image: &mut dyn Image, path: &Path, output: impl Write) -> Result<(), FilesError> {
    let describe = |error| FilesError::Read(path.to_owned(), error);
    let mut files = FileSystem::open(image).map_err(describe)?;
    let mut chain = Vec::new();
    resolve(&mut files, &mut chain, path, &mut { LINKS_MAX }).map_err(describe)?;
    let number = chain.last().copied().unwrap_or(ROOT);
    let is_directory = files.read_inode(number).map_err(describe)?.kind == Kind::Directory;
    let name = path.file_name().filter(|_| !is_directory);
    let mut packer = ImagePacker {
        files,
        sender: Sender(output),
        links: BTreeMap::new(),
        directories: BTreeSet::new(),
    };
    packer.add_tree(number, name.map_or(Path::new("."), Path::new))?;
    packer.sender.finish()
}

/// Follows a path from the end of `chain`, which has the inodes below the root that lead to the current one.
fn resolve(
    files: &mut FileSystem<'_>,
    chain: &mut Vec<u32>,
    path: &Path,
    links_left: &mut u32,
) -> io::Result<()> {
    for part in path.components() {
        let name = match part {
            Component::Normal(name) => name,
            Component::RootDir => {
                chain.clear();
                continue;
            }
            Component::ParentDir => {
                chain.pop();
                continue;
            }
            Component::CurDir | Component::Prefix(_) => continue,
        };
        let directory = files.read_inode(chain.last().copied().unwrap_or(ROOT))?;
        let number = files.list(&directory)?.remove(name).ok_or(rustix::io::Errno::NOENT)?;
        let inode = files.read_inode(number)?;
        if inode.kind == Kind::SymbolicLink {
            *links_left = links_left.checked_sub(1).ok_or(rustix::io::Errno::LOOP)?;
            let target = OsString::from_vec(files.read_link(&inode)?);
            resolve(files, chain, Path::new(&target), links_left)?;
        } else {
            chain.push(number);
        }
    }
    Ok(())
}

struct ImagePacker<'a, W> {
    files: FileSystem<'a>,
    sender: Sender<W>,
    /// The first path of each file that has several.
    links: BTreeMap<u32, Name>,
    /// A damaged file system may reach a directory twice.
    directories: BTreeSet<u32>,
}

impl<W: Write> ImagePacker<'_, W> {
    fn add_tree(&mut self, number: u32, path: &Path) -> Result<(), FilesError> {
        let describe = |error| FilesError::Read(path.to_owned(), error);
        if let Some(first) = self.links.get(&number) {
            return self.sender.send(&Message::HardLink(path.into(), first.clone()));
        }
        let inode = self.files.read_inode(number).map_err(describe)?;
        match inode.kind {
            Kind::Directory => self.add_directory(number, &inode, path)?,
            Kind::File => self.add_file(&inode, path)?,
            Kind::SymbolicLink => {
                let target = OsString::from_vec(self.files.read_link(&inode).map_err(describe)?);
                self.sender.send(&Message::SymbolicLink(path.into(), target.into()))?;
            }
            Kind::Special { mode, device } => {
                self.sender.send(&Message::Special { path: path.into(), mode, device })?;
            }
        }
        if inode.kind != Kind::Directory && inode.links > 1 {
            self.links.insert(number, path.into());
        }
        self.sender.send(&Message::Attributes(path.into(), inode.attributes))
    }

    fn add_directory(&mut self, number: u32, inode: &Inode, path: &Path) -> Result<(), FilesError> {
        let describe = |error| FilesError::Read(path.to_owned(), error);
        if !self.directories.insert(number) || path.as_os_str().len() > PATH_BYTES_MAX {
            return Err(describe(file_system::report_damage()));
        }
        let mut entries = self.files.list(inode).map_err(describe)?;
        let recovered = OsStr::new("lost+found");
        if number == ROOT
            && let Some(number) = entries.get(recovered)
            && self
                .files
                .read_inode(*number)
                .and_then(|it| self.files.list(&it))
                .is_ok_and(|it| it.is_empty())
        {
            entries.remove(recovered);
        }
        self.sender.send(&Message::Directory(path.into()))?;
        entries.into_iter().try_for_each(|(name, number)| self.add_tree(number, &path.join(name)))
    }

    fn add_file(&mut self, inode: &Inode, path: &Path) -> Result<(), FilesError> {
        let describe = |error| FilesError::Read(path.to_owned(), error);
        let extents = self.files.list_extents(inode).map_err(describe)?;
        self.sender.send(&Message::File(path.into(), inode.size))?;
        for extent in extents {
            let start = extent.logical * BLOCK_BYTES;
            let bytes = (extent.count * BLOCK_BYTES).min(inode.size.saturating_sub(start));
            for done in (0..bytes).step_by(WINDOW_BYTES) {
                let length = (bytes - done).min(WINDOW_BYTES as u64);
                let first = extent.physical + done / BLOCK_BYTES;
                let data = self
                    .files
                    .read_blocks(first, length.div_ceil(BLOCK_BYTES))
                    .map_err(describe)?;
                self.sender.send_data(start + done, &data[..length as usize])?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
