//! Image import from `docker save` and OCI archives.
//!
//! An archive's index comes last, so the archive is first spooled to an anonymous file. Names are assigned only after
//! all images are unpacked. Loaded images are pinned, so an archive that would fill the disk is rejected.

mod archive;
mod contents;

use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use podium_std_ext::format_chain;
use sha2::{Digest as _, Sha256};
use thiserror::Error;
use tokio::io::{AsyncWriteExt as _, BufWriter};
use tokio::time::timeout;

use crate::Inner;
use crate::config::{Limits, Platform};
use crate::gc_policy::DiskSpace;
use crate::layer_stack::{LayerRejection, LayerStack};
use crate::pull::blocking;
use crate::reference::{Digest, Reference};
use crate::signature::rule_for;
use crate::store::archives::{LoadedArchive, Upload};
use crate::store::{ImageRecord, NameRecord, StoreError};
use crate::unpack::UnpackError;
use archive::Archive;
use contents::{Layer, VerifiedImage};

/// Maximum time that an upload may send nothing. Other uploads queue behind it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that an upload is allowed per byte, in addition to the base timeout. It corresponds to a minimum rate of
/// 100 kB/s.
const MICROSECONDS_PER_BYTE: u64 = 10;

/// The parameters of an archive upload.
#[derive(Clone, Debug)]
pub struct ArchiveUpload {
    pub bytes: u64,
    /// Overrides the name of the archive's only image.
    pub name: Option<Reference>,
    pub platform: Platform,
}

#[derive(Debug, Error)]
pub enum LoadError {
    /// The archive is malformed or fails verification.
    #[error("{0}")]
    Invalid(String),
    /// The archive would fill the disk.
    #[error(
        "an archive of {bytes} bytes needs twice that space, and the disk has {spare_bytes} to spare"
    )]
    NoSpace {
        /// The archive's size in bytes.
        bytes: u64,
        /// The free space beyond the share of the disk that must stay free.
        spare_bytes: u64,
    },
    /// The upload was incomplete.
    #[error("incomplete archive upload: {0}")]
    Broken(String),
    #[error(transparent)]
    Disk(#[from] StoreError),
}

/// Loads one archive at a time. An archive that does not fit is rejected before `body` is read. Returns the loaded
/// images with their names, and keeps the archive.
pub(crate) async fn run(
    inner: &Arc<Inner>,
    parameters: ArchiveUpload,
    body: impl Stream<Item = io::Result<Bytes>> + Unpin,
) -> Result<Vec<(Reference, ImageRecord)>, LoadError> {
    let lock = Arc::clone(&inner.loading).lock_owned().await;
    check_space(parameters.bytes, inner.store.disk_space()?, inner.config.limits.free_percent)?;
    let time_limit = IDLE_TIMEOUT.saturating_add(Duration::from_micros(
        parameters.bytes.saturating_mul(MICROSECONDS_PER_BYTE),
    ));
    let timed_out = |_| LoadError::Broken(format!("timed out after {} s", time_limit.as_secs()));
    let (file, upload) =
        timeout(time_limit, receive(inner, parameters.bytes, body)).await.map_err(timed_out)??;
    let inner = Arc::clone(inner);
    blocking(move || {
        let _lock = lock;
        let images = load_images(&inner, &Archive::open(file)?, &parameters)?;
        let contents: Vec<String> =
            images.iter().map(|(name, record)| format!("{name} {}", record.digest)).collect();
        let names = images.iter().map(|(name, _)| name.clone()).collect();
        let archive = LoadedArchive {
            id: Digest::of(contents.join("\n").as_bytes()),
            loaded_as: parameters.name,
            names,
        };
        inner.store.keep_archive(&upload, archive)?;
        Ok(images)
    })
    .await
}

/// Checks that the disk has space for the archive and its unpacked contents at the same time.
fn check_space(bytes: u64, disk: DiskSpace, free_percent: u64) -> Result<(), LoadError> {
    let spare_bytes = count_spare_bytes(disk, free_percent);
    if bytes > spare_bytes / 2 { Err(LoadError::NoSpace { bytes, spare_bytes }) } else { Ok(()) }
}

