//! Peer-to-peer layer downloads from other machines.
//!
//! The registry still resolves names and authorizes access. Peers are untrusted: data is accepted only if it matches
//! the layer's digest, so a slow or faulty peer only costs time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::BoxFuture;
use sha2::Digest as _;
use tokio::io::{self, AsyncRead, AsyncReadExt as _, BufReader};

use super::blocking;
use super::download::hash_file;
use crate::manifest::Descriptor;
use crate::reference::Digest;

/// The base timeout for fetching a layer from one peer. A microsecond per byte is added. Registries are rarely slower
/// than that.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Another machine that has pulled an image.
pub trait LayerPeer: Send + Sync {
    /// Requests a compressed layer from the peer ([`crate::Images::open_layer_for_peer`]).
    fn layer<'a>(
        &'a self,
        digest: &'a Digest,
    ) -> BoxFuture<'a, Option<Box<dyn AsyncRead + Send + Unpin>>>;
}

/// Tries to download the layer from a peer to `path`, and returns whether that succeeded.
pub(super) async fn download_from_peers(
    peers: &[Box<dyn LayerPeer>],
    layer: &Descriptor,
    path: &Path,
) -> bool {
    // Resume a partial download from the registry instead.
    if path.exists() {
        return false;
    }
    let unverified = &UnverifiedDownload(path.with_extension("lent")).0;
    for peer in peers {
        let limit = PEER_TIMEOUT.saturating_add(Duration::from_micros(layer.size));
        let received = tokio::time::timeout(limit, receive(&**peer, layer, unverified)).await;
        if received.is_ok_and(|digest| digest.as_ref() == Some(&layer.digest)) {
            return std::fs::rename(unverified, path).is_ok();
        }
        let _ = std::fs::remove_file(unverified);
    }
    false
}

/// A partial download from a peer, deleted on drop.
struct UnverifiedDownload(PathBuf);

impl Drop for UnverifiedDownload {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

async fn receive(peer: &dyn LayerPeer, layer: &Descriptor, path: &Path) -> Option<Digest> {
    let body = tokio::time::timeout(PEER_TIMEOUT, peer.layer(&layer.digest)).await.ok()??;
    let mut file =
        io::BufWriter::with_capacity(256 << 10, tokio::fs::File::create(path).await.ok()?);
    io::copy_buf(&mut BufReader::new(body.take(layer.size)), &mut file).await.ok()?;
    let path = path.to_owned();
    let (hash, _) = blocking(move || hash_file(&path)).await.ok()?;
    Some(Digest::from_bytes(&hash.finalize()))
}
