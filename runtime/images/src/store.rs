//! Content-addressed image store on disk. Names point to images. Every file and directory appears atomically under its
//! final name.
//!
//! - `blobs/sha256/<digest>`: manifests cached by older versions; unused, and collected with their image.
//! - `layers/<id>/`: unpacked layers, by diff ID or chain ID.
//! - `packed/<digest>`: compressed layers for peers; not synced, and deleted by every collection.
//! - `implied/<diff id>`: written only by older releases (see `Store::has_implied_parents`).
//! - `sums/<id>`: the checksum of an unpacked layer.
//! - `signatures/<digest>`: an image's accepted signatures (see the module `access`).
//! - `logins/<digest>`: hashes of the credentials that have pulled a private image.
//! - `images/<digest>`: an `ImageRecord`, by manifest or index digest.
//! - `names/<hash>`: a `NameRecord`, with a reference and its last resolved digest.
//! - `archives/`: the archives of loaded images and their index, for machines that join later.
//! - `ingest/`: resumable downloads, and layers being unpacked or deleted, which are discarded at startup.

mod access;
pub(crate) mod archives;
mod checksums;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use thiserror::Error;

use crate::gc_policy::DiskSpace;
use crate::leases::LeaseLock;
use crate::manifest::ImageDefaults;
use crate::reference::{Digest, Reference};

pub(crate) use checksums::ATTRIBUTE_BYTES_MAX;

/// The directories whose entries are named by digest and kept while an image needs them.
const BY_DIGEST: [&str; 8] =
    ["blobs/sha256", "layers", "packed", "implied", "sums", "signatures", "logins", "ingest"];
/// The file name extension of content that is marked for deletion.
const ASIDE: &str = "aside";

/// An I/O error of the image store.
#[derive(Debug, Error)]
#[error("cannot {action} {}", path.display())]
pub struct StoreError {
    action: &'static str,
    path: PathBuf,
    #[source]
    source: io::Error,
}

impl StoreError {
    pub(crate) fn from_io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self { action, path, source }
    }

    /// Whether the disk is full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.source.kind() == io::ErrorKind::StorageFull
    }
}

/// The stored metadata of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImageRecord {
    pub(crate) digest: Digest,
    pub(crate) manifest: Digest,
    pub(crate) config: Digest,
    /// The IDs under which the image's layers are stored, bottom first (see `layer_stack`).
    pub(crate) diff_ids: Vec<Digest>,
    pub(crate) size_bytes: u64,
    pub(crate) defaults: ImageDefaults,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NameRecord {
    pub(crate) reference: Reference,
    pub(crate) digest: Digest,
    /// The image was loaded from an archive, and may not be available from any registry.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_loaded: bool,
}

/// The garbage collector's view of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredImage {
    /// The manifest or index digest.
    pub digest: Digest,
    /// The references that point to the image. A running container's image may have none.
    pub names: BTreeSet<Reference>,
    /// The layers, which other images may share.
    pub layers: BTreeSet<Digest>,
    /// Whether the image has a name that was loaded from an archive, which protects it from garbage collection.
    pub is_loaded: bool,
}

/// The result of a garbage collection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GcResult {
    /// Images deleted.
    pub images: usize,
    /// Layers deleted.
    pub layers: usize,
}

#[derive(Clone, Debug)]
pub(crate) struct Store {
    root: PathBuf,
    /// The counter for temporary names.
    count: Arc<AtomicU64>,
    verified: Arc<checksums::VerifiedLayers>,
    archive_lock: Arc<std::sync::Mutex<()>>,
}

impl Store {
    /// Opens the store and removes incomplete content.
    pub(crate) fn open(root: PathBuf) -> Result<Self, StoreError> {
        let store = Self {
            root,
            count: Arc::default(),
            verified: Arc::default(),
            archive_lock: Arc::default(),
        };
        for folder in BY_DIGEST.into_iter().chain(["archives", "images", "names"]) {
            let path = store.root.join(folder);
            fs::create_dir_all(&path).map_err(StoreError::from_io("create", &path))?;
        }
        for path in store.paths("ingest")? {
            // Downloads are plain files named by digest. Everything else is incomplete.
            if path.is_dir() || path.extension().is_some() {
                remove_all(&path)?;
            }
        }
        if !store.archive(&archives::LoadedArchive::index_id()).exists() {
            // On a full disk, a later start or load writes it.
            let _ = store.put_archives(&[]);
        }
        Ok(store)
    }

    pub(crate) fn layer(&self, diff_id: &Digest) -> PathBuf {
        self.root.join("layers").join(diff_id.hex())
    }

    /// The path of a compressed layer that is kept for peers.
    pub(crate) fn compressed_layer_path(&self, digest: &Digest) -> PathBuf {
        self.root.join("packed").join(digest.hex())
    }

