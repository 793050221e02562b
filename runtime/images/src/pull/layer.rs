//! Gets one layer: download with checking and taking up again, then unpacking into its final place.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use futures::StreamExt as _;
use sha2::{Digest as _, Sha256};
use tokio::io::AsyncWriteExt as _;

use super::{Pull, PullError, blocking, neighbours};
use crate::manifest::Descriptor;
use crate::reference::Digest;
use crate::registry::{Endpoint, RegistryError};
use crate::stack::{Stack, Unusable};
use crate::store::StoreError;

/// How an attempt at a download ended otherwise than well.
enum Broken {
    /// The registry's fault; what has arrived stays.
    Registry(RegistryError),
    Disk(StoreError),
    /// All has arrived, and it is something else.
    Content {
        actual: Digest,
    },
    TooLong,
}

impl Pull<'_> {
    /// Downloads a layer unless it is stored. The lock is released before waiting for lower layers, or two pulls could deadlock.
    pub(super) async fn fetch_layer(
        &self,
        endpoint: &Endpoint,
        layer: &Descriptor,
        stack: &Stack,
        index: usize,
    ) -> Result<Option<File>, PullError> {
        let _alone = self.getting.hold(&layer.digest).await;
        let stack = stack.clone();
        if blocking(move || stack.has(index)).await.map_err(|source| self.disk(source))? {
            return Ok(None);
        }
        let path = self.store.download(&layer.digest);
        if !neighbours::borrow(self.neighbours.unwrap_or_default(), layer, &path).await {
            self.download(endpoint, layer, &path).await?;
        }
        if self.neighbours.is_some() {
            // Without it, others ask the registry.
            let _ = std::fs::hard_link(&path, self.store.packed(&layer.digest));
        }
        // Nothing was written for a blob of zero bytes.
        let file = File::options().read(true).append(true).create(true).open(&path);
        file.map(Some).map_err(|error| self.disk(StoreError::of("open the download", &path)(error)))
    }

    /// Unpacks and deletes a download. Returns its actual diff ID.
    pub(super) async fn unpack_layer(
        &self,
        file: File,
        layer: &Descriptor,
        stack: &Stack,
        index: usize,
    ) -> Result<Digest, PullError> {
        let alone = self.getting.hold(&layer.digest).await;
        let (stack, limits, size) = (stack.clone(), self.config.limits, layer.size);
        let path = self.store.download(&layer.digest);
        let unpacked = blocking(move || {
            let unpacked = stack.unpack(index, file, size, &limits);
            let _ = std::fs::remove_file(path);
            // Nobody may begin with this layer before, even if the pull has been given up.
            drop(alone);
            unpacked
        });
        match unpacked.await {
            Ok(actual) => Ok(actual),
            Err(Unusable::Disk(source)) => Err(self.disk(source)),
            Err(Unusable::Layer(source)) => Err(PullError::Unpack {
                reference: self.reference.to_string(),
                layer: layer.digest.clone(),
                source,
            }),
        }
    }

    /// Downloads a blob to `path`, going on where an earlier attempt broke off.
    async fn download(
        &self,
        endpoint: &Endpoint,
        layer: &Descriptor,
        path: &Path,
    ) -> Result<(), PullError> {
        let retries = self.config.retries;
        let mut wait = retries.wait;
        for attempt in 0..=retries.count {
            match self.attempt(endpoint, layer, path).await {
                Ok(()) => return Ok(()),
                Err(Broken::Registry(error)) if error.is_passing() && attempt < retries.count => {
                    tracing::debug!(layer = %layer.digest, %error, "will go on with the download");
                    tokio::time::sleep(wait).await;
                    wait *= 2;
                }
                Err(broken) => return Err(self.broken(broken, layer, path)),
            }
        }
        Ok(())
    }

    fn broken(&self, broken: Broken, layer: &Descriptor, path: &Path) -> PullError {
        match broken {
            Broken::Registry(error) => self.registry(error),
            Broken::Disk(error) => self.disk(error),
            Broken::Content { actual } => {
                // Going on from wrong bytes would never give the right ones.
                let _ = std::fs::remove_file(path);
                let reference = self.reference.to_string();
                PullError::Digest {
                    reference,
                    what: "layer",
                    expected: layer.digest.clone(),
                    actual,
                }
            }
            Broken::TooLong => {
                let _ = std::fs::remove_file(path);
                self.invalid(format!(
                    "layer {} is longer than the {} bytes its manifest says",
                    layer.digest, layer.size
                ))
            }
        }
    }

    async fn attempt(
        &self,
        endpoint: &Endpoint,
        layer: &Descriptor,
        path: &Path,
    ) -> Result<(), Broken> {
        let disk = |source| Broken::Disk(StoreError::of("write the download", path)(source));
        let begun = path.to_owned();
        let (mut hash, mut length) = blocking(move || read_begun(&begun)).await.map_err(disk)?;
        if length < layer.size {
            let repository = self.reference.repository();
            let fetched = endpoint
                .blob_from(repository, layer.digest.as_str(), length)
                .await
                .map_err(Broken::Registry)?;
            if fetched.offset != length {
                (hash, length) = (Sha256::new(), 0);
            }
            let file = open_at(path.to_owned(), length).await.map_err(disk)?;
            // Pieces of the network's size would each be a trip to another thread.
            let mut file = tokio::io::BufWriter::with_capacity(256 << 10, file);
            let mut body = fetched.body;
            let mut failure = None;
            while let Some(piece) = body.next().await {
                let piece = match piece {
                    Ok(piece) => piece,
                    Err(error) => {
                        failure = Some(error);
                        break;
                    }
                };
                length += piece.len() as u64;
                if length > layer.size {
                    return Err(Broken::TooLong);
                }
                hash.update(&piece);
                file.write_all(&piece).await.map_err(disk)?;
            }
            file.flush().await.map_err(disk)?;
            if let Some(error) = failure {
                return Err(Broken::Registry(error));
            }
        }
        if length < layer.size {
            let (place, what) = (endpoint.place(), format!("blob {}", layer.digest));
            let reason = format!("it broke off after {length} of {} bytes", layer.size);
            return Err(Broken::Registry(RegistryError::Connection { place, what, reason }));
        }
        let actual = Digest::from_bytes(&hash.finalize());
        if actual == layer.digest { Ok(()) } else { Err(Broken::Content { actual }) }
    }
}

async fn open_at(path: PathBuf, length: u64) -> io::Result<tokio::fs::File> {
    let file = tokio::fs::OpenOptions::new().append(true).create(true).open(path).await?;
    file.set_len(length).await?;
    Ok(file)
}

/// Hash and length of what an earlier attempt left.
pub(super) fn read_begun(path: &Path) -> io::Result<(Sha256, u64)> {
    let mut hash = Sha256::new();
    let mut length = 0;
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
                length += read as u64;
            }
        }
    }
}
