//! Resumable blob downloads, verified by size and digest.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use futures::TryStreamExt as _;
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncWriteExt as _;

use super::remote::RemoteRepository;
use super::{PullError, blocking};
use crate::manifest::Descriptor;
use crate::reference::Digest;
use crate::registry::{Endpoint, RegistryError};
use crate::store::StoreError;

impl RemoteRepository<'_> {
    /// Downloads a layer to `path`, resuming a partial file. Any endpoint may continue what another has started.
    pub(super) async fn download(&self, layer: &Descriptor, path: &Path) -> Result<(), PullError> {
        let count_bytes = || path.metadata().map_or(0, |metadata| metadata.len());
        let attempt = |endpoint| self.download_from(endpoint, layer, path);
        self.any_with_progress(attempt, count_bytes).await.map(drop)
    }

    /// Downloads a layer from one endpoint, and deletes the file if its content is wrong.
    async fn download_from(
        &self,
        endpoint: &Endpoint,
        layer: &Descriptor,
        path: &Path,
    ) -> Result<(), PullError> {
        let mut is_resumed = path.exists();
        loop {
            let result = self.append(endpoint, layer, path).await;
            if !matches!(result, Err(PullError::Digest { .. } | PullError::Invalid { .. })) {
                return result;
            }
            let _ = std::fs::remove_file(path);
            // After a resume, the corrupt bytes may have come from another endpoint: start over once.
            if !is_resumed {
                return result;
            }
            is_resumed = false;
        }
    }

    /// Appends the missing bytes of a layer to `path`, and verifies the size and digest of the whole file.
    async fn append(
        &self,
        endpoint: &Endpoint,
        Descriptor { digest, size, .. }: &Descriptor,
        path: &Path,
    ) -> Result<(), PullError> {
        let disk_error = |source| PullError::Disk {
            reference: self.reference.to_string(),
            source: StoreError::from_io("write the download", path)(source),
        };
        let partial = path.to_owned();
        let (mut hash, mut length) =
            blocking(move || hash_file(&partial)).await.map_err(disk_error)?;
        if length < *size || length == 0 {
            let response = endpoint.blob_from(self.reference.repository(), digest.as_str(), length);
            let mut response = response.await.map_err(|error| self.failed(error))?;
            if response.offset != length {
                // The server ignored the range and starts over.
                hash = Sha256::new();
                length = 0;
            }
            let file = open_at(path.to_owned(), length).await.map_err(disk_error)?;
            // Each unbuffered write would be a round trip to another thread.
            let mut file = tokio::io::BufWriter::with_capacity(256 << 10, file);
            let last_read = loop {
                let chunk = match response.body.try_next().await {
                    Ok(Some(chunk)) => chunk,
                    last_read => break last_read,
                };
                length = length.saturating_add(chunk.len() as u64);
                if length > *size {
                    return Err(self.invalid(format!(
                        "layer {digest} is longer than the {size} bytes in its manifest"
                    )));
                }
                hash.update(&chunk);
                file.write_all(&chunk).await.map_err(disk_error)?;
            };
            file.flush().await.map_err(disk_error)?;
            last_read.map_err(|error| self.failed(error))?;
        }
        if length < *size {
            return Err(self.failed(RegistryError::Connection {
                place: endpoint.url_for_messages(),
                what: format!("blob {digest}"),
                reason: format!("the download ended after {length} of {size} bytes"),
            }));
        }
        self.verify("layer", digest, &Digest::from_bytes(&hash.finalize()))
    }
}

async fn open_at(path: PathBuf, length: u64) -> io::Result<tokio::fs::File> {
    let file = tokio::fs::OpenOptions::new().append(true).create(true).open(path).await?;
    file.set_len(length).await?;
    Ok(file)
}

/// The hash state and length of a file. A missing file counts as empty.
pub(super) fn hash_file(path: &Path) -> io::Result<(Sha256, u64)> {
    let mut hash = Sha256::new();
    let mut length = 0_u64;
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((hash, 0)),
        Err(error) => return Err(error),
    };
    let mut buffer = vec![0; 256 << 10];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok((hash, length)),
            read => {
                hash.update(buffer.get(..read).unwrap_or_default());
                length = length.saturating_add(read as u64);
            }
        }
    }
}
