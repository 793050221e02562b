//! Packs project files into a tar archive, split over Secrets, from which the node populates a volume.
//!
//! The archive has no times, so it depends only on the files' names, contents, modes and owners.

use std::io;
use std::path::{Path, PathBuf};

use podium_types::k8s::ByteString;
use podium_types::k8s::api::core::v1::Secret;
use tar::{Builder, EntryType, Header};

use super::{Context, names};
use crate::error::{Error, ErrorKind, Location};
use crate::files::{FileInfo, FileKind, Files, read_error};

/// The key of the content in a Secret or ConfigMap.
pub(super) const KEY: &str = "content";
/// The name of the only file in the archive of a single file.
pub(super) const FILE: &str = "file";
/// The most content in one object. Base64 keeps it below the limit of 1 MiB.
pub(super) const PART_BYTES: usize = 700 << 10;
/// Every voter holds the store in memory, so it suits configuration and small sites only.
const MEBIBYTES_MAX: u64 = 16;

pub(super) struct Packer<'a> {
    pub(super) files: &'a dyn Files,
    pub(super) location: &'a Location,
    /// Directories whose content is left out, because another mount hides it.
    pub(super) hidden: &'a [&'a Path],
    /// Otherwise only files that not everyone can read keep their owner, so that it does not matter who deploys.
    pub(super) keeps_owners: bool,
}

impl Packer<'_> {
    /// Returns a tar archive of the directory (without `.git`) or single file at `root`, which `info` describes.
    /// Symlinks below `root` are stored as links, and special files are skipped.
    pub(super) fn pack(&self, root: &Path, info: FileInfo) -> Result<Vec<u8>, Error> {
        if info.kind != FileKind::Directory {
            return Ok(pack_file(&self.read(root, info)?, info));
        }
        let mut archive = Builder::new(Vec::new());
        let mut pending = vec![root.to_owned()];
        while let Some(path) = pending.pop() {
            let name = Path::new(".").join(path.strip_prefix(root).unwrap_or(&path));
            let target = self.files.read_link(&path).map_err(read_error(self.location, &path))?;
            if path != root
                && let Some(target) = target
            {
                let mut header = build_header(
                    EntryType::Symlink,
                    FileInfo { mode: 0o777, uid: 0, gid: 0, ..info },
                    0,
                );
                archive
                    .append_link(&mut header, &name, target)
                    .map_err(read_error(self.location, &path))?;
                continue;
            }
            let Some(mut info) =
                self.files.info(&path).map_err(read_error(self.location, &path))?
            else {
                continue;
            };
            // The owner of a file that everyone can read is reset, so that it does not matter who deploys.
            let is_world_readable = info.mode & 0o004 != 0;
            if !self.keeps_owners && is_world_readable {
                info = FileInfo { uid: 0, gid: 0, ..info };
            }
            let (kind, content) = match info.kind {
                FileKind::Special => continue,
                FileKind::File => (EntryType::Regular, self.read(&path, info)?),
                FileKind::Directory => {
                    pending.extend(self.list(&path)?);
                    (EntryType::Directory, Vec::new())
                }
            };
            let mut header = build_header(kind, info, content.len());
            archive
                .append_data(&mut header, &name, content.as_slice())
                .map_err(read_error(self.location, &path))?;
            self.check_size(root, archive.get_ref().len() as u64)?;
        }
        archive.into_inner().map_err(read_error(self.location, root))
    }

    pub(super) fn read(&self, path: &Path, info: FileInfo) -> Result<Vec<u8>, Error> {
        if info.kind != FileKind::File {
            return Err(read_error(self.location, path)(io::Error::other(
                "it is not a regular file",
            )));
        }
        self.check_size(path, info.size_bytes)?;
        self.files.read(path).map_err(read_error(self.location, path))
    }

    /// Lists the entries to pack, last name first.
    fn list(&self, directory: &Path) -> Result<Vec<PathBuf>, Error> {
        if self.hidden.contains(&directory) {
            return Ok(Vec::new());
        }
        let mut entries =
            self.files.list(directory).map_err(read_error(self.location, directory))?;
        entries.retain(|entry| !entry.ends_with(".git"));
        entries.sort_by(|left, right| right.cmp(left));
        Ok(entries)
    }

    fn check_size(&self, path: &Path, bytes: u64) -> Result<(), Error> {
        if bytes > MEBIBYTES_MAX << 20 {
            return Err(self
                .location
                .error(ErrorKind::TooLarge { path: path.to_owned(), mebibytes: MEBIBYTES_MAX }));
        }
        Ok(())
    }
}

/// Packs one file under the name [`FILE`].
pub(super) fn pack_file(content: &[u8], info: FileInfo) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    let mut header = build_header(EntryType::Regular, info, content.len());
    archive
        .append_data(&mut header, FILE, content)
        .and_then(|()| archive.into_inner())
        .expect("a write to memory")
}

fn build_header(kind: EntryType, info: FileInfo, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(info.mode);
    header.set_uid(info.uid.into());
    header.set_gid(info.gid.into());
    header.set_mtime(0);
    header.set_size(size as u64);
    header
}

/// Splits an archive into Secrets whose names resemble `name`.
pub(super) fn split(context: &Context<'_>, name: &str, archive: &[u8]) -> Vec<Secret> {
    let prefix = names::hashed(name, archive);
    let parts = archive.chunks(PART_BYTES).enumerate();
    parts.map(|(number, part)| build_secret(context, &format!("{prefix}-{number}"), part)).collect()
}

pub(super) fn build_secret(context: &Context<'_>, name: &str, content: &[u8]) -> Secret {
    let data = Some([(KEY.to_owned(), ByteString(content.to_vec()))].into());
    Secret { metadata: context.metadata(name), immutable: Some(true), data, ..Secret::default() }
}

pub(super) fn list_names(secrets: &[Secret]) -> Vec<String> {
    secrets.iter().filter_map(|secret| secret.metadata.name.clone()).collect()
}
