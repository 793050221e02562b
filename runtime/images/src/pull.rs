//! Image pull: reference → manifest → configuration → layers. Each is verified against its digest before use.

mod download;
mod layer;
mod peer_to_peer;
mod remote;
mod resolve;
mod save;
mod signatures;

use podium_std_ext::format_chain;
use thiserror::Error;

use crate::config::{Config, Credential, Platform};
use crate::layer_stack::{LAYERS_MAX, LayerStack};
use crate::leases::Leases;
use crate::locks::Locks;
use crate::manifest::Descriptor;
use crate::reference::{Digest, Reference};
use crate::registry::{Endpoint, RegistryError};
use crate::store::{ImageRecord, NameRecord, Store, StoreError};
use crate::unpack::UnpackError;

pub use peer_to_peer::LayerPeer;
use remote::RemoteRepository;
use resolve::ResolvedImage;
pub use save::save;

/// The size limit of manifests and indexes, from the distribution specification.
pub(crate) const MANIFEST_BYTES_MAX: usize = 4 << 20;

/// The size limit of image configurations. It is large because they carry the image's whole history.
pub(crate) const CONFIGURATION_BYTES_MAX: usize = 8 << 20;

/// A failed pull (`ErrImagePull`). Messages name the request, the endpoint and the cause.
#[derive(Debug, Error)]
pub enum PullError {
    /// No endpoint delivered the content.
    #[error("failed to pull image {reference:?}: {}", join(places))]
    Registry {
        reference: String,
        /// Each endpoint's error, in the order tried.
        places: Vec<RegistryError>,
    },
    /// The content does not match its digest.
    #[error(
        "failed to pull image {reference:?}: {what} digest mismatch: expected {expected}, got {actual}"
    )]
    Digest {
        reference: String,
        /// The kind of content: `manifest`, `config` or `layer`.
        what: &'static str,
        expected: Digest,
        actual: Digest,
    },
    /// The machine config requires a signature, and the image has no valid one.
    #[error(
        "failed to pull image {reference:?}: {digest} is not signed by a key that imageSignatures has for {rule} ({others} other signatures)"
    )]
    Unsigned {
        reference: String,
        digest: Digest,
        /// The image pattern of the signature rule that applies.
        rule: String,
        /// The number of signatures that were not accepted.
        others: usize,
    },
    /// The manifest or configuration is invalid.
    #[error("failed to pull image {reference:?}: {reason}")]
    Invalid { reference: String, reason: String },
    /// The image has no variant for this platform.
    #[error("failed to pull image {reference:?}: no match for platform {platform} in manifest: it has {}", available.join(", "))]
    Platform { reference: String, platform: Platform, available: Vec<String> },
    /// A layer cannot be unpacked.
    #[error("failed to pull image {reference:?}: layer {layer}: {}", format_chain(source))]
    Unpack { reference: String, layer: Digest, source: UnpackError },
    /// The image store failed.
    #[error("failed to pull image {reference:?}: {}", format_chain(source))]
    Disk { reference: String, source: StoreError },
}

fn join(places: &[RegistryError]) -> String {
    places.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// The state of one image pull.
pub(crate) struct Pull<'a> {
    pub(crate) store: &'a Store,
    pub(crate) config: &'a Config,
    pub(crate) layer_locks: &'a Locks,
    pub(crate) leases: &'a Leases,
    pub(crate) reference: &'a Reference,
    pub(crate) platform: &'a Platform,
    /// The peers to try first for layers; `None` disables peer-to-peer distribution of this image.
    pub(crate) peers: Option<&'a [Box<dyn LayerPeer>]>,
}

