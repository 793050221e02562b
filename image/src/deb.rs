//! Debian package extractor. A package is an `ar` archive whose `data.tar.xz` member holds the files (deb(5)).
//!
//! Decompression uses statically linked liblzma, so the build needs no host tool for it. The same decoder unpacks
//! Debian's `.ko.xz` kernel modules.

use std::collections::BTreeMap;
use std::io::Read;

use crate::bytes::{self, Truncated};

/// The regular files of a package by path, without the leading `./`.
pub type Tree = BTreeMap<String, Vec<u8>>;

/// Error reading a Debian package.
#[derive(Debug, thiserror::Error)]
pub enum DebError {
    /// The file is not an `ar` archive.
    #[error("the file is not a Debian package")]
    Magic,
    /// The archive ends early.
    #[error("reading the package's members")]
    Truncated(#[from] Truncated),
    /// A member's size field is not a number.
    #[error("a member of the package has an invalid size field")]
    Size,
    /// The data archive is missing or not xz-compressed.
    #[error("the package has no data.tar.xz")]
    NoData,
    /// The data archive cannot be decompressed or read.
    #[error("unpacking the package's files")]
    Unpack(#[source] std::io::Error),
}

const MAGIC: &[u8] = b"!<arch>\n";
const HEADER_BYTES: usize = 60;

/// Files extracted from a package.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    pub files: Tree,
    /// Modification time of the newest extracted file, in Unix seconds. Debian derives it from the changelog.
    pub modified_seconds: u64,
}

/// Extracts the regular files whose path `is_wanted` accepts. Skips links and directories, which the build never needs.
pub fn files(package: &[u8], is_wanted: impl Fn(&str) -> bool) -> Result<Contents, DebError> {
    let data = find_member(package, "data.tar.xz")?;
    let mut archive = tar::Archive::new(liblzma::read::XzDecoder::new(data));
    let mut contents = Contents::default();
    for entry in archive.entries().map_err(DebError::Unpack)? {
        let mut entry = entry.map_err(DebError::Unpack)?;
        if !entry.header().entry_type().is_file() {
            continue;
        }
        let path = entry
            .path()
            .map_err(DebError::Unpack)?
            .to_string_lossy()
            .trim_start_matches("./")
            .to_owned();
        if is_wanted(&path) {
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes).map_err(DebError::Unpack)?;
            contents.files.insert(path, bytes);
            let modified = entry.header().mtime().map_err(DebError::Unpack)?;
            contents.modified_seconds = contents.modified_seconds.max(modified);
        }
    }
    Ok(contents)
}

/// Unpacks all of a package's files and links into a directory, like `dpkg-deb --extract`.
pub fn extract(package: &[u8], directory: &std::path::Path) -> Result<(), DebError> {
    let data = liblzma::read::XzDecoder::new(find_member(package, "data.tar.xz")?);
    tar::Archive::new(data).unpack(directory).map_err(DebError::Unpack)
}

/// Decompresses an `.xz` file.
pub fn unxz(compressed: &[u8]) -> Result<Vec<u8>, DebError> {
    let mut bytes = Vec::new();
    liblzma::read::XzDecoder::new(compressed).read_to_end(&mut bytes).map_err(DebError::Unpack)?;
    Ok(bytes)
}

/// Finds a member of the `ar` archive. Each member is a 60-byte header with name and decimal size, followed by data
/// padded to an even length.
fn find_member<'a>(package: &'a [u8], name: &str) -> Result<&'a [u8], DebError> {
    if !package.starts_with(MAGIC) {
        return Err(DebError::Magic);
    }
    let mut offset = MAGIC.len();
    while offset < package.len() {
        let header = bytes::slice(package, offset, HEADER_BYTES)?;
        let text = |from, length| {
            bytes::slice(header, from, length)
                .map(|field| String::from_utf8_lossy(field).into_owned())
        };
        let size: usize = text(48, 10)?.trim().parse().map_err(|_| DebError::Size)?;
        let data = bytes::slice(package, offset + HEADER_BYTES, size)?;
        if text(0, 16)?.trim_end().trim_end_matches('/') == name {
            return Ok(data);
        }
        offset += HEADER_BYTES + bytes::align(size, 2);
    }
    Err(DebError::NoData)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io::Write;

    use super::*;

    pub(crate) fn package(tree: &[(&str, &[u8])]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (path, bytes) in tree {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o644);
            builder.append_data(&mut header, format!("./{path}"), *bytes).expect("a member");
        }
        let tar = builder.into_inner().expect("a tar");
        let mut encoder = liblzma::write::XzEncoder::new(Vec::new(), 1);
        encoder.write_all(&tar).expect("compresses");
        let data = encoder.finish().expect("compresses");
        let mut deb = MAGIC.to_vec();
        for (name, bytes) in [
            ("debian-binary", b"2.0\n".as_slice()),
            ("control.tar.xz", b"odd"),
            ("data.tar.xz", &data),
        ] {
            deb.extend(
                format!("{name:<16}{:<12}{:<6}{:<6}{:<8}{:<10}`\n", 0, 0, 0, 100_644, bytes.len())
                    .as_bytes(),
            );
            deb.extend(bytes);
            deb.resize(bytes::align(deb.len(), 2), b'\n');
        }
        deb
    }

    #[test]
    fn extraction_returns_only_selected_files() {
        let deb = package(&[("boot/vmlinuz", b"kernel"), ("usr/share/doc/x", b"text")]);
        let tree = files(&deb, |path| path.starts_with("boot/")).expect("a package").files;
        assert_eq!(
            tree.into_iter().collect::<Vec<_>>(),
            [("boot/vmlinuz".to_owned(), b"kernel".to_vec())]
        );
    }

    #[test]
    fn packages_are_unpacked_over_each_other() {
        let directory = tempfile::tempdir().expect("a directory");
        for files in [[("bin/a", &b"old"[..]), ("bin/b", b"b")], [("bin/a", b"a"), ("c", b"c")]] {
            extract(&package(&files), directory.path()).expect("unpacked");
        }
        let read = |path| std::fs::read_to_string(directory.path().join(path)).expect("a file");
        assert_eq!(["bin/a", "bin/b", "c"].map(read), ["a", "b", "c"]);
    }

    #[test]
    fn truncated_package_is_rejected() {
        let deb = package(&[("boot/vmlinuz", b"kernel")]);
        let cut = deb.get(..deb.len() / 2).expect("half");
        assert!(files(cut, |_| true).is_err());
        assert!(matches!(files(b"PK", |_| true), Err(DebError::Magic)));
    }
}
