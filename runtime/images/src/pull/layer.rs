//! The layers of one pull: downloaded in parallel, from other nodes or the registry, and unpacked in order.

use std::fs::File;

use futures::{TryStreamExt as _, stream};

use super::remote::RemoteRepository;
use super::{Pull, PullError, blocking, peer_to_peer};
use crate::layer_stack::{LayerRejection, LayerStack};
use crate::manifest::Descriptor;
use crate::reference::Digest;
use crate::store::StoreError;

impl Pull<'_> {
    /// Ensures that every layer is unpacked. `layers` and `diff_ids` have the same length.
    pub(super) async fn ensure_layers(
        &self,
        remote: &RemoteRepository<'_>,
        layers: &[Descriptor],
        diff_ids: &[Digest],
        stack: &LayerStack,
    ) -> Result<(), PullError> {
        let unpacked_count = &tokio::sync::watch::Sender::new(0);
        stream::iter((0..layers.len()).map(Ok))
            .try_for_each_concurrent(self.config.parallel_layers.max(1), |index| async move {
                let file = self.fetch_layer(remote, &layers[index], stack, index).await?;
                // Downloads run in parallel, but a layer is unpacked only after all lower ones.
                let _ = unpacked_count.subscribe().wait_for(|count| *count == index).await;
                if let Some(file) = file {
                    let actual = self.unpack_layer(file, &layers[index], stack, index).await?;
                    remote.verify("layer content (diff id)", &diff_ids[index], &actual)?;
                }
                unpacked_count.send_replace(index + 1);
                Ok(())
            })
            .await
    }

    /// Downloads and opens a layer, or returns `None` if it is stored. The layer's lock ends on return: two pulls
    /// could deadlock if the caller held it while it waits for lower layers.
    async fn fetch_layer(
        &self,
        remote: &RemoteRepository<'_>,
        layer: &Descriptor,
        stack: &LayerStack,
        index: usize,
    ) -> Result<Option<File>, PullError> {
        let _lock = self.layer_locks.hold(&layer.digest).await;
        let stack = stack.clone();
        if blocking(move || stack.has(index)).await.map_err(|source| self.disk_error(source))? {
            return Ok(None);
        }
        let path = self.store.download_path(&layer.digest);
        if !peer_to_peer::download_from_peers(self.peers.unwrap_or_default(), layer, &path).await {
            remote.download(layer, &path).await?;
        }
        if self.peers.is_some() {
            // If the link fails, peers fall back to the registry.
            let _ = std::fs::hard_link(&path, self.store.compressed_layer_path(&layer.digest));
        }
        File::open(&path).map(Some).map_err(|error| {
            self.disk_error(StoreError::from_io("open the download", &path)(error))
        })
    }

    /// Unpacks a downloaded layer and deletes the download. Returns the layer's actual diff ID.
    async fn unpack_layer(
        &self,
        file: File,
        layer: &Descriptor,
        stack: &LayerStack,
        index: usize,
    ) -> Result<Digest, PullError> {
        let lock = self.layer_locks.hold(&layer.digest).await;
        let stack = stack.clone();
        let limits = self.config.limits;
        let size = layer.size;
        let path = self.store.download_path(&layer.digest);
        let sandbox_program = self.config.sandbox_program.clone();
        let unpacked = blocking(move || {
            let unpacked = stack.unpack(index, file, size, &limits, sandbox_program.as_deref());
            let _ = std::fs::remove_file(path);
            // The lock is held until here even if the pull was cancelled.
            drop(lock);
            unpacked
        });
        match unpacked.await {
            Ok(actual) => Ok(actual),
            Err(LayerRejection::Disk(source)) => Err(self.disk_error(source)),
            Err(LayerRejection::Layer(source)) => Err(PullError::Unpack {
                reference: self.reference.to_string(),
                layer: layer.digest.clone(),
                source,
            }),
        }
    }
}
