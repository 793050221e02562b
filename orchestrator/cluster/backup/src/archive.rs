//! Backup archive format: the objects of the [loose layout](crate::format), concatenated into one file or stream.
//!
//! ```text
//!   BEGINNING │ entry … │ end          entry: u8 length of the name │ u32 length of the object, little-endian │ name │ object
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
    places: OffsetIndex,
}

/// Offset and length of each object, by name.
type OffsetIndex = BTreeMap<String, (u64, usize)>;

impl Archive {
    /// Indexes the archive's objects with blocking I/O. Fails if the file is unreadable, incomplete or not an archive.
    pub fn open(mut file: File) -> Result<Self, BackupError> {
        Ok(Self { places: places(&mut file)?, file: Arc::new(file) })
    }
}

pub(crate) fn places(file: &mut (impl Read + Seek)) -> Result<OffsetIndex, BackupError> {
    let invalid = |why: &str| BackupError::NoArchive(why.to_owned());
    let short = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid("the file is truncated"),
        _ => error.into(),
    };
    let (mut beginning, mut places) = ([0; MAGIC.len()], OffsetIndex::new());
    file.rewind()?;
    file.read_exact(&mut beginning).map_err(short)?;
    if beginning != *MAGIC {
        return Err(invalid("the file has no backup header"));
    }
    loop {
        let mut head = [0; 5];
        file.read_exact(&mut head).map_err(short)?;
        let [name_bytes, length @ ..] = head;
        let (mut name, length) = (vec![0; name_bytes.into()], u32::from_le_bytes(length));
        file.read_exact(&mut name).map_err(short)?;
        if name.is_empty() && length == 0 {
            return Ok(places);
        } else if name.is_empty() {
            let mut reason = Vec::new();
            file.by_ref().take(REASON_BYTES_MAX.min(length.into())).read_to_end(&mut reason)?;
            return Err(invalid(&String::from_utf8_lossy(&reason).replace(char::is_control, " ")));
        } else if length as usize > OBJECT_BYTES_MAX {
            return Err(invalid("an entry exceeds the size limit"));
        }
        let at = file.seek(SeekFrom::Current(length.into()))?.saturating_sub(u64::from(length));
        places.insert(String::from_utf8_lossy(&name).into_owned(), (at, length as usize));
    }
}

impl ObjectSource for Archive {
    fn list<'a>(&'a self, prefix: &'a str) -> BoxStream<'a, Result<ListedObject, BackupError>> {
        let found = self.places.iter().filter(move |(name, _)| name.starts_with(prefix));
        Box::pin(stream::iter(found.map(|(name, (_, length))| {
            Ok(ListedObject { name: name.clone(), bytes: *length as u64 })
        })))
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        Box::pin(async move {
            let missing = || BackupError::Missing(name.to_owned());
            let (at, length) = *self.places.get(name).ok_or_else(missing)?;
            let (file, mut object) = (Arc::clone(&self.file), vec![0; length]);
            run_blocking(move || Ok(file.read_exact_at(&mut object, at).map(|()| object)?)).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_or_aborted_archive_is_rejected() {
        let read = |bytes: &[u8]| places(&mut io::Cursor::new(bytes)).map_err(|it| it.to_string());
        let whole = [&MAGIC[..], &entry("a", b"bc"), &end("")].concat();
        assert_eq!(read(&whole), Ok(OffsetIndex::from([("a".to_owned(), (22, 2))])));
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
