//! Writes the files of a stream.
//!
//! Every path is opened from the target directory, one name at a time and without following symbolic links. A file gets
//! its name only when it is complete, and then replaces one that has the name. Nothing else is deleted.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;
use std::str::FromStr;

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, RawMode, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;

use crate::FilesError;
use crate::pack::is_copied;
use crate::stream::{Attributes, Message, Receiver};

/// The name of the file that is being written, in its directory.
const PARTIAL: &str = ".podium-partial";
/// The file that marks a target which an unfinished copy has created.
const UNFINISHED: &str = ".podium-unfinished";
const DIRECTORY_FLAGS: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// `UID:GID`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub user: u32,
    pub group: u32,
}

#[derive(Debug, thiserror::Error)]
#[error("expected UID:GID in numbers, such as 1000:1000")]
pub struct InvalidOwner;

impl FromStr for Owner {
    type Err = InvalidOwner;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (user, group) = text.split_once(':').unwrap_or((text, text));
        let parse = |id: &str| id.parse::<u32>().ok().filter(|id| i32::try_from(*id).is_ok());
        let (user, group) = parse(user).zip(parse(group)).ok_or(InvalidOwner)?;
        Ok(Self { user, group })
    }
}

/// Whether the target directory gets the owner, the mode and the times of the source directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Root {
    /// Only if the copy creates it.
    #[default]
    IfNew,
    /// The same, but only its owner may write to it. That suits the root of a volume, which everyone may write to.
    PrivateIfNew,
    Always,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct UnpackOptions {
    /// Replaces the owners in the stream.
    pub owner: Option<Owner>,
    pub root: Root,
    /// A regular file that replaces another gets the owner and the mode of that, as after an edit in place.
    pub inherits_permissions: bool,
}

/// What a copy has written.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// All entries other than directories.
    pub files: u64,
    /// The entries that belong to the current user, who may not give them to their owners.
    pub other_owners: u64,
    /// The special files, extended attributes and times that the user or the file system could not store.
    pub omissions: u64,
}

/// Writes the contents of a directory into `target`, or a single file to that path or into that directory.
pub fn unpack(
    target: &Path,
    input: impl Read,
    options: UnpackOptions,
) -> Result<Summary, FilesError> {
    let mut receiver = Receiver::new(input);
    let mut message = receiver.receive()?;
    let describe = |error| FilesError::Write(target.to_owned(), error);
    let is_tree = matches!(message, Message::Directory(_));
    let mut unpacker = Unpacker::open(target, is_tree, options).map_err(describe)?;
    while !matches!(message, Message::End) {
        let result = match message {
            Message::Data { offset, length } => unpacker.write(offset, receiver.read(length)?),
            message => unpacker.apply(message),
        };
        result.map_err(|error| FilesError::Write(unpacker.locate(target), error))?;
        message = receiver.receive()?;
    }
    if unpacker.file.is_some() {
        return Err(FilesError::Damaged);
    }
    unpacker.finish().map_err(describe)?;
    Ok(std::mem::take(&mut unpacker.summary))
}

struct Unpacker {
    root: Rc<OwnedFd>,
    /// The name that a single file gets, if not its own.
    new_name: Option<OsString>,
    /// The mode bits that the root may get from the source directory. `None` if it keeps all its attributes.
    root_mask: Option<u32>,
    root_attributes: Option<Attributes>,
    owner: Option<Owner>,
    inherits_permissions: bool,
    /// The directory that was opened last.
    parent: (PathBuf, Rc<OwnedFd>),
    /// The last path of the stream.
    path: PathBuf,
    /// The regular file that is being written, its size and its directory.
    file: Option<(File, u64, Rc<OwnedFd>)>,
    summary: Summary,
}

/// An incomplete file would fill the volume.
impl Drop for Unpacker {
    fn drop(&mut self) {
        if let Some((_, _, parent)) = &self.file {
            // The error that has stopped the copy matters more.
            let _ = remove(parent, PARTIAL);
        }
    }
}