/// The free space in bytes beyond the share of the disk that must stay free.
fn count_spare_bytes(disk: DiskSpace, free_percent: u64) -> u64 {
    disk.free_bytes.saturating_sub((disk.total_bytes / 100).saturating_mul(free_percent))
}

/// Spools exactly `bytes` bytes of `body` to a temporary file.
async fn receive(
    inner: &Inner,
    bytes: u64,
    mut body: impl Stream<Item = io::Result<Bytes>> + Unpin,
) -> Result<(File, Upload), LoadError> {
    let (file, upload) = inner.store.create_upload()?;
    let disk_error = |source| StoreError::from_io("write the archive", &upload.0)(source);
    let mut file = BufWriter::with_capacity(256 << 10, tokio::fs::File::from_std(file));
    let idle_error =
        |_| LoadError::Broken(format!("no data received for {} s", IDLE_TIMEOUT.as_secs()));
    let mut remaining = bytes;
    while remaining > 0 {
        let chunk = timeout(IDLE_TIMEOUT, body.next()).await.map_err(idle_error)?;
        let chunk =
            chunk.ok_or_else(|| LoadError::Broken(format!("{remaining} bytes are missing")))?;
        let chunk = chunk.map_err(|error| LoadError::Broken(error.to_string()))?;
        let too_long = || LoadError::Broken(format!("received more than {bytes} bytes"));
        remaining = remaining.checked_sub(chunk.len() as u64).ok_or_else(too_long)?;
        file.write_all(&chunk).await.map_err(disk_error)?;
    }
    file.flush().await.map_err(disk_error)?;
    Ok((file.into_inner().into_std().await, upload))
}

/// Unpacks the archive's images and stores them under their names. Blocks.
fn load_images(
    inner: &Inner,
    archive: &Archive,
    parameters: &ArchiveUpload,
) -> Result<Vec<(Reference, ImageRecord)>, LoadError> {
    let mut loaded = Vec::new();
    let mut leases = Vec::new();
    for (name, entry) in contents::list(archive, parameters)? {
        let add_name = |error: LoadError| match error {
            LoadError::Invalid(reason) => LoadError::Invalid(format!("{name}: {reason}")),
            other => other,
        };
        let image = entry.read(archive, &name, &parameters.platform).map_err(add_name)?;
        // Only the lease protects the image until it has a name.
        leases.push(inner.leases.take([&image.digest]));
        check_signature(inner, &name, &image.digest).map_err(add_name)?;
        let record = unpack_image(inner, archive, image).map_err(add_name)?;
        loaded.push((name, record));
    }
    for (name, record) in &loaded {
        inner.store.make_public(&record.digest)?;
        inner.store.put_name(&NameRecord {
            reference: name.clone(),
            digest: record.digest.clone(),
            is_loaded: true,
        })?;
    }
    Ok(loaded)
}