impl Pull<'_> {
    /// Pulls the image, skipping content that is already stored.
    pub(crate) async fn run(
        &self,
        credential: Option<&Credential>,
    ) -> Result<ImageRecord, PullError> {
        // A mirror serves all pods of the machine, so only an image from the registry itself is tied to the credential.
        let credential_for =
            |endpoint: &Endpoint| if endpoint.is_mirror() { None } else { credential };
        let is_cached_for =
            |endpoint: &Endpoint, image: &Digest| self.is_cached(image, credential_for(endpoint));
        let (remote, root) =
            RemoteRepository::open(self.config, self.reference, credential, &is_cached_for).await?;
        let _image_lease = self.leases.take([&root.digest]);
        self.require_signature(&remote, &root.endpoint, &root.digest).await?;
        let stored = self.store.image(&root.digest);
        let _layer_lease = self.leases.take(stored.iter().flat_map(|record| &record.diff_ids));
        let intact_record = match stored {
            Some(record) if self.are_intact(&record.diff_ids).await? => Some(record),
            Some(_) | None => None,
        };
        if let Some(record) = &intact_record
            && is_cached_for(&root.endpoint, &root.digest)
        {
            self.put_name(record)?;
            return Ok(record.clone());
        }
        // Even for a stored image, fetching the manifest is what proves access with this credential.
        let resolved = remote.resolve(&root, self.platform).await?;
        self.record_credential(&root.digest, credential_for(&root.endpoint))?;
        match intact_record {
            Some(record) => self.put_name(&record).map(|()| record),
            None => self.store_image(&remote, root.digest, resolved).await,
        }
    }

    /// Fetches the missing layers, then records and names the image.
    async fn store_image(
        &self,
        remote: &RemoteRepository<'_>,
        digest: Digest,
        resolved: ResolvedImage,
    ) -> Result<ImageRecord, PullError> {
        let layers = &resolved.manifest.layers;
        let configuration = resolved.configuration;
        let _downloads = self.leases.take(layers.iter().map(|layer| &layer.digest));
        let diff_ids = configuration.rootfs.diff_ids;
        self.check_layers(layers, &diff_ids)?;
        let stack = LayerStack::new(self.store, &diff_ids);
        let _layers = self.leases.take(stack.ids());
        self.ensure_layers(remote, layers, &diff_ids, &stack).await?;
        let diff_ids =
            blocking(move || stack.finish()).await.map_err(|source| self.disk_error(source))?;
        let record = ImageRecord {
            digest,
            manifest: resolved.manifest_digest,
            config: resolved.manifest.config.digest.clone(),
            size_bytes: (layers.iter().map(|layer| layer.size))
                .fold(resolved.manifest.config.size, u64::saturating_add),
            diff_ids,
            defaults: configuration.config.unwrap_or_default(),
        };
        self.store.put_image(&record).map_err(|source| self.disk_error(source))?;
        self.put_name(&record)?;
        Ok(record)
    }

    /// Records which credentials may use the image. A public image stays public.
    fn record_credential(
        &self,
        image: &Digest,
        login: Option<&Credential>,
    ) -> Result<(), PullError> {
        let recorded = match login {
            None => self.store.make_public(image),
            Some(_) if self.is_cached(image, login) => Ok(()),
            Some(login) => self.store.add_login(image, self.reference.host(), login),
        };
        recorded.map_err(|source| self.disk_error(source))
    }

    /// Whether the image is stored and may be used with these credentials.
    fn is_cached(&self, image: &Digest, login: Option<&Credential>) -> bool {
        let logins = login.map(std::slice::from_ref).unwrap_or_default();
        self.store.image(image).is_some()
            && self.store.is_accessible(image, self.reference.host(), logins)
    }

    async fn are_intact(&self, diff_ids: &[Digest]) -> Result<bool, PullError> {
        let store = self.store.clone();
        let diff_ids = diff_ids.to_vec();
        blocking(move || store.are_intact(&diff_ids))
            .await
            .map_err(|source| self.disk_error(source))
    }

    /// Points the pulled reference at the image. A loaded image stays pinned if it has not changed.
    fn put_name(&self, record: &ImageRecord) -> Result<(), PullError> {
        let reference = self.reference.clone();
        let digest = record.digest.clone();
        let before = self.store.named(&reference);
        let is_loaded = before.is_some_and(|name| name.is_loaded && name.digest == digest);
        let name = NameRecord { reference, digest, is_loaded };
        self.store.put_name(&name).map_err(|source| self.disk_error(source))
    }

    /// Checks that the manifest and the configuration agree on the layers, and that these are within the limits.
    fn check_layers(&self, layers: &[Descriptor], diff_ids: &[Digest]) -> Result<(), PullError> {
        if layers.len() != diff_ids.len() {
            let reason = format!(
                "its manifest has {} layers, its configuration {}",
                layers.len(),
                diff_ids.len()
            );
            return Err(self.invalid(reason));
        }
        if layers.len() > LAYERS_MAX {
            return Err(self.invalid(format!(
                "the image has {} layers, which exceeds the limit of {LAYERS_MAX}",
                layers.len()
            )));
        }
        let size_max = self.config.limits.layer_download_bytes;
        for Descriptor { digest, size } in layers {
            if *size > size_max {
                return Err(self.invalid(format!(
                    "layer {digest} has {size} bytes, more than the {size_max} allowed"
                )));
            }
        }
        Ok(())
    }

    fn invalid(&self, reason: impl Into<String>) -> PullError {
        PullError::Invalid { reference: self.reference.to_string(), reason: reason.into() }
    }

    fn disk_error(&self, source: StoreError) -> PullError {
        PullError::Disk { reference: self.reference.to_string(), source }
    }
}

/// Asks the registry and its mirrors, once each, whether they have an image. A tag costs only a HEAD request, which
/// registries do not count as a pull.
pub(crate) async fn look_up(
    config: &Config,
    reference: &Reference,
    credential: Option<&Credential>,
) -> Result<(), PullError> {
    let mut config = config.clone();
    config.retries.count = 0;
    let is_digest_enough = |_: &Endpoint, _: &Digest| reference.digest().is_none();
    RemoteRepository::open(&config, reference, credential, &is_digest_enough).await.map(drop)
}

/// Runs blocking work on Tokio's blocking pool.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match podium_tasks::spawn_blocking(|| crate::panic_boundary::run(work)).await {
        Ok(value) => value.expect("blocking work on an image panicked"),
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The runtime is shutting down and will drop this task.
            Err(_) => std::future::pending().await,
        },
    }
}
