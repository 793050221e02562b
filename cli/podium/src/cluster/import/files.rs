//! `podium volume-files`: turns a directory tree into a stream and back, with owners, modes, modification times, holes,
//! hard links and extended attributes.
//!
//! Equal trees give equal streams on any file system, so a digest of the stream verifies a copy. Both ends run the same
//! program.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use rustix::fs::{AtFlags, CWD, FileType, Mode, SeekFrom, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

/// A block of zeros becomes a hole.
const BLOCK_BYTES: usize = 4096;
/// The most data in one message. Data is read in aligned windows of this size.
const WINDOW_BYTES: usize = 1 << 20;
/// The kernel's limit for the names of a file's extended attributes, and for one value.
const ATTRIBUTE_BYTES: usize = 64 << 10;
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Other attributes belong to one host or file system, or are invisible to a pod.
const COPIED_ATTRIBUTES: [&str; 3] = ["user.", "system.posix_acl_", "security.capability"];

#[derive(Debug, Args)]
pub(crate) struct FilesArgs {
    /// What to do with the current directory.
    action: Action,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Action {
    Pack,
    Unpack,
    Digest,
}

/// The paths are relative to the root.
#[derive(Serialize, Deserialize)]
enum Message {
    Directory(OsString),
    File(OsString, u64),
    /// This many bytes of the last file follow the message.
    Data {
        offset: u64,
        length: usize,
    },
    SymbolicLink(OsString, OsString),
    HardLink(OsString, OsString),
    /// A FIFO, a socket or a device.
    Special {
        path: OsString,
        mode: u32,
        device: u64,
    },
    /// It follows the contents, which would change the times and inherit a default ACL.
    Attributes(OsString, Attributes),
    End,
}

#[derive(Serialize, Deserialize)]
struct Attributes {
    user: u32,
    group: u32,
    /// A symbolic link has none.
    mode: Option<u32>,
    seconds: i64,
    nanoseconds: i64,
    extended: BTreeMap<OsString, Vec<u8>>,
}

pub(crate) fn run(arguments: &FilesArgs) -> anyhow::Result<()> {
    let root = Path::new(".");
    match arguments.action {
        Action::Pack => pack(root, BufWriter::with_capacity(WINDOW_BYTES, io::stdout().lock())),
        Action::Unpack => unpack(root, BufReader::new(io::stdin().lock())),
        Action::Digest => {
            let mut hasher = DigestWriter(blake3::Hasher::new());
            pack(root, &mut hasher)?;
            Ok(writeln!(io::stdout(), "{}", hasher.0.finalize())?)
        }
    }
}

struct DigestWriter(blake3::Hasher);

impl Write for DigestWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(super) fn pack(root: &Path, output: impl Write) -> anyhow::Result<()> {
    let mut packer = Packer { root, output, links: BTreeMap::new(), buffer: vec![0; WINDOW_BYTES] };
    packer.add_tree(Path::new("."))?;
    send(&mut packer.output, &Message::End)?;
    Ok(packer.output.flush()?)
}

struct Packer<'a, W> {
    root: &'a Path,
    output: W,
    /// The first path of each file that has several, by device and inode.
    links: BTreeMap<(u64, u64), OsString>,
    buffer: Vec<u8>,
}

