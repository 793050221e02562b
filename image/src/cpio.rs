//! Reader and writer for the cpio "newc" initramfs format (the kernel's
//! Documentation/driver-api/early-userspace/buffer-format.rst).
//!
//! For reproducible output, entries are sorted by path and have timestamp 0, owner root and inode numbers starting
//! at 1. Sorting also puts each directory before its contents, as required.

use std::collections::BTreeMap;

use crate::bytes::{self, Truncated, align};

/// Error parsing a cpio archive.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NewcError {
    /// An entry header is invalid.
    #[error("invalid cpio entry header at byte {0}")]
    Entry(usize),
    #[error("reading the archive")]
    Truncated(#[from] Truncated),
    /// A file type that Podium images never contain.
    #[error("{path} has an unsupported file type (mode {mode:o})")]
    Kind {
        path: String,
        /// File type and permission bits.
        mode: u32,
    },
}

/// A file system entry in the archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Node {
    /// A directory with its permissions.
    Folder(u32),
    /// A file with its permissions and contents.
    File(u32, Vec<u8>),
    /// A symbolic link to a path.
    Link(String),
    /// A character device with its permissions and its major and minor number.
    Device(u32, u32, u32),
}

/// Archive entries by path, without a leading slash.
pub type Tree = BTreeMap<String, Node>;

const MAGIC: &[u8] = b"070701";
const TRAILER: &str = "TRAILER!!!";
/// The magic number followed by 13 eight-digit fields.
const HEADER_BYTES: usize = 110;

// The file types in an entry's mode (inode(7)).
const TYPE_MASK: u32 = 0o170_000;
const DIRECTORY: u32 = 0o040_000;
const REGULAR_FILE: u32 = 0o100_000;
const SYMLINK: u32 = 0o120_000;
const CHARACTER_DEVICE: u32 = 0o020_000;

/// The header fields that differ between entries, apart from the lengths.
#[derive(Clone, Copy)]
struct Header {
    inode: u32,
    mode: u32,
    links: u32,
    /// The numbers of a device node.
    major: u32,
    minor: u32,
}

/// Serializes a tree as a cpio archive.
///
/// The size field saturates for files of 4 GiB or more, which an initramfs cannot hold anyway.
pub fn write(tree: &Tree) -> Vec<u8> {
    let mut out = Vec::new();
    for (number, (path, node)) in tree.iter().enumerate() {
        let inode = u32::try_from(number + 1).unwrap_or(u32::MAX);
        let header = |mode: u32| Header { inode, mode, links: 1, major: 0, minor: 0 };
        let (header, data): (Header, &[u8]) = match node {
            Node::Folder(mode) => (Header { links: 2, ..header(DIRECTORY | mode) }, &[]),
            Node::File(mode, bytes) => (header(REGULAR_FILE | mode), bytes),
            Node::Link(target) => (header(SYMLINK | 0o777), target.as_bytes()),
            &Node::Device(mode, major, minor) => {
                (Header { major, minor, ..header(CHARACTER_DEVICE | mode) }, &[])
            }
        };
        write_entry(&mut out, header, path, data);
    }
    write_entry(&mut out, Header { inode: 0, mode: 0, links: 1, major: 0, minor: 0 }, TRAILER, &[]);
    // Pad to a full block: loaders that concatenate archives rely on the alignment.
    out.resize(out.len().next_multiple_of(512), 0);
    out
}

fn write_entry(out: &mut Vec<u8>, header: Header, path: &str, data: &[u8]) {
    let Header { inode, mode, links, major, minor } = header;
    let length = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX);
    // The zeros are the owner, the group, the modification time, the numbers of the containing device, and the
    // checksum.
    let fields = [
        inode,
        mode,
        0,
        0,
        links,
        0,
        length(data.len()),
        0,
        0,
        major,
        minor,
        length(path.len() + 1),
        0,
    ];
    out.extend_from_slice(MAGIC);
    for field in fields {
        out.extend_from_slice(format!("{field:08x}").as_bytes());
    }
    out.extend_from_slice(path.as_bytes());
    out.push(0);
    out.resize(out.len().next_multiple_of(4), 0);
    out.extend_from_slice(data);
    out.resize(out.len().next_multiple_of(4), 0);
}

/// Parses a cpio archive. Owners and timestamps are dropped, since [`write`] always zeroes them.
pub fn read(archive: &[u8]) -> Result<Tree, NewcError> {
    Ok(read_first(archive)?.0)
}

/// Returns the data that follows an uncompressed archive and its padding, or all of it if it does not start with one.
pub(crate) fn skip(data: &[u8]) -> Result<&[u8], NewcError> {
    let end = if data.starts_with(MAGIC) { align(read_first(data)?.1, 512) } else { 0 };
    Ok(data.get(end..).unwrap_or_default())
}