impl Unpacker {
    fn open(
        target: &Path,
        is_tree: bool,
        UnpackOptions { owner, root: policy, inherits_permissions }: UnpackOptions,
    ) -> io::Result<Self> {
        let is_directory =
            is_tree || target.is_dir() || target.as_os_str().as_bytes().ends_with(b"/");
        let new_name = target.file_name().filter(|_| !is_directory);
        let directory =
            if new_name.is_some() { target.with_file_name(".") } else { target.to_owned() };
        let is_created = create_directories(directory.components().as_path(), owner)?;
        let root = Rc::new(OwnedFd::from(File::open(&directory)?));
        if is_tree && is_created {
            create_file(&root, UNFINISHED)?;
            // The source directory may be all that protects the files.
            let _ = rustix::fs::fchmod(&root, Mode::RWXU);
        }
        let is_new = fs::symlink_metadata(directory.join(UNFINISHED)).is_ok();
        let root_mask = match policy {
            Root::IfNew => is_new.then_some(!0),
            Root::PrivateIfNew => is_new.then_some(!0o022),
            Root::Always => Some(!0),
        };
        Ok(Self {
            parent: (PathBuf::new(), Rc::clone(&root)),
            root,
            new_name: new_name.map(OsStr::to_owned),
            root_mask,
            root_attributes: None,
            owner,
            inherits_permissions,
            path: PathBuf::new(),
            file: None,
            summary: Summary::default(),
        })
    }

    /// Returns where the last entry is written.
    fn locate(&self, target: &Path) -> PathBuf {
        if self.new_name.is_some() { target.to_owned() } else { target.join(&self.path) }
    }

