//! Resumable download of a single file from a web server or an OCI registry.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};

use crate::config::{Config, Retries};
use crate::pull::PullError;
use crate::reference::{Digest, Reference};
use crate::registry::{self, BlobResponse, Endpoint, RegistryError};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArtifactSource {
    /// A file at this URL, such as `https://…`.
    Url(String),
    /// A blob in a registry, usually an artifact's only layer. Only the reference's host and repository are used, and
    /// registry mirrors apply.
    Blob(Reference, Digest),
}

/// A download in progress.
pub struct RemoteFile {
    /// The length, if the server reports it.
    pub bytes: Option<u64>,
    /// The contents. An interrupted download is resumed.
    pub body: BoxStream<'static, Result<Bytes, PullError>>,
}

impl fmt::Display for ArtifactSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Url(url) => formatter.write_str(url),
            Self::Blob(reference, digest) => {
                write!(formatter, "{}/{}@{digest}", reference.host(), reference.repository())
            }
        }
    }
}

impl ArtifactSource {
    fn failed(&self, places: Vec<RegistryError>) -> PullError {
        PullError::Registry { reference: self.to_string(), places }
    }
}

/// Opens the file at the first endpoint that serves it.
pub(crate) async fn open(
    config: &Config,
    source: &ArtifactSource,
) -> Result<RemoteFile, PullError> {
    let endpoints = match source {
        ArtifactSource::Url(url) => registry::file(config, url).map(|endpoint| vec![endpoint]),
        ArtifactSource::Blob(reference, _) => registry::endpoints(config, reference, None),
    };
    let mut errors = Vec::new();
    for endpoint in endpoints.map_err(|error| source.failed(vec![error]))? {
        match fetch(&endpoint, source, 0).await {
            Ok(BlobResponse { length, body, .. }) => {
                let download = Download {
                    source: source.clone(),
                    endpoint,
                    body,
                    arrived: 0,
                    delivered: 0,
                    policy: config.retries,
                    retries: config.retries,
                };
                return Ok(RemoteFile { bytes: length, body: download.into_stream() });
            }
            Err(error) => errors.push(error),
        }
    }
    Err(source.failed(errors))
}

async fn fetch(
    endpoint: &Endpoint,
    source: &ArtifactSource,
    from: u64,
) -> Result<BlobResponse, RegistryError> {
    match source {
        ArtifactSource::Url(_) => endpoint.file_from(from).await,
        ArtifactSource::Blob(reference, digest) => {
            endpoint.blob_from(reference.repository(), digest.as_str(), from).await
        }
    }
}

/// A resumable download.
struct Download {
    source: ArtifactSource,
    endpoint: Arc<Endpoint>,
    body: BoxStream<'static, Result<Bytes, RegistryError>>,
    /// The file offset that the current response has reached.
    arrived: u64,
    /// The number of bytes delivered to the caller. It exceeds `arrived` if the server ignores range requests and
    /// restarts from the beginning.
    delivered: u64,
    policy: Retries,
    /// The retries that are left. They start over whenever the download makes progress.
    retries: Retries,
}

impl Download {
    fn into_stream(self) -> BoxStream<'static, Result<Bytes, PullError>> {
        let next = |mut download: Self| async move {
            match download.next().await {
                Ok(chunk) => Ok(chunk.map(|chunk| (chunk, download))),
                Err(error) => Err(download.source.failed(vec![error])),
            }
        };
        stream::try_unfold(self, next).boxed()
    }

    /// The next chunk, or `None` at the end. Resumes after errors, and skips the bytes that a restarted response
    /// repeats.
    async fn next(&mut self) -> Result<Option<Bytes>, RegistryError> {
        loop {
            match self.body.next().await {
                None => return Ok(None),
                Some(Err(error)) => self.resume_after(error).await?,
                Some(Ok(chunk)) => {
                    let already_delivered =
                        usize::try_from(self.delivered.saturating_sub(self.arrived))
                            .unwrap_or(usize::MAX);
                    self.arrived = self.arrived.saturating_add(chunk.len() as u64);
                    let chunk = chunk.slice(already_delivered.min(chunk.len())..);
                    if !chunk.is_empty() {
                        self.delivered = self.delivered.saturating_add(chunk.len() as u64);
                        // Progress resets the retries.
                        self.retries = self.policy;
                        return Ok(Some(chunk));
                    }
                }
            }
        }
    }

    /// Requests the rest of the file after `error`, with backoff. Returns the last error if no retry succeeds.
    async fn resume_after(&mut self, mut error: RegistryError) -> Result<(), RegistryError> {
        while let Some(delay) =
            error.retry_after().and_then(|minimum| self.retries.next_delay(minimum))
        {
            tracing::debug!(place = %self.source, %error, "resuming the download");
            tokio::time::sleep(delay).await;
            match fetch(&self.endpoint, &self.source, self.delivered).await {
                Ok(BlobResponse { offset, body, .. }) => {
                    self.arrived = offset;
                    self.body = body;
                    return Ok(());
                }
                Err(next) => error = next,
            }
        }
        Err(error)
    }
}
