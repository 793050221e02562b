//! Unpacks and stores an image's layers in order, the counterpart of containerd's overlay snapshotter.
//!
//! Layers are unpacked bottom first, because an entry can refer to lower layers: through a parent directory that the
//! archive does not list, a hard link or a whiteout. A layer with such an entry is stored under a chain ID, and shared
//! only by images with the same lower layers. Every other layer is stored under its diff ID, and shared by all images
//! that contain it.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use crate::config::Limits;
use crate::reference::Digest;
use crate::store::{Store, StoreError};
use crate::unpack::{self, UnpackError, process};

/// The maximum number of lower directories that overlayfs can mount.
pub(crate) const LAYERS_MAX: usize = 500;

/// The reason why a downloaded layer was not stored.
#[derive(Debug)]
pub(crate) enum LayerRejection {
    Layer(UnpackError),
    Disk(StoreError),
}

/// The layers of one image, bottom first. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LayerStack {
    store: Store,
    layers: Arc<[LayerIds]>,
    /// The ID of the empty directory that is the root of an image without layers.
    scratch: Digest,
}

struct LayerIds {
    diff: Digest,
    chain: Digest,
}

impl LayerStack {
    pub(crate) fn new(store: &Store, diff_ids: &[Digest]) -> Self {
        let scratch = Digest::of(b"");
        let layers = diff_ids.iter().scan(scratch.clone(), |chain, diff| {
            // This text is shorter than a tar header, so no valid layer has a chain ID as its diff ID.
            *chain = Digest::of(format!("{chain} {diff}").as_bytes());
            Some(LayerIds { diff: diff.clone(), chain: chain.clone() })
        });
        Self { store: store.clone(), layers: layers.collect(), scratch }
    }

    /// Returns every ID under which one of the layers may be stored. Lease these IDs, which protects them from garbage
    /// collection, before calling another method.
    pub(crate) fn ids(&self) -> Vec<&Digest> {
        self.layers.iter().flat_map(|ids| [&ids.diff, &ids.chain]).chain([&self.scratch]).collect()
    }

    /// Whether a layer is stored and intact. Blocks.
    pub(crate) fn has(&self, index: usize) -> Result<bool, StoreError> {
        Ok(self.find(&self.layers[index])?.is_some())
    }

    /// Unpacks a layer of `size` compressed bytes and returns its actual diff ID. The layer is stored only if the diff
    /// ID is the expected one. All lower layers must be stored. Blocks.
    pub(crate) fn unpack(
        &self,
        index: usize,
        file: impl Read,
        size: u64,
        limits: &Limits,
        sandbox_program: Option<&Path>,
    ) -> Result<Digest, LayerRejection> {
        let ids = &self.layers[index];
        if self.has(index).map_err(LayerRejection::Disk)? {
            return Ok(ids.diff.clone());
        }
        let lower = self.stored(index).map_err(LayerRejection::Disk)?;
        let lower: Vec<_> = lower.iter().rev().map(|id| self.store.layer(id)).collect();
        let target = self.store.unpacking().map_err(LayerRejection::Disk)?;
        let unpacked = match sandbox_program {
            Some(program) => {
                let job = process::Job {
                    compressed_bytes: size,
                    target: target.clone(),
                    lower,
                    limits: *limits,
                };
                process::unpack(program, &job, file)
            }
            None => unpack::unpack(file, size, &target, &lower, limits),
        };
        let result = unpacked.map_err(LayerRejection::Layer).and_then(|unpacked| {
            if unpacked.diff_id == ids.diff {
                // A layer whose files depend on the layers below is stored under its chain ID, and any other under its
                // diff ID.
                let is_chained =
                    unpacked.depends_on_lower || self.store.has_implied_parents(&ids.diff);
                let id = if is_chained { &ids.chain } else { &ids.diff };
                self.store.adopt_layer(&target, id).map_err(LayerRejection::Disk)?;
            }
            Ok(unpacked.diff_id)
        });
        // The directory has either been renamed, or is not wanted.
        let _ = std::fs::remove_dir_all(&target);
        result
    }

    /// Returns the layer IDs to store in the image's record, bottom first. There is at least one. Blocks.
    pub(crate) fn finish(&self) -> Result<Vec<Digest>, StoreError> {
        if !self.layers.is_empty() {
            return self.stored(self.layers.len());
        }
        if !self.store.is_intact(&self.scratch)? {
            self.store.adopt_layer(&self.store.unpacking()?, &self.scratch)?;
        }
        Ok(vec![self.scratch.clone()])
    }

    /// The IDs under which the lowest `count` layers are stored.
    fn stored(&self, count: usize) -> Result<Vec<Digest>, StoreError> {
        let id = |ids: &LayerIds| {
            let path = self.store.layer(&ids.diff);
            let missing = StoreError::from_io("find the layer", &path);
            self.find(ids)?.ok_or_else(|| missing(io::ErrorKind::NotFound.into()))
        };
        self.layers.iter().take(count).map(id).collect()
    }

    fn find(&self, LayerIds { diff, chain }: &LayerIds) -> Result<Option<Digest>, StoreError> {
        if self.store.is_intact(chain)? {
            return Ok(Some(chain.clone()));
        }
        let is_usable = !self.store.has_implied_parents(diff) && self.store.is_intact(diff)?;
        Ok(is_usable.then(|| diff.clone()))
    }
}

#[cfg(test)]
mod tests;