    /// Opens the directory that has a path's last name, and returns it with that name. The root has none.
    fn resolve(&mut self, path: &OsStr) -> io::Result<Option<(Rc<OwnedFd>, OsString)>> {
        let parts = Path::new(path).components().filter(|part| *part != Component::CurDir);
        self.path = parts.collect();
        if !self.path.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(io::Error::other("the path leaves the target directory"));
        }
        let Some((parent, name)) = self.path.parent().zip(self.path.file_name()) else {
            return Ok(None);
        };
        if let Some(new_name) = &self.new_name {
            return Ok(Some((Rc::clone(&self.root), new_name.clone())));
        }
        if self.parent.0 != parent {
            let mut directory = Rc::clone(&self.root);
            for name in parent {
                directory =
                    rustix::fs::openat(&directory, name, DIRECTORY_FLAGS, Mode::empty())?.into();
            }
            self.parent = (parent.to_owned(), directory);
        }
        Ok(Some((Rc::clone(&self.parent.1), name.to_owned())))
    }

    /// Resolves the path of an entry other than a directory, and counts it.
    fn resolve_file(&mut self, path: &OsStr) -> io::Result<(Rc<OwnedFd>, OsString)> {
        self.summary.files += 1;
        self.resolve(path)?.ok_or_else(|| Errno::ISDIR.into())
    }

    fn apply(&mut self, message: Message) -> io::Result<()> {
        if self.file.is_some() && !matches!(message, Message::Attributes(..)) {
            return Err(io::Error::other(FilesError::Damaged));
        }
        match message {
            Message::Directory(path) => match self.resolve(&path)? {
                Some((parent, name)) => create_directory(&parent, &name),
                None => Ok(()),
            },
            Message::File(path, size) => {
                let (parent, _) = self.resolve_file(&path)?;
                self.file = Some((create_file(&parent, PARTIAL)?, size, parent));
                Ok(())
            }
            Message::SymbolicLink(path, target) => {
                let (parent, name) = self.resolve_file(&path)?;
                replace(&parent, &name, || rustix::fs::symlinkat(&*target, &parent, PARTIAL))
            }
            Message::HardLink(path, first) => {
                let (first_parent, first) = self.resolve(&first)?.ok_or(Errno::ISDIR)?;
                let (parent, name) = self.resolve_file(&path)?;
                let link = || {
                    rustix::fs::linkat(&first_parent, &first, &parent, PARTIAL, AtFlags::empty())
                };
                replace(&parent, &name, link)
            }
            Message::Special { path, mode, device } => {
                let (parent, name) = self.resolve_file(&path)?;
                let result = replace(&parent, &name, || create_special(&parent, mode, device));
                self.allow_omission(result)
            }
            Message::Attributes(path, attributes) => self.complete(&path, attributes),
            Message::Data { .. } | Message::End => Ok(()),
        }
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let (file, ..) = self.file.as_ref().ok_or_else(|| io::Error::other(FilesError::Damaged))?;
        file.write_all_at(data, offset)
    }

    /// Sets the attributes of an entry, and gives a regular file its name.
    fn complete(&mut self, path: &OsStr, mut attributes: Attributes) -> io::Result<()> {
        let Some((parent, name)) = self.resolve(path)? else {
            self.root_attributes = Some(attributes);
            return Ok(());
        };
        if self.inherits_permissions && self.file.is_some() {
            inherit_permissions(&parent, &name, &mut attributes)?;
        }
        let attributes = &attributes;
        if let Some((file, size, directory)) = self.file.take() {
            let result = file
                .set_len(size)
                .and_then(|()| self.set_attributes(&file.into(), attributes))
                .and_then(|()| Ok(rustix::fs::renameat(&directory, PARTIAL, &parent, &name)?));
            return result.or_else(|error| remove(&directory, PARTIAL).and(Err(error)));
        }
        let status = match rustix::fs::statat(&parent, &name, AtFlags::SYMLINK_NOFOLLOW) {
            // It is a special file that was omitted.
            Err(Errno::NOENT) => return Ok(()),
            result => result?,
        };
        match FileType::from_raw_mode(status.st_mode) {
            FileType::Directory => {
                let directory = rustix::fs::openat(&parent, &name, DIRECTORY_FLAGS, Mode::empty())?;
                self.set_attributes(&directory, attributes)
            }
            // It was there before, and may have another name outside the target.
            FileType::RegularFile => Ok(()),
            kind => {
                let (user, group) = self.choose_owner(attributes)?;
                let flags = AtFlags::SYMLINK_NOFOLLOW;
                self.keep_owner(rustix::fs::chownat(
                    &parent,
                    &name,
                    Some(user),
                    Some(group),
                    flags,
                ))?;
                if let Some(mode) = attributes.mode.filter(|_| kind != FileType::Symlink) {
                    rustix::fs::chmodat(&parent, &name, to_mode(mode), AtFlags::empty())?;
                }
                Ok(rustix::fs::utimensat(&parent, &name, &to_times(attributes), flags)?)
            }
        }
    }

    fn finish(&mut self) -> io::Result<()> {
        if let Some((mut attributes, mask)) = self.root_attributes.take().zip(self.root_mask) {
            attributes.mode = attributes.mode.map(|mode| mode & mask);
            remove(&self.root, UNFINISHED)?;
            self.set_attributes(&Rc::clone(&self.root), &attributes)?;
        }
        sync(&self.root)
    }

    /// The owner comes first, because changing it clears the set-ID bits and the capabilities.
    fn set_attributes(&mut self, file: &OwnedFd, attributes: &Attributes) -> io::Result<()> {
        let (user, group) = self.choose_owner(attributes)?;
        let has_owner = self.keep_owner(rustix::fs::fchown(file, Some(user), Some(group)))?;
        for (name, value) in attributes.extended.iter().filter(|(name, _)| is_copied(name)) {
            let result = rustix::fs::fsetxattr(file, &**name, value, XattrFlags::empty());
            self.allow_omission(result.map_err(io::Error::from))?;
        }
        if let Some(mut mode) = attributes.mode.map(to_mode) {
            // A program must not gain the rights of another owner than its own.
            if !has_owner || self.owner.is_some() {
                mode.remove(Mode::SUID | Mode::SGID);
            }
            self.allow_omission(rustix::fs::fchmod(file, mode).map_err(io::Error::from))?;
        }
        self.allow_omission(
            rustix::fs::futimens(file, &to_times(attributes)).map_err(io::Error::from),
        )
    }

    fn choose_owner(&self, attributes: &Attributes) -> io::Result<(Uid, Gid)> {
        let Owner { user, group } =
            self.owner.unwrap_or(Owner { user: attributes.user, group: attributes.group });
        // That ID would mean "unchanged".
        if [user, group].contains(&u32::MAX) {
            return Err(Errno::INVAL.into());
        }
        Ok((Uid::from_raw(user), Gid::from_raw(group)))
    }

    /// Returns whether a change of the owner has succeeded. Only root may make one.
    fn keep_owner(&mut self, result: rustix::io::Result<()>) -> io::Result<bool> {
        match result {
            Ok(()) => Ok(true),
            Err(Errno::PERM) => {
                self.summary.other_owners += 1;
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn allow_omission(&mut self, result: io::Result<()>) -> io::Result<()> {
        let code = result.as_ref().err().and_then(Errno::from_io_error);
        if matches!(code, Some(Errno::PERM | Errno::NOTSUP)) {
            self.summary.omissions += 1;
            return Ok(());
        }
        result
    }
}

fn inherit_permissions(
    parent: &OwnedFd,
    name: &OsStr,
    attributes: &mut Attributes,
) -> io::Result<()> {
    let status = match rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => return Ok(()),
        result => result?,
    };
    if FileType::from_raw_mode(status.st_mode) == FileType::RegularFile {
        // New content does not get the set-ID bits. The type of a raw mode differs between platforms.
        let mode = u64::from(status.st_mode & 0o777).try_into().ok();
        (attributes.user, attributes.group, attributes.mode) = (status.st_uid, status.st_gid, mode);
    }
    Ok(())
}

/// Creates a directory and its missing parents for `owner`. Returns whether the directory was missing.
fn create_directories(directory: &Path, owner: Option<Owner>) -> io::Result<bool> {
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
    let missing: Vec<&Path> = directory.ancestors().take_while(is_missing).collect();
    fs::create_dir_all(directory)?;
    for (path, Owner { user, group }) in missing.iter().filter_map(|path| Some((path, owner?))) {
        match std::os::unix::fs::lchown(path, Some(user), Some(group)) {
            // The summary counts the files that cannot get this owner either.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            result => result?,
        }
    }
    Ok(!missing.is_empty())
}

/// Creates a directory that its owner can fill, or prepares an existing one for that.
fn create_directory(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match rustix::fs::mkdirat(parent, name, Mode::RWXU) {
        Err(Errno::EXIST) => {}
        result => return Ok(result?),
    }
    let status = rustix::fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    if FileType::from_raw_mode(status.st_mode) != FileType::Directory {
        return Err(Errno::NOTDIR.into());
    }
    let mode = Mode::from_raw_mode(status.st_mode);
    if !mode.contains(Mode::RWXU) {
        rustix::fs::chmodat(parent, name, mode | Mode::RWXU, AtFlags::empty())?;
    }
    Ok(())
}

fn create_file(parent: &OwnedFd, name: &str) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let create = || rustix::fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR);
    match create() {
        Err(Errno::EXIST) => remove(parent, name)?,
        result => return Ok(result?.into()),
    }
    Ok(create()?.into())
}

