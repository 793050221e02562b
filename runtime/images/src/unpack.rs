//! Layer unpacking: turns a tar archive, possibly compressed, into an overlayfs lower directory.
//!
//! A whiteout (`.wh.<name>`) becomes character device 0:0, and an opaque marker (`.wh..wh..opq`) becomes
//! `trusted.overlay.opaque=y`. Paths are resolved as if the archive were extracted in a chroot that holds the lower
//! layers.
//!
//! Archives are untrusted. No entry can write outside the directory, create a device, set an overlayfs attribute or
//! exceed the limits.
//!
//! Formats: the OCI image specification's layer format, over POSIX pax and GNU tar.

mod attributes;
#[cfg_attr(not(target_os = "linux"), path = "unpack/unsupported.rs")]
mod linux;
mod merged_view;
pub(crate) mod process;
mod stream;
mod tar;
mod tree;

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::config::Limits;
use crate::reference::Digest;
use stream::HashingReader;
use tar::{Archive, Entry, Kind};
use tree::Tree;

#[derive(Debug, Error)]
pub enum UnpackError {
    /// The archive is corrupt or has an unknown format.
    #[error("the archive is damaged: {0}")]
    Archive(String),
    /// An entry's path escapes the layer.
    #[error("{path:?} leads out of the layer")]
    Escape {
        /// The entry's path or link target.
        path: String,
    },
    /// The layer uses a compression that the OCI image specification does not define.
    #[error("the layer is compressed with {0}; only gzip and zstd are supported")]
    Compression(&'static str),
    /// The layer is larger than the limits allow.
    #[error("{0}")]
    TooLarge(String),
    /// An entry could not be created.
    #[error("cannot {action} {path:?}")]
    Io {
        action: &'static str,
        path: String,
        #[source]
        source: io::Error,
    },
    /// The download could not be read back.
    #[error("cannot read the downloaded layer")]
    Read(#[source] io::Error),
    /// One of the errors above, as the confined process reported it.
    #[error("{0}")]
    Reported(String),
    #[error("the unpack process failed")]
    Process(#[source] io::Error),
}

/// The result of unpacking a layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnpackedLayer {
    /// The digest of the uncompressed archive.
    pub(crate) diff_id: Digest,
    /// Bytes of the uncompressed archive.
    pub(crate) bytes: u64,
    /// Whether the result is valid only on top of the same lower layers.
    pub(crate) depends_on_lower: bool,
}

/// Unpacks `layer` into the empty directory `target`, on top of `lower` (top first). The caller verifies the digest and
/// removes the directory after a failure. Blocks.
pub(crate) fn unpack(
    layer: impl Read,
    compressed_bytes: u64,
    target: &Path,
    lower: &[PathBuf],
    limits: &Limits,
) -> Result<UnpackedLayer, UnpackError> {
    let uncompressed = stream::decompress(layer)?;
    let allowed_by_ratio =
        limits.ratio_from_bytes.max(compressed_bytes.saturating_mul(limits.ratio));
    let allowed = limits.layer_bytes.min(allowed_by_ratio);
    let mut archive = Archive::new(HashingReader::new(uncompressed, allowed));
    let result = extract(&mut archive, target, lower, limits);
    let source = archive.into_inner();
    if source.is_exhausted() {
        let reason = if allowed == limits.layer_bytes {
            "a layer may have"
        } else {
            "its compressed size makes believable"
        };
        return Err(UnpackError::TooLarge(format!(
            "the layer unpacks to more than the {allowed} bytes that {reason}"
        )));
    }
    let depends_on_lower = result?;
    let (diff_id, bytes) = source.finish().map_err(|error| stream::read_error(error, allowed))?;
    Ok(UnpackedLayer { diff_id, bytes, depends_on_lower })
}

/// Extracts all entries into `target`. Returns whether the result depends on the lower layers.
fn extract<R: Read>(
    archive: &mut Archive<R>,
    target: &Path,
    lower: &[PathBuf],
    limits: &Limits,
) -> Result<bool, UnpackError> {
    let mut tree = Tree::open(target, lower).map_err(io_error("open", target))?;
    let mut entries = 0_u64;
    while let Some(entry) = archive.next_entry()? {
        entries = entries.saturating_add(1);
        if entries > limits.layer_entries {
            let entries_max = limits.layer_entries;
            return Err(UnpackError::TooLarge(format!(
                "the layer has more than {entries_max} entries"
            )));
        }
        extract_entry(&mut tree, &entry, archive)?;
        archive.skip_content()?;
    }
    tree.finish().map_err(io_error("finish", target))
}

/// Creates one entry in the tree. A name with the prefix `.wh.` is a whiteout or an opaque marker.
fn extract_entry(
    tree: &mut Tree,
    entry: &Entry,
    content: &mut impl Read,
) -> Result<(), UnpackError> {
    let path = &clean(&entry.path)?;
    // As in containerd, an entry for the root directory has no effect.
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(()) };
    let result = match (name.as_bytes().strip_prefix(b".wh."), entry.kind) {
        (Some(b".wh..opq"), _) => tree.opaque(parent),
        (Some(b"" | b"." | b".."), _) => return Err(escape(&entry.path)),
        // Metadata of aufs.
        (Some(name), _) if name.starts_with(b".wh.") => Ok(()),
        (Some(name), _) => tree.whiteout(&parent.join(OsStr::from_bytes(name))),
        (None, Kind::File) => {
            let file = tree.file(path).map_err(io_error("unpack", path))?;
            write_content(content, &file, entry, path)?;
            entry.attributes.apply(&file)
        }
        (None, Kind::Directory) => tree.directory(path, &entry.attributes),
        (None, Kind::Symlink) => tree.symlink(path, &entry.link, &entry.attributes),
        (None, Kind::Hardlink) => tree.hardlink(path, &clean(&entry.link)?),
        (None, Kind::Fifo) => tree.fifo(path, &entry.attributes),
        // A container gets its own /dev.
        (None, Kind::Device) => tree.skip_device(path),
    };
    result.map_err(io_error("unpack", path))
}

/// Copies a regular file's content into its extents, and leaves holes elsewhere.
fn write_content(
    content: &mut impl Read,
    file: &File,
    entry: &Entry,
    path: &Path,
) -> Result<(), UnpackError> {
    const BUFFER_BYTES: u64 = 64 << 10;
    let mut buffer = vec![0; entry.size.min(BUFFER_BYTES) as usize];
    let mut written_to = 0;
    for extent in &entry.extents {
        for offset in extent.clone().step_by(BUFFER_BYTES as usize) {
            let chunk = &mut buffer[..extent.end.saturating_sub(offset).min(BUFFER_BYTES) as usize];
            content.read_exact(chunk).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => {
                    UnpackError::Archive(format!("it ends within {path:?}"))
                }
                _ => stream::read_error(error, 0),
            })?;
            file.write_all_at(chunk, offset).map_err(io_error("write", path))?;
            written_to = extent.end;
        }
    }
    if written_to < entry.size {
        file.set_len(entry.size).map_err(io_error("write", path))?;
    }
    Ok(())
}

/// Makes an archive path relative to the root, and removes `.` and `..` lexically.
fn clean(path: &[u8]) -> Result<PathBuf, UnpackError> {
    let mut cleaned = PathBuf::new();
    for name in path.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            // The parent of "/" is "/".
            b".." if cleaned.pop() || path.starts_with(b"/") => {}
            name if name == b".." || name.contains(&0) => return Err(escape(path)),
            name => cleaned.push(OsStr::from_bytes(name)),
        }
    }
    Ok(cleaned)
}

fn escape(path: &[u8]) -> UnpackError {
    UnpackError::Escape { path: String::from_utf8_lossy(path).into_owned() }
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> UnpackError {
    move |source| UnpackError::Io { action, path: path.display().to_string(), source }
}

#[cfg(test)]
pub(crate) mod tests;
