//! Random access to the files of a tar archive. Entry names are never used as paths on disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Take};
use std::os::unix::fs::FileExt as _;

use super::{LoadError, invalid};

/// Maximum number of entries in an archive. An image typically has a few dozen files.
const ENTRIES_MAX: usize = 20_000;
/// The magic numbers of gzip and zstd.
const COMPRESSED: [[u8; 2]; 2] = [[0x1f, 0x8b], [0x28, 0xb5]];

pub(super) struct Archive {
    file: File,
    entries: BTreeMap<String, Entry>,
}

enum Entry {
    File {
        offset: u64,
        bytes: u64,
    },
    /// A link to another entry. Docker writes a duplicate layer as a link to `../<id>/layer.tar`.
    Link(String),
}

impl Archive {
    pub(super) fn open(file: File) -> Result<Self, LoadError> {
        match index_entries(&file) {
            Ok(entries) => Ok(Self { file, entries }),
            Err(_) if is_compressed(&file) => {
                Err(invalid("the archive is compressed; decompress it first"))
            }
            Err(error) => Err(invalid(format!("not a tar archive: {error}"))),
        }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.entries.contains_key(name)
    }

    /// Opens one file. Read it before opening the next.
    pub(super) fn file(&self, name: &str) -> Result<Take<&File>, LoadError> {
        let entry = match self.entries.get(strip_relative_prefix(name)) {
            Some(Entry::Link(target)) => self.entries.get(target),
            entry => entry,
        };
        let Some(Entry::File { offset, bytes }) = entry else {
            return Err(invalid(format!("the archive has no file {name:.200}")));
        };
        let mut file = &self.file;
        file.seek(SeekFrom::Start(*offset)).map_err(|error| invalid(format!("{name}: {error}")))?;
        Ok(file.take(*bytes))
    }

    /// Reads a file of at most `bytes_max` into memory.
    pub(super) fn read(&self, name: &str, bytes_max: usize) -> Result<Vec<u8>, LoadError> {
        let mut file = self.file(name)?;
        if file.limit() > bytes_max as u64 {
            return Err(invalid(format!("{name} has more than {bytes_max} bytes")));
        }
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(|error| invalid(format!("{name}: {error}")))?;
        Ok(bytes)
    }
}

/// Lists the files and links of a tar archive by name, without reading their content.
fn index_entries(mut file: &File) -> io::Result<BTreeMap<String, Entry>> {
    file.rewind()?;
    let mut archive = tar::Archive::new(file);
    let mut entries = BTreeMap::new();
    let decode_name =
        |bytes: &[u8]| strip_relative_prefix(&String::from_utf8_lossy(bytes)).to_owned();
    // Raw mode, because long names would be read into memory without a limit. The relevant names fit in a header.
    for (count, tar_entry) in archive.entries_with_seek()?.raw(true).enumerate() {
        if count >= ENTRIES_MAX {
            return Err(io::Error::other(format!("it has more than {ENTRIES_MAX} entries")));
        }
        let tar_entry = tar_entry?;
        let header = tar_entry.header();
        let entry = if header.entry_type().is_file() {
            Entry::File { offset: tar_entry.raw_file_position(), bytes: tar_entry.size() }
        } else if let Some(target) = header.link_name_bytes() {
            Entry::Link(decode_name(&target))
        } else {
            continue;
        };
        entries.insert(decode_name(&header.path_bytes()), entry);
    }
    Ok(entries)
}

fn strip_relative_prefix(name: &str) -> &str {
    name.trim_start_matches("../").trim_start_matches("./")
}

fn is_compressed(file: &File) -> bool {
    let mut start = [0; 2];
    file.read_exact_at(&mut start, 0).is_ok() && COMPRESSED.contains(&start)
}
