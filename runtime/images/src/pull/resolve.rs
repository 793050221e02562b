//! Reference resolution: from a tag or digest, through any nested indexes, to the manifest for one platform.

use std::sync::Arc;

use bytes::Bytes;
use podium_tls::Proxy;

use super::remote::{RemoteRepository, Success};
use super::{CONFIGURATION_BYTES_MAX, MANIFEST_BYTES_MAX, PullError};
use crate::config::{Config, Credential, Platform};
use crate::manifest::{ACCEPT, Configuration, DOCUMENTS_MAX, Document, Manifest};
use crate::reference::{Digest, Reference};
use crate::registry::{Endpoint, RegistryError};

/// The manifest or index that a reference names.
pub(super) struct Root {
    /// The endpoint that resolved the reference.
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) digest: Digest,
    /// The document's contents. `None` if the caller already has the image.
    bytes: Option<Bytes>,
}

/// The image for one platform.
pub(super) struct ResolvedImage {
    pub(super) manifest_digest: Digest,
    pub(super) manifest: Manifest,
    pub(super) configuration: Configuration,
    /// Every index, manifest and configuration that was read, starting with the root.
    pub(super) documents: Vec<Bytes>,
}

/// A manifest or index that the search for a platform has yet to visit.
struct Candidate {
    digest: Digest,
    /// The document, if it was already fetched.
    bytes: Option<Bytes>,
    /// Whether the reference or an index has already chosen it, so that its configuration's platform does not matter.
    is_selected: bool,
}

impl<'a> RemoteRepository<'a> {
    /// Selects the endpoints and finds the reference's top-level manifest or index. As with containerd and Docker, a
    /// registry on loopback that has no settings of its own may use plain HTTP.
    pub(super) async fn open(
        config: &Config,
        reference: &'a Reference,
        credential: Option<&Credential>,
        is_cached: &(dyn Fn(&Endpoint, &Digest) -> bool + Sync),
    ) -> Result<(Self, Root), PullError> {
        let host = reference.host();
        let mut remote = Self::new(config, reference, credential)?;
        let mut root = remote.find_root(is_cached).await;
        let error = root.as_ref().err().and_then(PullError::last_registry_error);
        if matches!(error, Some(RegistryError::PlainHttp { .. }))
            && !config.registries.contains_key(host)
            && format!("http://{host}").parse().is_ok_and(|url| Proxy::is_loopback(&url))
        {
            let mut config = config.clone();
            config.registries.entry("*".to_owned()).or_default().plain_http = true;
            remote = Self::new(&config, reference, credential)?;
            root = remote.find_root(is_cached).await;
        }
        Ok((remote, root?))
    }

    /// Finds the reference's digest, and drops faulty endpoints from the rest of the pull.
    ///
    /// `is_cached` reports whether the caller has an image and may use it. For any other image the endpoint must
    /// deliver the manifest, because knowing a private image's digest must not grant access to it.
    async fn find_root(
        &mut self,
        is_cached: &(dyn Fn(&Endpoint, &Digest) -> bool + Sync),
    ) -> Result<Root, PullError> {
        let Success { value: (digest, bytes), index, faulty } =
            self.any(|endpoint| self.root_at(endpoint, is_cached)).await?;
        let endpoint = Arc::clone(&self.endpoints[index]);
        for index in faulty.into_iter().rev() {
            self.endpoints.remove(index);
        }
        Ok(Root { endpoint, digest, bytes })
    }

    /// Returns the reference's digest at one endpoint, with its manifest or index unless the image is cached.
    async fn root_at(
        &self,
        endpoint: &Endpoint,
        is_cached: &(dyn Fn(&Endpoint, &Digest) -> bool + Sync),
    ) -> Result<(Digest, Option<Bytes>), PullError> {
        let repository = self.reference.repository();
        let selector = self.reference.selector();
        let digest = match self.reference.digest() {
            Some(digest) => Ok(Some(digest.clone())),
            None => endpoint.tag_digest(repository, selector, ACCEPT).await,
        };
        if let Some(digest) = digest.map_err(|error| self.failed(error))?
            && is_cached(endpoint, &digest)
        {
            return Ok((digest, None));
        }
        let bytes = self.manifest_at(endpoint, selector).await?;
        Ok((Digest::of(&bytes), Some(bytes)))
    }

    /// Searches depth-first for the platform's manifest. An index entry without a platform is judged by its
    /// configuration.
    pub(super) async fn resolve(
        &self,
        root: &Root,
        platform: &Platform,
    ) -> Result<ResolvedImage, PullError> {
        let mut documents = Vec::new();
        let mut other_platforms = Vec::new();
        let mut pending = vec![Candidate {
            digest: root.digest.clone(),
            bytes: root.bytes.clone(),
            is_selected: true,
        }];
        for _ in 0..DOCUMENTS_MAX {
            let Some(Candidate { digest, bytes, is_selected }) = pending.pop() else { break };
            let bytes = match bytes {
                Some(bytes) => bytes,
                None => {
                    self.any(|endpoint| self.manifest_at(endpoint, digest.as_str())).await?.value
                }
            };
            documents.push(bytes.clone());
            let manifest = match self.document(&bytes)? {
                Document::Manifest(manifest) => manifest,
                Document::Index(index) => {
                    other_platforms.extend(index.platforms());
                    for digest in index.candidates(platform).into_iter().rev() {
                        let is_selected = index.has_platform(digest);
                        pending.push(Candidate {
                            digest: digest.clone(),
                            bytes: None,
                            is_selected,
                        });
                    }
                    continue;
                }
            };
            let bytes =
                self.any(|endpoint| self.config_at(endpoint, &manifest.config.digest)).await?.value;
            let configuration = Configuration::read(&bytes).map_err(|error| {
                self.invalid(format!("its configuration cannot be read: {error}"))
            })?;
            documents.push(bytes);
            if !is_selected && let Some(other) = configuration.find_platform_mismatch(platform) {
                other_platforms.push(other);
                continue;
            }
            return Ok(ResolvedImage {
                manifest_digest: digest,
                manifest,
                configuration,
                documents,
            });
        }
        if !pending.is_empty() {
            let reason = format!("no image for {platform} in the first {DOCUMENTS_MAX} manifests");
            return Err(self.invalid(reason));
        }
        Err(PullError::Platform {
            reference: self.reference.to_string(),
            platform: platform.clone(),
            available: other_platforms,
        })
    }

    /// Fetches and validates a manifest or index, so that invalid content causes a fallback to the next endpoint.
    async fn manifest_at(&self, endpoint: &Endpoint, selector: &str) -> Result<Bytes, PullError> {
        let repository = self.reference.repository();
        let bytes = endpoint.manifest(repository, selector, ACCEPT, MANIFEST_BYTES_MAX).await;
        let bytes = bytes.map_err(|error| self.failed(error))?;
        if let Ok(expected) = selector.parse() {
            self.verify("manifest", &expected, &Digest::of(&bytes))?;
        }
        self.document(&bytes)?;
        Ok(bytes)
    }

    async fn config_at(&self, endpoint: &Endpoint, digest: &Digest) -> Result<Bytes, PullError> {
        let repository = self.reference.repository();
        let bytes = endpoint.blob(repository, digest.as_str(), CONFIGURATION_BYTES_MAX).await;
        let bytes = bytes.map_err(|error| self.failed(error))?;
        self.verify("config", digest, &Digest::of(&bytes))?;
        Ok(bytes)
    }

    fn document(&self, bytes: &[u8]) -> Result<Document, PullError> {
        Document::read(bytes).map_err(|reason| self.invalid(format!("manifest: {reason}")))
    }
}