/// Parses the first of several concatenated cpio (newc) archives. Returns its tree and the offset of its end.
fn read_first(archive: &[u8]) -> Result<(Tree, usize), NewcError> {
    let mut tree = Tree::new();
    let mut offset = 0;
    loop {
        let header = bytes::slice(archive, offset, HEADER_BYTES)?;
        // After the magic number, the header consists of fields of 8 hexadecimal digits.
        let field = |index: usize| {
            let digits = header.get(MAGIC.len() + index * 8..).and_then(|rest| rest.get(..8));
            let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
            digits
                .and_then(|digits| u32::from_str_radix(digits, 16).ok())
                .ok_or(NewcError::Entry(offset))
        };
        let size = |index| field(index).map(|size| usize::try_from(size).unwrap_or(usize::MAX));
        if !header.starts_with(MAGIC) {
            return Err(NewcError::Entry(offset));
        }
        let mode = field(1)?;
        let length = size(6)?;
        let name_length = size(11)?;
        let name = bytes::slice(archive, offset + HEADER_BYTES, name_length)?;
        let path = String::from_utf8_lossy(name).trim_end_matches('\0').to_owned();
        let data_offset = align(offset + HEADER_BYTES + name_length, 4);
        let data = bytes::slice(archive, data_offset, length)?;
        if path == TRAILER {
            return Ok((tree, data_offset));
        }
        let node = match mode & TYPE_MASK {
            DIRECTORY => Node::Folder(mode & 0o7777),
            REGULAR_FILE => Node::File(mode & 0o7777, data.to_vec()),
            SYMLINK => Node::Link(String::from_utf8_lossy(data).into_owned()),
            CHARACTER_DEVICE => {
                let major = field(9)?;
                let minor = field(10)?;
                Node::Device(mode & 0o7777, major, minor)
            }
            _ => return Err(NewcError::Kind { path, mode }),
        };
        tree.insert(path, node);
        offset = align(data_offset + length, 4);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_is_readable_by_cpio() {
        let mut tree = Tree::new();
        tree.insert("dev".to_owned(), Node::Folder(0o755));
        tree.insert("init".to_owned(), Node::File(0o755, b"program".to_vec()));
        tree.insert("etc/x".to_owned(), Node::Link("../init".to_owned()));
        let archive = write(&tree);
        let mut child = std::process::Command::new("cpio")
            .args(["--list", "--verbose", "--numeric-uid-gid", "--quiet"])
            .env("TZ", "UTC")
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped())
            .spawn()
            .expect("cpio runs");
        std::io::Write::write_all(&mut child.stdin.take().expect("a pipe"), &archive)
            .expect("written");
        let listing =
            String::from_utf8(child.wait_with_output().expect("ends").stdout).expect("text");
        let lines: Vec<Vec<&str>> =
            listing.lines().map(|line| line.split_whitespace().collect()).collect();
        let ends: Vec<(&str, &str)> = lines
            .iter()
            .map(|words| {
                (
                    words.first().copied().unwrap_or_default(),
                    words.last().copied().unwrap_or_default(),
                )
            })
            .collect();
        assert_eq!(
            ends,
            [("drwxr-xr-x", "dev"), ("lrwxrwxrwx", "../init"), ("-rwxr-xr-x", "init")]
        );
    }

    #[test]
    fn archive_is_independent_of_insertion_order() {
        let nodes = [
            ("a", Node::Folder(0o755)),
            ("a/b", Node::File(0o644, vec![1])),
            ("c", Node::Device(0o600, 5, 1)),
        ];
        let forward: Tree =
            nodes.iter().map(|(path, node)| ((*path).to_owned(), node.clone())).collect();
        let backward: Tree =
            nodes.iter().rev().map(|(path, node)| ((*path).to_owned(), node.clone())).collect();
        assert_eq!(write(&forward), write(&backward));
        assert_eq!(write(&forward).len() % 512, 0);
    }

    #[test]
    fn archive_round_trips() {
        let tree: Tree = [
            ("dev", Node::Folder(0o755)),
            ("dev/console", Node::Device(0o600, 5, 1)),
            ("etc-x", Node::Link("../init".to_owned())),
            ("init", Node::File(0o755, b"program".to_vec())),
        ]
        .map(|(path, node)| (path.to_owned(), node))
        .into();
        let archive = write(&tree);
        assert_eq!(read(&archive), Ok(tree));
        assert!(matches!(read(&archive[..300]), Err(NewcError::Truncated(_))));
        assert_eq!(read(&[b'x'; 200]), Err(NewcError::Entry(0)));
    }
}
