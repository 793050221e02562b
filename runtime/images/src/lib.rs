//! Container images: gets them from registries or out of archives, keeps them by content, and unpacks their layers for overlayfs.
//!
//! When their disk fills, those go that nobody uses ([`Collector`]).
//!
//! Elsewhere: when to pull (the agent, by pull policy and back-off), and mounting (the shim).
//!
//! # Invariants
//!
//! - Nothing is unpacked or believed before it matches the digest that led to it; a layer's unpacked content matches its diff id.
//!   Docker's older archives have no digests of layers: there the diff id alone counts.
//! - A file or folder under its final name is whole, whatever happened to the machine; see [`Images::open`].
//! - Layers are shared between images and never change once they have their name.
//! - What [`Images::usable`] and a pull give out has the signature that its name asks for, is for the login that asks, and its layers were
//!   seen whole by this process: however it came here.
//! - Nothing in an image reaches outside its layer's folder, is a device, or takes more than [`Limits`] allow.
//!
//! Specifications: OCI image and distribution; Docker's schema 2, which says the same in other words.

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
pub use manifest::ImageDefaults;
pub use panic_boundary::set_panic_boundary;
pub use pull::{LayerPeer, PullError, save};
pub use reference::{Digest, Reference, ReferenceError};
pub use registry::{RegistryError, credentials_for};
pub use signature::SignatureRule;
pub use store::{GcResult, StoreError, StoredImage};
pub use unpack::UnpackError;

use leases::Leases;
use locks::Locks;
use pull::Pull;
use store::{ImageRecord, NameRecord, Store};

/// An image that is on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerImage {
    /// How it was asked for, in full.
    pub reference: Reference,
    /// What the reference led to: the digest of a manifest, or of an index of several. `<repository>@<digest>` is a pod's `imageID`.
    pub digest: Digest,
    /// The digest of its configuration, which other runtimes call the image's id.
    pub config_digest: Digest,
    /// What it wants for its containers.
    pub defaults: ImageDefaults,
    /// Its unpacked layers, top first, ready for overlayfs.
    pub layers: Vec<PathBuf>,
    /// What was downloaded for it, in bytes, as registries count.
    pub size_bytes: u64,
}

/// The images of this machine. Cheap to clone.
#[derive(Clone)]
pub struct Images {
    inner: Arc<Inner>,
}

struct Inner {
    store: Store,
    config: Config,
    /// A pull's layers belong to no image until it is done.
    leases: Leases,
    /// Who gets a layer at the moment, by its digest: pulls wait for each other's layers instead of getting them twice.
    getting: Locks,
    /// Archives come one after the other, so that each finds the room that it has counted on.
    loading: Arc<tokio::sync::Mutex<()>>,
}