impl<W: Write> Packer<'_, W> {
    fn add_tree(&mut self, path: &Path) -> anyhow::Result<()> {
        let mut children = Vec::new();
        let attributes = match self.add_entry(path, &mut children) {
            // A running application has removed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            result => result.with_context(|| format!("cannot read {}", path.display()))?,
        };
        children.sort();
        children.iter().try_for_each(|name| self.add_tree(&path.join(name)))?;
        Ok(attributes.map_or(Ok(()), |attributes| {
            send(&mut self.output, &Message::Attributes(path.into(), attributes))
        })?)
    }

    /// Sends one directory entry, fills `children` for a directory, and returns the entry's attributes. Returns `None`
    /// for a hard link to a file that was already sent.
    fn add_entry(
        &mut self,
        path: &Path,
        children: &mut Vec<OsString>,
    ) -> io::Result<Option<Attributes>> {
        let full_path = self.root.join(path);
        let metadata = fs::symlink_metadata(&full_path)?;
        let inode = (metadata.dev(), metadata.ino());
        if let Some(first) = self.links.get(&inode) {
            return send(&mut self.output, &Message::HardLink(path.into(), first.clone()))
                .map(|()| None);
        }
        let attributes =
            read_attributes(&full_path, &metadata, &mut self.buffer[..ATTRIBUTE_BYTES])?;
        if metadata.is_dir() {
            *children = fs::read_dir(&full_path)?
                .map(|entry| Ok(entry?.file_name()))
                .collect::<io::Result<_>>()?;
            send(&mut self.output, &Message::Directory(path.into()))?;
        } else if metadata.is_file() {
            let file = File::open(&full_path)?;
            send(&mut self.output, &Message::File(path.into(), metadata.len()))?;
            self.add_data(&file, metadata.len())?;
        } else if metadata.is_symlink() {
            send(
                &mut self.output,
                &Message::SymbolicLink(path.into(), fs::read_link(&full_path)?.into()),
            )?;
        } else {
            send(
                &mut self.output,
                &Message::Special {
                    path: path.into(),
                    mode: metadata.mode(),
                    device: metadata.rdev(),
                },
            )?;
        }
        if !metadata.is_dir() && metadata.nlink() > 1 {
            self.links.insert(inode, path.into());
        }
        Ok(Some(attributes))
    }

    /// Sends a file's content, except for holes and blocks of zeros.
    fn add_data(&mut self, file: &File, size: u64) -> io::Result<()> {
        let mut start = 0;
        while start < size {
            start = match rustix::fs::seek(file, SeekFrom::Data(start)) {
                Ok(offset) => offset - offset % WINDOW_BYTES as u64,
                Err(Errno::NXIO) => break,
                // The file system does not report holes.
                Err(_) => start,
            };
            let window =
                &mut self.buffer[..size.saturating_sub(start).min(WINDOW_BYTES as u64) as usize];
            match file.read_exact_at(window, start) {
                // A running application has truncated it.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
                result => result?,
            }
            let has_data: Vec<bool> = window
                .chunks(BLOCK_BYTES)
                .map(|block| block != &[0; BLOCK_BYTES][..block.len()])
                .collect();
            let mut position = 0;
            for run in has_data.chunk_by(PartialEq::eq) {
                let length = (run.len() * BLOCK_BYTES).min(window.len() - position);
                if run[0] {
                    send(
                        &mut self.output,
                        &Message::Data { offset: start + position as u64, length },
                    )?;
                    self.output.write_all(&window[position..][..length])?;
                }
                position += length;
            }
            start += WINDOW_BYTES as u64;
        }
        Ok(())
    }
}

fn send(output: &mut impl Write, message: &Message) -> io::Result<()> {
    let bytes = postcard::to_stdvec(message).map_err(io::Error::other)?;
    output.write_all(&(bytes.len() as u64).to_le_bytes())?;
    output.write_all(&bytes)
}

