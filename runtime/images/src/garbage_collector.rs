//! Image garbage collector, the counterpart of the kubelet's image GC manager. It applies [`crate::gc_policy`] to the
//! image store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::gc_policy::{DiskSpace, Thresholds, Usage, choose};
use crate::pull::blocking;
use crate::reference::{Digest, Reference};
use crate::store::{StoreError, StoredImage};
use crate::{GcResult, Images};

/// The result of an image garbage collection that could not free enough space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The disk space before the collection.
    pub disk: DiskSpace,
    pub freed_bytes: u64,
}

/// Deletes unused images when the disk fills.
pub struct Collector {
    images: Images,
    /// Returns the references of all images that are in use or about to be.
    in_use: Box<dyn Fn() -> BTreeSet<Reference> + Send + Sync>,
    thresholds: Thresholds,
    usage: Usage,
    /// The cached disk usage of each layer. Layers never change, so each is measured once.
    layer_bytes: BTreeMap<Digest, u64>,
}

impl Collector {
    /// Creates a collector. Image lookups block while `in_use` runs, so it must not look up an image itself.
    #[must_use]
    pub fn new(
        images: Images,
        thresholds: Thresholds,
        in_use: impl Fn() -> BTreeSet<Reference> + Send + Sync + 'static,
    ) -> Self {
        Self {
            images,
            in_use: Box::new(in_use),
            thresholds,
            usage: Usage::default(),
            layer_bytes: BTreeMap::new(),
        }
    }

    /// Runs one garbage collection pass. `now` is monotonic. Call it regularly even when there is free space, because
    /// it records when images were last used. `space` measures the disk. Returns a shortage if not enough could be
    /// freed.
    pub async fn run_pass(
        &mut self,
        space: impl Fn() -> Result<DiskSpace, StoreError>,
        now: Duration,
    ) -> Result<Option<Shortage>, StoreError> {
        let images = self.images.stored()?;
        self.record_usage(&images, now);
        if self.thresholds.excess_bytes(space()?) == 0 {
            return Ok(None);
        }
        // Deleting partial downloads and the layers cached for peers may be enough.
        // This collection keeps every image.
        self.images
            .collect(|stored| stored.iter().map(|image| image.digest.clone()).collect())
            .await?;
        let disk = space()?;
        let wanted = self.thresholds.excess_bytes(disk);
        if wanted == 0 {
            return Ok(None);
        }
        self.measure(&images, now).await;
        let (collected, freed_bytes) = self.free(wanted, now).await?;
        let GcResult { images, layers } = collected;
        tracing::info!(wanted, freed_bytes, images, layers, "deleted unused images");
        Ok((freed_bytes < wanted).then_some(Shortage { disk, freed_bytes }))
    }

    /// Deletes unused images until `wanted_bytes` are freed. Returns what was deleted, and its size.
    async fn free(
        &mut self,
        wanted_bytes: u64,
        now: Duration,
    ) -> Result<(GcResult, u64), StoreError> {
        let images = self.images.clone();
        let mut freed = 0;
        let collected = images.collect(|stored| {
            // Check again under the lock: an image may have come into use since.
            self.record_usage(stored, now);
            let unused = self.usage.unused(stored, self.thresholds.age_min, now);
            let (chosen, freed_bytes) = choose(stored, &unused, &self.layer_bytes, wanted_bytes);
            freed = freed_bytes;
            let kept = stored.iter().filter(|image| !chosen.contains(&image.digest));
            kept.map(|image| image.digest.clone()).collect()
        });
        Ok((collected.await?, freed))
    }

    fn record_usage(&mut self, images: &[StoredImage], now: Duration) {
        let mut in_use = (self.in_use)();
        in_use.extend(self.images.inner.config.pinned.iter().cloned());
        self.usage.note(images, &in_use, now);
    }

    /// Measures the layers of unused images.
    async fn measure(&mut self, images: &[StoredImage], now: Duration) {
        let unused = self.usage.unused(images, self.thresholds.age_min, now);
        let layers = unused.into_iter().flat_map(|image| &image.layers);
        let unmeasured = layers.filter(|layer| !self.layer_bytes.contains_key(layer));
        let unmeasured: BTreeSet<Digest> = unmeasured.cloned().collect();
        let store = self.images.inner.store.clone();
        let measured = blocking(move || {
            let bytes = unmeasured.iter().map(|layer| store.layer_bytes(layer)).collect::<Vec<_>>();
            unmeasured.into_iter().zip(bytes)
        });
        self.layer_bytes.extend(measured.await);
        let existing: BTreeSet<&Digest> = images.iter().flat_map(|image| &image.layers).collect();
        self.layer_bytes.retain(|layer, _| existing.contains(layer));
    }
}
