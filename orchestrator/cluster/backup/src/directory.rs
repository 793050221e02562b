//! Reads backups from a directory to which a bucket has been copied.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::path::{Path, PathBuf};

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};

use crate::error::{BackupError, run_blocking};
use crate::format::OBJECT_BYTES_MAX;
use crate::{Key, ListedObject, ObjectSource};

pub struct Directory(PathBuf);

impl Directory {
    /// `path` is the copy of the plan's prefix, or of the key's own directory in it.
    #[must_use]
    pub fn open(path: &Path, key: &Key) -> Self {
        let of_key = path.join(key.fingerprint());
        Self(if of_key.is_dir() { of_key } else { path.to_owned() })
    }

    /// Every prefix is a directory without subdirectories.
    fn list_files(&self, prefix: &str) -> io::Result<Vec<ListedObject>> {
        let entries = match fs::read_dir(self.0.join(prefix)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let describe = |entry: io::Result<fs::DirEntry>| {
            let entry = entry?;
            let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
            Ok(ListedObject { name, bytes: fs::metadata(entry.path())?.len() })
        };
        entries.map(describe).collect()
    }
}

impl ObjectSource for Directory {
    fn list<'a>(&'a self, prefix: &'a str) -> BoxStream<'a, Result<ListedObject, BackupError>> {
        match self.list_files(prefix) {
            Ok(objects) => stream::iter(objects).map(Ok).boxed(),
            Err(error) => stream::iter([Err(error.into())]).boxed(),
        }
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        self.get_range(name, 0..OBJECT_BYTES_MAX)
    }

    fn get_range<'a>(
        &'a self,
        name: &'a str,
        range: Range<usize>,
    ) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        let (path, name) = (self.0.join(name), name.to_owned());
        Box::pin(run_blocking(move || {
            let mut file = match File::open(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Err(BackupError::Missing(name));
                }
                file => file?,
            };
            file.seek(SeekFrom::Start(range.start as u64))?;
            let mut data = Vec::new();
            file.take(range.len() as u64).read_to_end(&mut data)?;
            Ok(data)
        }))
    }
}