fn read_attributes(path: &Path, metadata: &Metadata, buffer: &mut [u8]) -> io::Result<Attributes> {
    let mut extended = BTreeMap::new();
    for name in list_attribute_names(path, buffer)? {
        let length = rustix::fs::lgetxattr(path, &name, &mut *buffer)?;
        extended.insert(name, buffer[..length].to_vec());
    }
    let mode = (!metadata.is_symlink()).then(|| metadata.mode());
    Ok(Attributes {
        user: metadata.uid(),
        group: metadata.gid(),
        mode,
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
    let names = buffer[..length].split(|byte| *byte == 0);
    Ok(names
        .filter(|name| COPIED_ATTRIBUTES.iter().any(|start| name.starts_with(start.as_bytes())))
        .map(|name| OsStr::from_bytes(name).to_owned())
        .collect())
}

/// Fills an empty directory. A stream that ends early is an error.
pub(super) fn unpack(root: &Path, input: impl Read) -> anyhow::Result<()> {
    for name in list_attribute_names(root, &mut vec![0; ATTRIBUTE_BYTES])? {
        rustix::fs::lremovexattr(root, &name)?;
    }
    let mut unpacker = Unpacker { root, input, path: PathBuf::new(), file: None };
    loop {
        match unpacker.receive()? {
            Message::End => {
                return rustix::fs::syncfs(File::open(root)?).context("cannot sync the files");
            }
            message => unpacker
                .apply(message)
                .with_context(|| format!("cannot write {}", unpacker.path.display()))?,
        }
    }
}

struct Unpacker<'a, R> {
    root: &'a Path,
    input: R,
    /// The last path and regular file of the stream.
    path: PathBuf,
    file: Option<File>,
}

impl<R: Read> Unpacker<'_, R> {
    fn receive(&mut self) -> anyhow::Result<Message> {
        let length = u64::from_le_bytes(self.read(size_of::<u64>())?[..].try_into()?);
        Ok(postcard::from_bytes(&self.read(length.try_into()?)?)?)
    }

    fn read(&mut self, length: usize) -> anyhow::Result<Vec<u8>> {
        ensure!(length <= MESSAGE_BYTES_MAX, "the stream is damaged");
        let mut bytes = vec![0; length];
        self.input.read_exact(&mut bytes).context("the stream has ended early")?;
        Ok(bytes)
    }

    fn resolve(&mut self, path: &OsStr) -> anyhow::Result<PathBuf> {
        self.path = path.into();
        ensure!(
            self.path
                .components()
                .all(|part| matches!(part, Component::CurDir | Component::Normal(_))),
            "the path leaves the volume"
        );
        Ok(self.root.join(path))
    }

    /// Performs one message of the stream on the file system.
    fn apply(&mut self, message: Message) -> anyhow::Result<()> {
        match message {
            Message::Directory(path) => fs::create_dir_all(self.resolve(&path)?)?,
            Message::File(path, size) => {
                let file = File::create_new(self.resolve(&path)?)?;
                self.file.insert(file).set_len(size)?;
            }
            Message::Data { offset, length } => {
                let data = self.read(length)?;
                self.file.as_ref().context("the stream is damaged")?.write_all_at(&data, offset)?;
            }
            Message::SymbolicLink(path, target) => {
                std::os::unix::fs::symlink(target, self.resolve(&path)?)?;
            }
            Message::HardLink(path, first) => {
                fs::hard_link(self.resolve(&first)?, self.resolve(&path)?)?;
            }
            Message::Special { path, mode, device } => rustix::fs::mknodat(
                CWD,
                self.resolve(&path)?,
                FileType::from_raw_mode(mode),
                Mode::empty(),
                device,
            )?,
            Message::Attributes(path, attributes) => {
                write_attributes(&self.resolve(&path)?, &attributes)?;
            }
            Message::End => {}
        }
        Ok(())
    }
}

/// Sets a file's owner, extended attributes, mode and times. The owner comes first, because changing it clears the
/// set-ID bits and the capabilities.
fn write_attributes(path: &Path, attributes: &Attributes) -> io::Result<()> {
    std::os::unix::fs::lchown(path, Some(attributes.user), Some(attributes.group))?;
    for (name, value) in &attributes.extended {
        rustix::fs::lsetxattr(path, name, value, XattrFlags::empty())?;
    }
    if let Some(mode) = attributes.mode {
        rustix::fs::chmod(path, Mode::from_raw_mode(mode))?;
    }
    let time = Timespec { tv_sec: attributes.seconds, tv_nsec: attributes.nanoseconds };
    Ok(rustix::fs::utimensat(
        CWD,
        path,
        &Timestamps { last_access: time, last_modification: time },
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}