/// Rejects an image that fails the signature policy. No pod could use it, and this way the user sees the reason at load
/// time.
fn check_signature(inner: &Inner, name: &Reference, image: &Digest) -> Result<(), LoadError> {
    match rule_for(&inner.config.signatures, name) {
        Some(rule) if !inner.store.is_signed(image, rule) => Err(invalid(format!(
            "imageSignatures asks for a signature of {}, and archives carry none",
            rule.images
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Unpacks the layers that are not stored yet, and records the image.
fn unpack_image(
    inner: &Inner,
    archive: &Archive,
    image: VerifiedImage,
) -> Result<ImageRecord, LoadError> {
    let VerifiedImage { digest, manifest, config, size_bytes, layers, defaults } = image;
    let diff_ids: Vec<Digest> = layers.iter().map(|layer| layer.diff_id.clone()).collect();
    let stack = LayerStack::new(&inner.store, &diff_ids);
    let _layers = inner.leases.take(stack.ids());
    for (index, layer) in layers.iter().enumerate() {
        if !stack.has(index)? {
            unpack_layer(inner, archive, layer, &stack, index)?;
        }
    }
    let diff_ids = stack.finish()?;
    let record = ImageRecord { digest, manifest, config, diff_ids, size_bytes, defaults };
    inner.store.put_image(&record)?;
    Ok(record)
}

/// Verifies the layer at `index` and unpacks it, within the disk space that may be used.
fn unpack_layer(
    inner: &Inner,
    archive: &Archive,
    layer: &Layer,
    stack: &LayerStack,
    index: usize,
) -> Result<(), LoadError> {
    if let Some(expected) = &layer.digest {
        let actual = digest_of(archive.file(&layer.path)?);
        let actual = actual.map_err(|error| invalid(format!("{}: {error}", layer.path)))?;
        verify("layer", expected, &actual)?;
    }
    let file = archive.file(&layer.path)?;
    let bytes = file.limit();
    // The archive's length says little about what its layers unpack to.
    let configured = inner.config.limits;
    let spare_bytes = count_spare_bytes(inner.store.disk_space()?, configured.free_percent);
    let limits = Limits { layer_bytes: configured.layer_bytes.min(spare_bytes), ..configured };
    match stack.unpack(index, file, bytes, &limits, inner.config.sandbox_program.as_deref()) {
        Ok(actual) => verify("layer content (diff id)", &layer.diff_id, &actual),
        Err(LayerRejection::Disk(source)) => Err(source.into()),
        Err(LayerRejection::Layer(UnpackError::TooLarge(reason))) => Err(invalid(format!(
            "{}: {reason}; the disk has {spare_bytes} bytes to spare",
            layer.path
        ))),
        Err(LayerRejection::Layer(source)) => {
            Err(invalid(format!("{}: {}", layer.path, format_chain(&source))))
        }
    }
}

fn digest_of(mut file: io::Take<&File>) -> io::Result<Digest> {
    let mut hash = Sha256::new();
    let mut chunk = vec![0; 256 << 10];
    while let length @ 1.. = file.read(&mut chunk)? {
        hash.update(chunk.get(..length).unwrap_or_default());
    }
    Ok(Digest::from_bytes(&hash.finalize()))
}

fn verify(what: &str, expected: &Digest, actual: &Digest) -> Result<(), LoadError> {
    if expected == actual {
        return Ok(());
    }
    Err(invalid(format!("{what} digest mismatch: expected {expected}, got {actual}")))
}

fn invalid(reason: impl Into<String>) -> LoadError {
    LoadError::Invalid(reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Images;
    use crate::config::Config;

    /// An archive of one file.
    pub(super) fn archive_of(name: &str, content: &[u8]) -> Archive {
        let mut builder = tar::Builder::new(tempfile::tempfile().unwrap());
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(content.len() as u64);
        builder.append_data(&mut header, name, content).unwrap();
        Archive::open(builder.into_inner().unwrap()).unwrap()
    }

    #[test]
    fn unpacked_layer_is_limited_by_free_space() {
        let empty = [0_u8; 1024];
        let archive = archive_of("layer.tar", &empty);
        let layer =
            Layer { path: "layer.tar".to_owned(), digest: None, diff_id: Digest::of(&empty) };
        let unpacked = |free_percent: u64| {
            let folder = tempfile::tempdir().unwrap();
            let limits = Limits { free_percent, ..Limits::default() };
            let images =
                Images::open(folder.path(), Config { limits, ..Config::default() }).unwrap();
            let stack = LayerStack::new(&images.inner.store, std::slice::from_ref(&layer.diff_id));
            unpack_layer(&images.inner, &archive, &layer, &stack, 0)
        };
        unpacked(0).unwrap();
        // A reserve above 100 % leaves no space on any disk.
        let refused = unpacked(101).unwrap_err().to_string();
        assert!(refused.contains("the disk has 0 bytes to spare"), "{refused}");
    }

    #[test]
    fn archive_is_rejected_if_it_would_leave_less_than_a_tenth_of_the_disk_free() {
        let disk = |free_bytes| DiskSpace { total_bytes: 1000, free_bytes };
        assert!(check_space(200, disk(500), 10).is_ok());
        assert!(check_space(201, disk(500), 10).is_err());
        assert!(check_space(1, disk(50), 10).is_err());
    }
}
