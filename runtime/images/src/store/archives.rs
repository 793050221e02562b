//! Keeps the archive of each loaded image, because an unpacked layer cannot be turned back into the bytes that its
//! digest covers.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{Store, StoreError, remove};
use crate::reference::{Digest, Reference};

/// An entry of the index, which lists the archives in the order in which they were loaded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadedArchive {
    /// The key under which [`crate::Images::open_layer_for_peer`] returns the archive.
    pub id: Digest,
    /// The [`crate::ArchiveUpload::name`] with which it was loaded.
    pub loaded_as: Option<Reference>,
    /// Its images that have been neither replaced nor unloaded.
    pub names: Vec<Reference>,
}

impl LoadedArchive {
    /// The key under which [`crate::Images::open_layer_for_peer`] returns the index, a JSON array.
    #[must_use]
    pub fn index_id() -> Digest {
        Digest::of(b"loaded archives")
    }
}

/// A file that is deleted on drop, unless it was kept.
pub(crate) struct Upload(pub(crate) PathBuf);

impl Drop for Upload {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

impl Store {
    pub(crate) fn archive(&self, id: &Digest) -> PathBuf {
        self.root.join("archives").join(id.hex())
    }

    pub(crate) fn create_upload(&self) -> Result<(File, Upload), StoreError> {
        let path = self.temporary("archive");
        Ok((File::create_new(&path).map_err(StoreError::from_io("create", &path))?, Upload(path)))
    }

    /// Moves an uploaded archive into the store and adds it to the archive index, where it takes over its image names
    /// from earlier archives.
    pub(crate) fn keep_archive(
        &self,
        upload: &Upload,
        archive: LoadedArchive,
    ) -> Result<(), StoreError> {
        let _lock = self.archive_lock.lock();
        let mut index = self.read_archives_without(&archive.names)?;
        let path = self.archive(&archive.id);
        File::open(&upload.0)
            .and_then(|file| file.sync_all())
            .and_then(|()| fs::rename(&upload.0, &path))
            .map_err(StoreError::from_io("keep", &path))?;
        index.push(archive);
        self.put_archives(&index)
    }

    pub(crate) fn release_archive(&self, name: &Reference) -> Result<(), StoreError> {
        let _lock = self.archive_lock.lock();
        self.put_archives(&self.read_archives_without(std::slice::from_ref(name))?)
    }

    fn read_archives_without(&self, names: &[Reference]) -> Result<Vec<LoadedArchive>, StoreError> {
        let path = self.archive(&LoadedArchive::index_id());
        let mut index: Vec<LoadedArchive> = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            bytes => bytes
                .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
                .map_err(StoreError::from_io("read", &path))?,
        };
        for archive in &mut index {
            archive.names.retain(|name| !names.contains(name));
        }
        index.retain(|archive| !archive.names.is_empty());
        Ok(index)
    }

    /// Writes the index, and deletes the archives that it does not list.
    pub(super) fn put_archives(&self, index: &[LoadedArchive]) -> Result<(), StoreError> {
        let index_path = self.archive(&LoadedArchive::index_id());
        self.put_record(&index_path, &index)?;
        let is_unlisted = |path: &&PathBuf| {
            **path != index_path && index.iter().all(|archive| self.archive(&archive.id) != **path)
        };
        self.paths("archives")?.iter().filter(is_unlisted).try_for_each(|path| remove(path))
    }
}
