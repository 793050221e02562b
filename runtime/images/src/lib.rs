//! Container image service, the counterpart of containerd's: pulls and loads images into a content-addressed store, and
//! unpacks their layers for overlayfs.
//!
//! [`Collector`] deletes unused images when the disk fills. The agent applies pull policy and backoff, and the shim
//! mounts layers.
//!
//! # Invariants
//!
//! - Content is verified against its digest before it is used, and an unpacked layer against its diff ID. Legacy Docker
//!   archives have no layer digests, so only the diff ID is checked.
//! - A file or directory with its final name is complete, even after a crash; see [`Images::open`].
//! - Layers are shared between images and immutable.
//! - An image returned by [`Images::find_usable`] or a pull satisfies the signature policy, is accessible with the
//!   caller's credentials, and has layers that this process has verified.
//! - No entry of an image escapes its layer's directory, creates a device, or exceeds [`Limits`].
//!
//! Specifications: OCI image and distribution, and the equivalent Docker schema 2.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod artifact;
mod config;
#[doc(hidden)]
pub mod fuzz;
mod garbage_collector;
mod gc_policy;
mod layer_stack;
mod leases;
mod load;
mod locks;
mod manifest;
mod panic_boundary;
mod pull;
mod reference;
mod registry;
mod signature;
mod store;
mod unpack;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

pub use artifact::{ArtifactSource, RemoteFile};
pub use config::{Config, Credential, Limits, Mirror, Platform, Registry, Retries};
pub use garbage_collector::{Collector, Shortage};
pub use gc_policy::{DiskSpace, Thresholds, Usage};
pub use load::{ArchiveUpload, LoadError};
pub use manifest::{HealthCheck, ImageDefaults};
pub use panic_boundary::set_panic_boundary;
pub use pull::{LayerPeer, PullError, save};
pub use reference::{Digest, Reference, ReferenceError};
pub use registry::{DOWNLOAD_ROLE, RegistryError, credentials_for, serve_downloads};
pub use signature::SignatureRule;
pub use store::archives::LoadedArchive;
pub use store::{GcResult, StoreError, StoredImage};
pub use unpack::UnpackError;
pub use unpack::process::{UNPACK_ROLE, serve_unpack};

use leases::Leases;
use locks::Locks;
use pull::Pull;
use store::{ImageRecord, NameRecord, Store};

/// A locally stored image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerImage {
    /// The normalized reference that was requested.
    pub reference: Reference,
    /// The digest of the manifest or index. `<repository>@<digest>` is a pod's `imageID`.
    pub digest: Digest,
    /// The digest of the image configuration, which other runtimes call the image ID.
    pub config_digest: Digest,
    pub defaults: ImageDefaults,
    /// The unpacked layers, top first, as overlayfs expects them.
    pub layers: Vec<PathBuf>,
    /// The compressed size, as registries report it.
    pub size_bytes: u64,
}

/// The image store of this machine. Cheap to clone.
#[derive(Clone)]
pub struct Images {
    inner: Arc<Inner>,
}

struct Inner {
    store: Store,
    config: Config,
    /// Protects the layers of running pulls, which belong to no image yet.
    leases: Leases,
    /// Per-layer locks, so that concurrent pulls do not download a layer twice.
    layer_locks: Locks,
    /// Serializes archive loads, so that each one's free space check stays valid.
    loading: Arc<tokio::sync::Mutex<()>>,
}

