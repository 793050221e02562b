//! Copies the images of `podium load` to a machine that joined later. They come only from voters: a worker is not
//! trusted to say what a name means.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::stream;
use podium_images::{ArchiveUpload, Digest, Images, LoadError, LoadedArchive, Platform};
use podium_node_common::peer_session;
use podium_peer::{Peers, Protocol};
use podium_uplink::machine_directory::MachineDirectory;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::watch;

use crate::peer_to_peer_protocol::{PIECE_BYTES, request_blob};

const INDEX_BYTES_MAX: u64 = 4 << 20;
const INDEX_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay doubles from one second. The next `node` process tries again.
const ATTEMPTS: u32 = 10;

pub struct LoadedImageCopier {
    pub name: String,
    pub images: Images,
    pub peers: Arc<Peers>,
    pub directory: watch::Receiver<MachineDirectory>,
    /// Exists once the images have been copied, so that one which is unloaded later does not return.
    pub marker: PathBuf,
}

impl LoadedImageCopier {
    /// Copies the images once a voter is known, with retries. Does nothing if an earlier process has copied them.
    pub async fn run(mut self) {
        if self.marker.exists() {
            return;
        }
        let has_voter =
            |machines: &MachineDirectory| machines.values().any(|machine| machine.voter);
        if self.directory.wait_for(has_voter).await.is_err() {
            return;
        }
        for attempt in 0..ATTEMPTS {
            let Err(error) = self.copy_from_voters().await else { return };
            tracing::info!("the cluster's loaded images are not all copied yet: {error:#}");
            tokio::time::sleep(Duration::from_secs(1 << attempt)).await;
        }
    }

    /// Asks every voter, because one may be as new as this machine.
    async fn copy_from_voters(&self) -> anyhow::Result<()> {
        let voters: Vec<String> = self
            .directory
            .borrow()
            .iter()
            .filter(|(name, machine)| machine.voter && **name != self.name)
            .map(|(name, _)| name.clone())
            .collect();
        let mut result = Ok(());
        for voter in voters {
            result = result.and(self.copy_from(&voter).await.context(voter));
        }
        result?;
        Ok(tokio::fs::write(&self.marker, "").await?)
    }

    /// Loads each archive in the voter's index that has an image which this machine lacks.
    async fn copy_from(&self, voter: &str) -> anyhow::Result<()> {
        let (bytes, body) = self.open(voter, &LoadedArchive::index_id()).await?;
        let mut index = Vec::new();
        tokio::time::timeout(
            INDEX_TIMEOUT,
            body.take(bytes.min(INDEX_BYTES_MAX)).read_to_end(&mut index),
        )
        .await??;
        for archive in serde_json::from_slice::<Vec<LoadedArchive>>(&index)? {
            let present = self.images.loaded()?;
            if archive.names.iter().all(|name| present.iter().any(|image| image.reference == *name))
            {
                continue;
            }
            match self.load(voter, &archive).await? {
                // Built for another architecture, for example. Another attempt would not help.
                Err(LoadError::Invalid(reason)) => {
                    tracing::warn!("cannot use a loaded image of {voter}: {reason}");
                }
                result => result?,
            }
        }
        Ok(())
    }

    /// Downloads and loads one archive, then drops the names that the voter has since unloaded or replaced. The outer
    /// error is that of the connection.
    async fn load(
        &self,
        voter: &str,
        archive: &LoadedArchive,
    ) -> anyhow::Result<Result<(), LoadError>> {
        let (bytes, body) = self.open(voter, &archive.id).await?;
        let pieces = stream::try_unfold(body, |mut body| async move {
            let mut piece = Vec::with_capacity(PIECE_BYTES);
            let length = body.read_buf(&mut piece).await?;
            Ok((length > 0).then(|| (piece.into(), body)))
        });
        let upload =
            ArchiveUpload { bytes, name: archive.loaded_as.clone(), platform: Platform::host() };
        Ok(self.images.load(upload, Box::pin(pieces)).await.and_then(|images| {
            for outdated in images.iter().filter(|image| !archive.names.contains(&image.reference))
            {
                self.images.unload(&outdated.reference)?;
                self.images.remove(&outdated.reference)?;
            }
            Ok(())
        }))
    }

    async fn open(
        &self,
        voter: &str,
        id: &Digest,
    ) -> anyhow::Result<(u64, impl AsyncRead + Unpin + use<>)> {
        let session = peer_session::open(&self.peers, &self.directory, voter, Protocol::Image)
            .await
            .map_err(anyhow::Error::msg)?;
        request_blob(session, id.as_str()).await.map_err(anyhow::Error::msg)
    }
}