    /// The path of a blob download.
    pub(crate) fn download_path(&self, digest: &Digest) -> PathBuf {
        self.root.join("ingest").join(digest.hex())
    }

    /// Creates an empty directory to unpack a layer in.
    pub(crate) fn unpacking(&self) -> Result<PathBuf, StoreError> {
        let path = self.temporary("layer");
        fs::create_dir(&path)
            .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o755)))
            .map_err(StoreError::from_io("create", &path))?;
        Ok(path)
    }

    /// A temporary path that is unique within this process.
    fn temporary(&self, kind: &str) -> PathBuf {
        let number = self.count.fetch_add(1, Ordering::Relaxed);
        self.root.join("ingest").join(format!("{number}.{kind}"))
    }

    /// Whether an older release unpacked this layer. That release created parent directories missing from the tar
    /// without regard to lower layers, so such a layer is valid only for the images that already use it.
    pub(crate) fn has_implied_parents(&self, diff_id: &Digest) -> bool {
        self.root.join("implied").join(diff_id.hex()).exists()
    }

    /// Returns the directories of an image's layers, top first. A repeated layer is listed only at its topmost
    /// position, which hides the others, because overlayfs rejects a repeated directory.
    pub(crate) fn lower_directories(&self, ids: &[Digest]) -> Vec<PathBuf> {
        let mut seen = BTreeSet::new();
        ids.iter().rev().filter(|id| seen.insert(*id)).map(|id| self.layer(id)).collect()
    }

    pub(crate) fn put_image(&self, record: &ImageRecord) -> Result<(), StoreError> {
        self.put_record(&self.root.join("images").join(record.digest.hex()), record)
    }

    pub(crate) fn put_name(&self, record: &NameRecord) -> Result<(), StoreError> {
        self.put_record(&self.name(&record.reference), record)
    }

    /// The image that a reference last resolved to, if all its layers are present.
    pub(crate) fn find(&self, reference: &Reference) -> Option<ImageRecord> {
        self.image(&self.named(reference)?.digest)
    }

    pub(crate) fn named(&self, reference: &Reference) -> Option<NameRecord> {
        read_record::<NameRecord>(&self.name(reference)).filter(|name| name.reference == *reference)
    }

    /// The image with this digest, if all its layers are present.
    pub(crate) fn image(&self, digest: &Digest) -> Option<ImageRecord> {
        let record: ImageRecord = read_record(&self.root.join("images").join(digest.hex()))?;
        record.diff_ids.iter().all(|diff_id| self.layer(diff_id).is_dir()).then_some(record)
    }

    pub(crate) fn names(&self) -> Result<Vec<NameRecord>, StoreError> {
        self.records("names")
    }

    pub(crate) fn remove_name(&self, reference: &Reference) -> Result<(), StoreError> {
        remove(&self.name(reference))
    }

    /// All images, including unnamed ones.
    pub(crate) fn images(&self) -> Result<Vec<StoredImage>, StoreError> {
        let mut names: BTreeMap<Digest, BTreeSet<Reference>> = BTreeMap::new();
        let mut loaded = BTreeSet::new();
        for name in self.names()? {
            if name.is_loaded {
                loaded.insert(name.digest.clone());
            }
            names.entry(name.digest).or_default().insert(name.reference);
        }
        let records = self.records::<ImageRecord>("images")?.into_iter();
        let stored = records.map(|record| StoredImage {
            names: names.remove(&record.digest).unwrap_or_default(),
            layers: record.diff_ids.into_iter().collect(),
            is_loaded: loaded.contains(&record.digest),
            digest: record.digest,
        });
        Ok(stored.collect())
    }

    /// Removes the images that are not in `keep`, and marks content for deletion that is neither needed nor `leased`.
    /// Names are removed before images, and images before layers, so that a crash leaves no dangling reference.
    pub(crate) fn forget(
        &self,
        keep: &BTreeSet<Digest>,
        leased: &LeaseLock<'_>,
    ) -> Result<GcResult, StoreError> {
        let mut counts = GcResult::default();
        let mut needed: BTreeSet<Digest> = leased.digests().cloned().collect();
        let is_kept = |digest: &Digest| keep.contains(digest) || needed.contains(digest);
        let (kept, removed): (Vec<_>, Vec<_>) = self
            .records::<ImageRecord>("images")?
            .into_iter()
            .partition(|image| is_kept(&image.digest));
        for name in self.names()?.iter().filter(|name| !is_kept(&name.digest)) {
            remove(&self.name(&name.reference))?;
        }
        for image in removed {
            remove(&self.root.join("images").join(image.digest.hex()))?;
            counts.images += 1;
        }
        for image in kept {
            needed.extend([image.digest, image.manifest, image.config]);
            needed.extend(image.diff_ids);
        }
        self.verified.retain(|layer| needed.contains(layer));
        let needed: BTreeSet<&str> = needed.iter().map(Digest::hex).collect();
        for folder in BY_DIGEST {
            for path in self.paths(folder)? {
                let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
                // An entry with an extension is in progress or already marked.
                // `packed` only caches layers for peers, so it is always emptied.
                if path.extension().is_some() || (needed.contains(name) && folder != "packed") {
                    continue;
                }
                // Rename first, so that a partly deleted layer never looks complete.
                let trash_path = self.temporary(ASIDE);
                fs::rename(&path, &trash_path).map_err(StoreError::from_io("delete", &path))?;
                counts.layers += usize::from(folder == "layers");
            }
        }
        Ok(counts)
    }

    /// Deletes the marked content.
    pub(crate) fn sweep(&self) -> Result<(), StoreError> {
        let paths = self.paths("ingest")?.into_iter();
        let marked = paths.filter(|path| path.extension().is_some_and(|kind| kind == ASIDE));
        marked.map(|path| remove_all(&path)).fold(Ok(()), Result::and)
    }

    pub(crate) fn disk_space(&self) -> Result<DiskSpace, StoreError> {
        let statistics = rustix::fs::statvfs(&self.root);
        let statistics = statistics.map_err(|error| {
            StoreError::from_io("get the free space of", &self.root)(error.into())
        })?;
        let bytes = |blocks: u64| blocks.saturating_mul(statistics.f_frsize);
        Ok(DiskSpace {
            total_bytes: bytes(statistics.f_blocks),
            free_bytes: bytes(statistics.f_bavail),
        })
    }

    /// The disk usage of a layer; zero if it is missing.
    pub(crate) fn layer_bytes(&self, diff_id: &Digest) -> u64 {
        let mut folders = vec![self.layer(diff_id)];
        let mut bytes = 0_u64;
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
                let Ok(metadata) = entry.metadata() else { continue };
                // Each hard link counts for its share of the file.
                let size = metadata.blocks().saturating_mul(512);
                bytes = bytes.saturating_add(size.checked_div(metadata.nlink()).unwrap_or(size));
                if metadata.is_dir() {
                    folders.push(entry.path());
                }
            }
        }
        bytes
    }

    fn name(&self, reference: &Reference) -> PathBuf {
        self.root.join("names").join(Digest::of(reference.to_string().as_bytes()).hex())
    }

    fn paths(&self, folder: &str) -> Result<Vec<PathBuf>, StoreError> {
        let path = self.root.join(folder);
        let entries = fs::read_dir(&path).map_err(StoreError::from_io("read", &path))?;
        let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        paths.sort();
        Ok(paths)
    }

    /// All readable records in a directory. A corrupt record is ignored, so its image is pulled again.
    fn records<T: DeserializeOwned>(&self, folder: &str) -> Result<Vec<T>, StoreError> {
        Ok(self.paths(folder)?.iter().filter_map(|path| read_record(path)).collect())
    }

    fn put_record<T: Serialize>(&self, path: &Path, record: &T) -> Result<(), StoreError> {
        let bytes = serde_json::to_vec(record)
            .map_err(|error| StoreError::from_io("encode", path)(error.into()))?;
        self.put(path, &bytes)
    }

    /// Writes a file atomically and durably.
    fn put(&self, path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
        let temporary = self.temporary("new");
        let written = File::create(&temporary).and_then(|mut file| {
            file.write_all(bytes)?;
            file.sync_all()
        });
        written.map_err(StoreError::from_io("write", &temporary))?;
        fs::rename(&temporary, path).map_err(StoreError::from_io("write", path))?;
        sync_folder(path.parent().unwrap_or(&self.root))
    }
}

fn read_record<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn remove(path: &Path) -> Result<(), StoreError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(StoreError::from_io("delete", path)(error))
        }
        _ => Ok(()),
    }
}

fn remove_all(path: &Path) -> Result<(), StoreError> {
    if !path.is_dir() {
        return remove(path);
    }
    fs::remove_dir_all(path).map_err(StoreError::from_io("delete", path))
}

fn sync_folder(path: &Path) -> Result<(), StoreError> {
    File::open(path).and_then(|folder| folder.sync_all()).map_err(StoreError::from_io("sync", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_records_format_matches_its_fixtures() {
        podium_formats::Format::new("image-records", 2)
            .json::<ImageRecord>("image")
            .json::<NameRecord>("name")
            .json::<crate::signature::Signature>("signature")
            .check();
    }

    #[test]
    fn image_archives_format_matches_its_fixtures() {
        podium_formats::Format::new("image-archives", 1)
            .json::<archives::LoadedArchive>("entry")
            .check();
    }
}