impl Images {
    /// Opens or creates the image store in `dir`, and removes incomplete content. Only one process may use it at a
    /// time.
    pub fn open(dir: impl Into<PathBuf>, config: Config) -> Result<Self, StoreError> {
        let inner = Inner {
            store: Store::open(dir.into())?,
            config,
            leases: Leases::default(),
            layer_locks: Locks::default(),
            loading: Arc::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Pulls an image from its registry or a mirror, and records it under `reference`. A tag is always resolved again,
    /// but stored content is not downloaded. `credential` is for the registry; mirrors have their own. If the future is
    /// dropped, unpacking of the current layer still completes.
    ///
    /// The text of a [`PullError`] appears in the pod's Events.
    pub async fn pull(
        &self,
        reference: &Reference,
        platform: &Platform,
        credential: Option<&Credential>,
    ) -> Result<ContainerImage, PullError> {
        let record = self.pulling(reference, platform).run(credential).await?;
        Ok(self.image(reference.clone(), record))
    }

    /// Like [`Images::pull`], for an image that every machine may access. Layers are requested from peers before the
    /// registry, and are kept so that they can be served to peers.
    pub async fn pull_among(
        &self,
        reference: &Reference,
        platform: &Platform,
        peers: &[Box<dyn LayerPeer>],
    ) -> Result<ContainerImage, PullError> {
        let pull = Pull { peers: Some(peers), ..self.pulling(reference, platform) };
        Ok(self.image(reference.clone(), pull.run(None).await?))
    }

    /// Checks that a pull would find the image, without downloading or storing anything.
    pub async fn look_up(
        &self,
        reference: &Reference,
        credential: Option<&Credential>,
    ) -> Result<(), PullError> {
        pull::look_up(&self.inner.config, reference, credential).await
    }

    /// Opens a compressed layer to serve it to a peer, unless it has been garbage-collected.
    #[must_use]
    pub fn open_layer_for_peer(&self, layer: &Digest) -> Option<std::fs::File> {
        let store = &self.inner.store;
        [store.compressed_layer_path(layer), store.archive(layer)]
            .iter()
            .find_map(|path| std::fs::File::open(path).ok())
    }

    /// Loads the images of an archive under their names. They are pinned against the [`Collector`] until unloaded.
    ///
    /// On error no name has changed, except after a disk error.
    pub async fn load(
        &self,
        upload: ArchiveUpload,
        body: impl futures::Stream<Item = std::io::Result<bytes::Bytes>> + Unpin,
    ) -> Result<Vec<ContainerImage>, LoadError> {
        let loaded = load::run(&self.inner, upload, body).await?;
        Ok(loaded.into_iter().map(|(name, record)| self.image(name, record)).collect())
    }

    /// The images that were loaded from archives, sorted by name.
    pub fn loaded(&self) -> Result<Vec<ContainerImage>, StoreError> {
        let mut images = self.list()?;
        images.retain(|image| {
            self.inner.store.named(&image.reference).is_some_and(|name| name.is_loaded)
        });
        Ok(images)
    }

    /// Unpins a loaded image so that it can be garbage-collected. Returns whether it was loaded.
    pub fn unload(&self, reference: &Reference) -> Result<bool, StoreError> {
        let Some(name) = self.inner.store.named(reference).filter(|name| name.is_loaded) else {
            return Ok(false);
        };
        self.inner.store.release_archive(reference)?;
        self.inner.store.put_name(&NameRecord { is_loaded: false, ..name }).map(|()| true)
    }

    /// Streams a file that is not a container image. The caller must store and verify it.
    ///
    /// Returns [`PullError::Registry`] if no endpoint has the file. The body ends with that error when retries are
    /// exhausted.
    pub async fn file(&self, place: &ArtifactSource) -> Result<RemoteFile, PullError> {
        artifact::open(&self.inner.config, place).await
    }

    /// The stored image for `reference`, if a pod with these registry credentials may use it. Otherwise the caller must
    /// pull, which reports or repairs the problem. Contacts no registry.
    ///
    /// Fails if the layers cannot be read.
    pub async fn find_usable(
        &self,
        reference: &Reference,
        logins: &[Credential],
    ) -> Result<Option<ContainerImage>, StoreError> {
        let Inner { store, config, leases, .. } = &*self.inner;
        let Some(record) = self.record(reference) else { return Ok(None) };
        let rule = signature::rule_for(&config.signatures, reference);
        let is_signed = rule.is_none_or(|rule| store.is_signed(&record.digest, rule));
        if !is_signed || !store.is_accessible(&record.digest, reference.host(), logins) {
            return Ok(None);
        }
        let _lease = leases.take(record.diff_ids.iter().chain([&record.digest]));
        let store = store.clone();
        let diff_ids = record.diff_ids.clone();
        let is_intact = pull::blocking(move || store.are_intact(&diff_ids)).await?;
        Ok(is_intact.then(|| self.image(reference.clone(), record)))
    }

    /// The stored image for `reference`, for status reporting. Pods must use [`Images::find_usable`].
    #[must_use]
    pub fn get(&self, reference: &Reference) -> Option<ContainerImage> {
        Some(self.image(reference.clone(), self.record(reference)?))
    }

    /// All image names with their images, sorted by name.
    pub fn list(&self) -> Result<Vec<ContainerImage>, StoreError> {
        let mut names = self.inner.store.names()?;
        names.sort_by(|left, right| left.reference.cmp(&right.reference));
        let images = names.into_iter().filter_map(|name| {
            let record = self.inner.store.image(&name.digest)?;
            Some(self.image(name.reference, record))
        });
        Ok(images.collect())
    }

    /// All images, including unnamed ones, sorted by digest.
    pub fn stored(&self) -> Result<Vec<StoredImage>, StoreError> {
        self.inner.store.images()
    }

    /// The size and free space of the image file system.
    pub fn disk_space(&self) -> Result<DiskSpace, StoreError> {
        self.inner.store.disk_space()
    }

    /// Removes an image name. The content stays until [`Images::collect`].
    pub fn remove(&self, reference: &Reference) -> Result<(), StoreError> {
        self.inner.store.remove_name(reference)
    }

    /// Deletes every image that `choose` does not return, and all content that neither the remaining images nor running
    /// pulls need. `choose` receives all images. [`Images::get`] blocks meanwhile, so `choose` must not look up an
    /// image.
    ///
    /// On error, earlier deletions are not undone.
    pub async fn collect(
        &self,
        choose: impl FnOnce(&[StoredImage]) -> BTreeSet<Digest>,
    ) -> Result<GcResult, StoreError> {
        let collected = {
            let leased = self.inner.leases.hold();
            let keep = choose(&self.inner.store.images()?);
            self.inner.store.forget(&keep, &leased)?
        };
        let store = self.inner.store.clone();
        pull::blocking(move || store.sweep()).await?;
        Ok(collected)
    }

    fn record(&self, reference: &Reference) -> Option<ImageRecord> {
        let _not_collecting = self.inner.leases.hold();
        // A digest reference also matches the same content under another name.
        let store = &self.inner.store;
        store.find(reference).or_else(|| store.image(reference.digest()?))
    }

    fn pulling<'a>(&'a self, reference: &'a Reference, platform: &'a Platform) -> Pull<'a> {
        let Inner { store, config, leases, layer_locks, .. } = &*self.inner;
        Pull { store, config, layer_locks, leases, reference, platform, peers: None }
    }

    fn image(&self, reference: Reference, record: ImageRecord) -> ContainerImage {
        ContainerImage {
            reference,
            layers: self.inner.store.lower_directories(&record.diff_ids),
            digest: record.digest,
            config_digest: record.config,
            defaults: record.defaults,
            size_bytes: record.size_bytes,
        }
    }
}
