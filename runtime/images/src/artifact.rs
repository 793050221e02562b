//! One file from elsewhere that is no container's image: from a web server, or out of a registry's repository.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};

use crate::config::{Config, Retries};
use crate::pull::PullError;
use crate::reference::{Digest, Reference};
use crate::registry::{self, BlobResponse, Endpoint, RegistryError};

/// Where a file is to be had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArtifactSource {
    /// `https://…`
    Url(String),
    /// The blob of this digest, mostly the only layer of an artifact. Of the reference only host and repository count, and so its
    /// registry's mirrors are asked too.
    Blob(Reference, Digest),
}

/// A file on its way.
pub struct RemoteFile {
    /// How long it is, if the place says so.
    pub bytes: Option<u64>,
    /// Where a download breaks, it is taken up again.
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

/// Asks one place after the other for the file.
pub(crate) async fn open(config: &Config, place: &ArtifactSource) -> Result<RemoteFile, PullError> {
    let endpoints = match place {
        ArtifactSource::Url(url) => registry::file(config, url).map(|endpoint| vec![endpoint]),
        ArtifactSource::Blob(reference, _) => registry::endpoints(config, reference, None),
    };
    let mut failed = Vec::new();
    for endpoint in endpoints.map_err(|error| place.failed(vec![error]))? {
        match fetch(&endpoint, place, 0).await {
            Ok(BlobResponse { length, body, .. }) => {
                let (place, retries) = (place.clone(), config.retries);
                let download = Download { place, endpoint, body, arrived: 0, given: 0, retries };
                return Ok(RemoteFile { bytes: length, body: download.into_stream() });
            }
            Err(error) => failed.push(error),
        }
    }
    Err(place.failed(failed))
}

async fn fetch(
    endpoint: &Endpoint,
    place: &ArtifactSource,
    from: u64,
) -> Result<BlobResponse, RegistryError> {
    match place {
        ArtifactSource::Url(_) => endpoint.file_from(from).await,
        ArtifactSource::Blob(reference, digest) => {
            endpoint.blob_from(reference.repository(), digest.as_str(), from).await
        }
    }
}

/// A download that goes on where it broke off.
struct Download {
    place: ArtifactSource,
    endpoint: Arc<Endpoint>,
    body: BoxStream<'static, Result<Bytes, RegistryError>>,
    /// Up to where the body has come…
    arrived: u64,
    /// …and up to where the file was handed on. They differ where a place does not do parts and begins anew.
    given: u64,
    retries: Retries,
}

impl Download {
    fn into_stream(self) -> BoxStream<'static, Result<Bytes, PullError>> {
        let next = |mut download: Self| async move {
            match download.next().await {
                Ok(piece) => Ok(piece.map(|piece| (piece, download))),
                Err(error) => Err(download.place.failed(vec![error])),
            }
        };
        stream::try_unfold(self, next).boxed()
    }

    /// The next piece; none at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, RegistryError> {
        loop {
            match self.body.next().await {
                None => return Ok(None),
                Some(Err(error)) => self.go_on_after(error).await?,
                Some(Ok(piece)) => {
                    let known = usize::try_from(self.given.saturating_sub(self.arrived))
                        .unwrap_or(usize::MAX);
                    self.arrived = self.arrived.saturating_add(piece.len() as u64);
                    let piece = piece.slice(known.min(piece.len())..);
                    if !piece.is_empty() {
                        self.given = self.given.saturating_add(piece.len() as u64);
                        return Ok(Some(piece));
                    }
                }
            }
        }
    }

    async fn go_on_after(&mut self, mut error: RegistryError) -> Result<(), RegistryError> {
        while let Some(delay) = error.retry_after().and_then(|it| self.retries.next_delay(it)) {
            tracing::debug!(place = %self.place, %error, "will go on with the download");
            tokio::time::sleep(delay).await;
            match fetch(&self.endpoint, &self.place, self.given).await {
                Ok(BlobResponse { offset, body, .. }) => {
                    (self.arrived, self.body) = (offset, body);
                    return Ok(());
                }
                Err(next) => error = next,
            }
        }
        Err(error)
    }
}
