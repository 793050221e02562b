//! Chooses the nodes from which to download a container image's layers: a few of those whose Node status lists the
//! image.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use podium_api::client::SharedClient;
use podium_api::node_watch::lenders;
use podium_images::{Digest, LayerPeer, Reference};
use podium_node_common::peer_session;
use podium_peer::{Peers, Protocol};
use podium_store::StoreHandle;
use podium_uplink::machine_directory::MachineDirectory;
use tokio::io::AsyncRead;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::peer_to_peer_protocol;

/// Timeout for querying a voter, so that a slow voter does not delay pulls.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Selects the peers to fetch layers from.
pub struct PeerSelector {
    /// This machine's name.
    pub name: String,
    pub client: SharedClient,
    pub state: Arc<dyn StoreHandle>,
    pub peers: Arc<Peers>,
    pub directory: watch::Receiver<MachineDirectory>,
}

impl PeerSelector {
    /// Returns the peers that have the image. A worker whose cached Nodes lack their image lists asks a voter.
    pub(super) async fn peers_with(self: &Arc<Self>, image: &Reference) -> Vec<Box<dyn LayerPeer>> {
        let image = image.to_string();
        let mut names = lenders(&self.state.local(), &self.name, &image);
        if names.is_empty() {
            names = timeout(QUERY_TIMEOUT, self.client.list_image_peers(&image))
                .await
                .unwrap_or_default();
        }
        let machine =
            |name| -> Box<dyn LayerPeer> { Box::new(Machine { name, selector: Arc::clone(self) }) };
        names.into_iter().map(machine).collect()
    }
}

struct Machine {
    name: String,
    selector: Arc<PeerSelector>,
}

impl LayerPeer for Machine {
    fn layer<'a>(
        &'a self,
        digest: &'a Digest,
    ) -> BoxFuture<'a, Option<Box<dyn AsyncRead + Send + Unpin>>> {
        Box::pin(async move {
            let PeerSelector { peers, directory, .. } = &*self.selector;
            let session =
                peer_session::open(peers, directory, &self.name, Protocol::Image).await.ok()?;
            let (_, layer) =
                peer_to_peer_protocol::request_blob(session, digest.as_str()).await.ok()?;
            Some(Box::new(layer) as Box<dyn AsyncRead + Send + Unpin>)
        })
    }
}
