//! Backup archive format: the objects of the [loose layout](crate::format), concatenated into one file or stream.
//!
//! ```text
//!   BEGINNING │ entry … │ end
//!   entry: u8 length of the name │ u32 length of the object, little-endian │ name │ object
//! ```
//!
//! The end marker is an entry with an empty name. Its content, if any, is the error that aborted the writer.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};

use crate::error::{BackupError, run_blocking};
use crate::format::OBJECT_BYTES_MAX;
use crate::object_store::{ListedObject, ObjectSource};

/// Magic bytes at the start of an archive.
pub const MAGIC: &[u8; 16] = b"podium backup 1\n";
/// Maximum length of the writer's error message that is reported for an aborted archive.
const REASON_BYTES_MAX: u64 = 2048;

/// Encodes an entry. Names are shorter than 100 bytes, and objects are at most [`OBJECT_BYTES_MAX`].
pub(crate) fn entry(name: &str, object: &[u8]) -> Vec<u8> {
    let length = (object.len() as u32).to_le_bytes();
    [&[name.len() as u8], &length[..], name.as_bytes(), object].concat()
}

/// Encodes the end marker. `failure` is empty for a complete archive.
#[must_use]
pub fn end(failure: &str) -> Vec<u8> {
    entry("", failure.as_bytes())
}

/// An archive file opened for reading.
#[derive(Debug)]
pub struct Archive {
    file: Arc<File>,
    index: OffsetIndex,
}

/// The byte range of an object in an archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) offset: u64,
    pub(crate) length: usize,
}

/// The extent of each object, by name.
type OffsetIndex = BTreeMap<String, Extent>;

impl Archive {
    /// Indexes the archive's objects with blocking I/O. Fails if the file is unreadable, incomplete or not an archive.
    pub fn open(mut file: File) -> Result<Self, BackupError> {
        Ok(Self { index: read_index(&mut file)?, file: Arc::new(file) })
    }
}

/// Scans a backup archive, and returns the position of each entry by name. An entry is a one-byte name length, a 32-bit
/// data length, the name and the data. An entry without a name ends the archive; its data, if any, is the reason why
/// the backup failed.
pub(crate) fn read_index(file: &mut (impl Read + Seek)) -> Result<OffsetIndex, BackupError> {
    let mut magic = [0; MAGIC.len()];
    file.rewind()?;
    read_exact(file, &mut magic)?;
    if magic != *MAGIC {
        return Err(invalid("the file has no backup header"));
    }
    let mut index = OffsetIndex::new();
    loop {
        let mut header = [0; 5];
        read_exact(file, &mut header)?;
        let [name_length, length @ ..] = header;
        let length = u32::from_le_bytes(length);
        let mut name = vec![0; name_length.into()];
        read_exact(file, &mut name)?;
        if name.is_empty() && length == 0 {
            return Ok(index);
        } else if name.is_empty() {
            let mut reason = Vec::new();
            file.by_ref().take(REASON_BYTES_MAX.min(length.into())).read_to_end(&mut reason)?;
            return Err(invalid(&String::from_utf8_lossy(&reason).replace(char::is_control, " ")));
        } else if length as usize > OBJECT_BYTES_MAX {
            return Err(invalid("an entry exceeds the size limit"));
        }
        let end = file.seek(SeekFrom::Current(length.into()))?;
        let extent =
            Extent { offset: end.saturating_sub(u64::from(length)), length: length as usize };
        index.insert(String::from_utf8_lossy(&name).into_owned(), extent);
    }
}

fn read_exact(file: &mut impl Read, buffer: &mut [u8]) -> Result<(), BackupError> {
    file.read_exact(buffer).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid("the file is truncated"),
        _ => error.into(),
    })
}

fn invalid(reason: &str) -> BackupError {
    BackupError::NoArchive(reason.to_owned())
}

impl ObjectSource for Archive {
    fn list<'a>(&'a self, prefix: &'a str) -> BoxStream<'a, Result<ListedObject, BackupError>> {
        let matching = self.index.iter().filter(move |(name, _)| name.starts_with(prefix));
        Box::pin(stream::iter(matching.map(|(name, extent)| {
            Ok(ListedObject { name: name.clone(), bytes: extent.length as u64 })
        })))
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        Box::pin(async move {
            let missing = || BackupError::Missing(name.to_owned());
            let Extent { offset, length } = *self.index.get(name).ok_or_else(missing)?;
            let file = Arc::clone(&self.file);
            run_blocking(move || {
                let mut object = vec![0; length];
                file.read_exact_at(&mut object, offset)?;
                Ok(object)
            })
            .await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_or_aborted_archive_is_rejected() {
        let read =
            |bytes: &[u8]| read_index(&mut io::Cursor::new(bytes)).map_err(|it| it.to_string());
        let whole = [&MAGIC[..], &entry("a", b"bc"), &end("")].concat();
        assert_eq!(
            read(&whole),
            Ok(OffsetIndex::from([("a".to_owned(), Extent { offset: 22, length: 2 })]))
        );
        for length in 0..whole.len() {
            assert!(read(&whole[..length]).is_err_and(|it| it.contains("truncated")), "{length}");
        }
        let given_up = [&MAGIC[..], &entry("a", b"bc"), &end("no\x1bleader")].concat();
        assert_eq!(
            read(&given_up),
            Err("invalid or incomplete backup archive: no leader".to_owned())
        );
    }
}