impl Images {
    /// Opens the images in `dir`, made if missing, and clears what an earlier process left half done. One process at a time.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the folder cannot be used.
    pub fn open(dir: impl Into<PathBuf>, config: Config) -> Result<Self, StoreError> {
        let inner = Inner {
            store: Store::open(dir.into())?,
            config,
            leases: Leases::default(),
            getting: Locks::default(),
            loading: Arc::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Gets an image from its registry, or the registry's mirrors, and remembers it under `reference`. The registry is asked what a
    /// tag means now even if the image is here; content that is here is not fetched again. `credential` is for the registry itself;
    /// mirrors have their own. Runs to the end of a layer's unpacking even if dropped.
    ///
    /// # Errors
    ///
    /// [`PullError`], whose text is what a pod's events show.
    pub async fn pull(
        &self,
        reference: &Reference,
        platform: &Platform,
        credential: Option<&Credential>,
    ) -> Result<ContainerImage, PullError> {
        let record = self.pulling(reference, platform).run(credential).await?;
        Ok(self.image(reference.clone(), record))
    }

    /// The same of an image that every machine may have: neighbours are asked for its layers first, and can borrow them from now on.
    ///
    /// # Errors
    ///
    /// As [`Images::pull`].
    pub async fn pull_among(
        &self,
        reference: &Reference,
        platform: &Platform,
        neighbours: &[Box<dyn LayerPeer>],
    ) -> Result<ContainerImage, PullError> {
        let pull = Pull { neighbours: Some(neighbours), ..self.pulling(reference, platform) };
        Ok(self.image(reference.clone(), pull.run(None).await?))
    }

    /// A layer of such an image, as it came, unless the disk has been short since.
    #[must_use]
    pub fn lend(&self, layer: &Digest) -> Option<std::fs::File> {
        std::fs::File::open(self.inner.store.packed(layer)).ok()
    }

    /// Takes the images of an archive, under the names that they have there. No [`Collector`] deletes them until they are unloaded.
    ///
    /// # Errors
    ///
    /// [`LoadError`]; no name has changed then, unless it is the disk's.
    pub async fn load(
        &self,
        offer: ArchiveUpload,
        body: impl futures::Stream<Item = std::io::Result<bytes::Bytes>> + Unpin,
    ) -> Result<Vec<ContainerImage>, LoadError> {
        let taken = load::run(&self.inner, offer, body).await?;
        Ok(taken.into_iter().map(|(name, record)| self.image(name, record)).collect())
    }

    /// The images that are loaded, in the order of their names.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the disk cannot be read.
    pub fn loaded(&self) -> Result<Vec<ContainerImage>, StoreError> {
        let mut all = self.list()?;
        all.retain(|it| self.inner.store.named(&it.reference).is_some_and(|name| name.is_loaded));
        Ok(all)
    }

    /// Makes a loaded image one like any other, which goes when the disk is short. Says whether it was loaded.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the disk refuses.
    pub fn unload(&self, reference: &Reference) -> Result<bool, StoreError> {
        let Some(name) = self.inner.store.named(reference).filter(|name| name.is_loaded) else {
            return Ok(false);
        };
        self.inner.store.put_name(&NameRecord { is_loaded: false, ..name }).map(|()| true)
    }

    /// A file that is no container's image, as it comes. Nothing of it is kept, and nothing compared with its digest: whoever asks
    /// does both.
    ///
    /// # Errors
    ///
    /// [`PullError::Registry`] if no place has it; the body ends with it if the download breaks too often.
    pub async fn file(&self, place: &ArtifactSource) -> Result<RemoteFile, PullError> {
        artifact::open(&self.inner.config, place).await
    }

    /// The image that `reference` led to last, if a pod with these logins at its registry may use it as it is. Otherwise it has to be pulled,
    /// which says what is wrong, or mends it. Asks no registry.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if its layers cannot be read just now.
    pub async fn usable(
        &self,
        reference: &Reference,
        logins: &[Credential],
    ) -> Result<Option<ContainerImage>, StoreError> {
        let Inner { store, config, leases, .. } = &*self.inner;
        let Some(record) = self.record(reference) else { return Ok(None) };
        let rule = signature::rule_for(&config.signatures, reference);
        if !rule.is_none_or(|rule| store.is_signed(&record.digest, rule))
            || !store.is_for(&record.digest, reference.host(), logins)
        {
            return Ok(None);
        }
        let _layers = leases.take(record.diff_ids.iter().chain([&record.digest]));
        let (store, diff_ids) = (store.clone(), record.diff_ids.clone());
        let is_whole = pull::blocking(move || store.has_all_whole(&diff_ids)).await?;
        Ok(is_whole.then(|| self.image(reference.clone(), record)))
    }

    /// The image that `reference` led to last, if all of it is here: to tell of it. Pods get theirs by [`Images::usable`].
    #[must_use]
    pub fn get(&self, reference: &Reference) -> Option<ContainerImage> {
        Some(self.image(reference.clone(), self.record(reference)?))
    }

    /// Every name with its image, in the names' order.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the disk cannot be read.
    pub fn list(&self) -> Result<Vec<ContainerImage>, StoreError> {
        let mut names = self.inner.store.names()?;
        names.sort_by(|left, right| left.reference.cmp(&right.reference));
        let found = names.into_iter().filter_map(|name| {
            let record = self.inner.store.image(&name.digest)?;
            Some(self.image(name.reference, record))
        });
        Ok(found.collect())
    }

    /// Every image, in the order of digests, whether a name leads to it or not.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the disk cannot be read.
    pub fn stored(&self) -> Result<Vec<StoredImage>, StoreError> {
        self.inner.store.images()
    }

    /// How full the disk of the images is.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the disk cannot be asked.
    pub fn disk_space(&self) -> Result<DiskSpace, StoreError> {
        self.inner.store.disk_space()
    }

    /// Forgets a name. The content stays until [`Images::collect`].
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the disk refuses.
    pub fn remove(&self, reference: &Reference) -> Result<(), StoreError> {
        self.inner.store.remove_name(reference)
    }

    /// Deletes every image that `choose` does not name, with whatever neither the others nor running pulls need. `choose` gets all
    /// images there are, and must not ask for one: meanwhile [`Images::get`] waits, so that nobody is given an image that goes.
    ///
    /// # Errors
    ///
    /// [`StoreError`] if the disk refuses; what was deleted until then stays deleted.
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
        // By digest, the same content under another name will do.
        let store = &self.inner.store;
        store.find(reference).or_else(|| store.image(reference.digest()?))
    }

    fn pulling<'a>(&'a self, reference: &'a Reference, platform: &'a Platform) -> Pull<'a> {
        let Inner { store, config, leases, getting, .. } = &*self.inner;
        Pull { store, config, getting, leases, reference, platform, neighbours: None }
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