/// Gives the name to the entry that `create` makes under [`PARTIAL`].
fn replace(
    parent: &OwnedFd,
    name: &OsStr,
    create: impl FnOnce() -> rustix::io::Result<()>,
) -> io::Result<()> {
    remove(parent, PARTIAL)?;
    create()?;
    rustix::fs::renameat(parent, PARTIAL, parent, name)?;
    // The rename does nothing if both names are links to one file.
    remove(parent, PARTIAL)
}

fn remove(parent: &OwnedFd, name: &str) -> io::Result<()> {
    match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::NOENT) => Ok(()),
        result => Ok(result?),
    }
}

#[cfg(target_os = "linux")]
fn create_special(parent: &OwnedFd, mode: u32, device: u64) -> rustix::io::Result<()> {
    rustix::fs::mknodat(parent, PARTIAL, FileType::from_raw_mode(mode), Mode::empty(), device)
}

#[cfg(not(target_os = "linux"))]
fn create_special(_: &OwnedFd, _: u32, _: u64) -> rustix::io::Result<()> {
    Err(Errno::NOTSUP)
}

#[cfg(target_os = "linux")]
fn sync(directory: &OwnedFd) -> io::Result<()> {
    Ok(rustix::fs::syncfs(directory)?)
}

#[cfg(not(target_os = "linux"))]
fn sync(directory: &OwnedFd) -> io::Result<()> {
    rustix::fs::sync();
    Ok(rustix::fs::fsync(directory)?)
}

/// The type of a raw mode has 16 bits on macOS.
fn to_mode(mode: u32) -> Mode {
    Mode::from_bits_truncate(mode as RawMode & 0o7777)
}

fn to_times(attributes: &Attributes) -> Timestamps {
    let time = Timespec { tv_sec: attributes.seconds, tv_nsec: attributes.nanoseconds };
    Timestamps { last_access: time, last_modification: time }
}

#[cfg(test)]
mod tests;
