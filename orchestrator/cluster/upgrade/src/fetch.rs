//! OS image download: from a peer that has the image, or else from the URL or registry in the upgrade request.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use podium_images::{ArtifactSource, Images, PullError, ReferenceError};
use podium_node_images::peer_to_peer_protocol::{self, PIECE_BYTES};
use podium_peer::{Peers, Protocol, ReachError};
use podium_store::{StoreHandle, View};
use podium_types::kind::resources;
use podium_types::{Machine, ObjectKey, OsImage, OsStatus};
use podium_uplink::machine_directory::MachineDirectory;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::watch;
use tokio::time::timeout;

use super::receive::Body;

/// Timeout for a peer's response. The peer may have to find the file on a slow disk.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// The sources of OS images.
pub struct Sources {
    /// This machine's name.
    pub name: String,
    /// Cluster state, which lists the machines and their boot slots.
    pub state: Arc<dyn StoreHandle>,
    /// Provides the machines' keys.
    pub directory: watch::Receiver<MachineDirectory>,
    pub peers: Arc<Peers>,
    /// Client for registries and web servers.
    pub images: Images,
}

pub(crate) struct ImageStream {
    /// The length, if it is known.
    pub(crate) bytes: Option<u64>,
    pub(crate) body: Body,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("cannot fetch the image from {machine}: {source}")]
    Peer { machine: String, source: PeerError },
    #[error("timed out fetching the image from {0}")]
    PeerTimeout(String),
    #[error("no machine has the image, and no URL or registry reference is set")]
    NoSource,
    #[error(transparent)]
    Reference(#[from] ReferenceError),
    #[error(transparent)]
    Download(#[from] PullError),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    #[error("the machine is not in this cluster")]
    UnknownMachine,
    #[error(transparent)]
    Unreachable(#[from] ReachError),
    #[error("{0}")]
    Request(peer_to_peer_protocol::RequestError),
}

impl Sources {
    /// Opens the image from the first source that has it.
    pub(crate) async fn open(&self, image: &OsImage) -> Result<ImageStream, FetchError> {
        let holders = list_holders(&self.state.local(), &image.digest, &self.name);
        let mut last_error = FetchError::NoSource;
        for machine in holders {
            match timeout(PEER_TIMEOUT, self.open_from_peer(&machine, &image.digest)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(source)) => last_error = FetchError::Peer { machine, source },
                Err(_) => last_error = FetchError::PeerTimeout(machine),
            }
        }
        let Some(location) = parse_location(image)? else { return Err(last_error) };
        let file = self.images.file(&location).await?;
        let body = file.body.map(|chunk| chunk.map_err(io::Error::other));
        Ok(ImageStream { bytes: file.bytes, body: body.boxed() })
    }

    async fn open_from_peer(&self, machine: &str, digest: &str) -> Result<ImageStream, PeerError> {
        let key = self.directory.borrow().get(machine).map(|entry| entry.key.clone());
        let key = key.ok_or(PeerError::UnknownMachine)?;
        let session = self.peers.open(&key, Protocol::Image).await?;
        let response = peer_to_peer_protocol::request_blob(session.stream, digest).await;
        let (bytes, stream) = response.map_err(PeerError::Request)?;
        Ok(ImageStream { bytes: Some(bytes), body: read_body(stream, bytes).boxed() })
    }
}

/// Streams exactly this many bytes from a session.
fn read_body(
    stream: impl AsyncRead + Unpin + Send + 'static,
    bytes: u64,
) -> impl futures::Stream<Item = io::Result<Bytes>> + Send {
    stream::try_unfold((stream, bytes), |(mut stream, left)| async move {
        if left == 0 {
            return Ok(None);
        }
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        let limit = left.min(PIECE_BYTES as u64);
        match (&mut stream).take(limit).read_buf(&mut piece).await? {
            0 => Err(io::Error::other(format!("the transfer ended with {left} bytes missing"))),
            read => Ok(Some((Bytes::from(piece), (stream, left.saturating_sub(read as u64))))),
        }
    })
}

fn parse_location(image: &OsImage) -> Result<Option<ArtifactSource>, ReferenceError> {
    Ok(match (&image.url, &image.reference) {
        (Some(url), _) => Some(ArtifactSource::Url(url.clone())),
        (None, Some(reference)) => {
            Some(ArtifactSource::Blob(reference.parse()?, image.digest.parse()?))
        }
        (None, None) => None,
    })
}

/// Returns the machines that have the image in a boot slot, starting after this machine in name order to spread the
/// load.
fn list_holders(view: &View, digest: &str, me: &str) -> Vec<String> {
    let has_image = |status: &OsStatus| {
        let slots = [Some(&status.running), status.other.as_ref()];
        slots.into_iter().flatten().any(|slot| slot.digest == digest)
    };
    let prefix = ObjectKey::prefix(&resources::MACHINES, None);
    let holders = view.range(&prefix).filter_map(|record| {
        let machine: Machine = serde_json::from_slice(&record.value).ok()?;
        has_image(machine.status?.os.as_ref()?).then_some(ObjectKey::parse(&record.key)?.name)
    });
    let (mut after, before): (Vec<String>, Vec<String>) =
        holders.filter(|name| name != me).partition(|name| name.as_str() > me);
    after.extend(before);
    after
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;
    use podium_store::{EphemeralStore, Operation, Transaction, TransactionId};
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn image_holders_are_ordered_starting_after_this_machine() {
        let store = EphemeralStore::default();
        let slot = |digest: &str| json!({"version": "0.2.0", "digest": digest});
        let machines = [
            ("n1", json!({"running": slot("new")})),
            ("n2", json!({"running": slot("old"), "other": slot("new")})),
            ("n3", json!({"running": slot("new")})),
            ("n4", json!({"running": slot("old")})),
            ("n5", json!({"running": slot("new")})),
        ];
        let operations = machines.into_iter().map(|(name, os)| {
            let key = ObjectKey::new(resources::MACHINES, "", name).storage_key().into();
            let object = json!({"metadata": {"name": name}, "status": {"os": os}});
            Operation::Put { key, value: object.to_string().into() }
        });
        let (id, guards, operations) = (TransactionId(1), Vec::new(), operations.collect());
        store.transact(Transaction { id, guards, operations }).await.expect("written");
        assert_eq!(list_holders(&store.local(), "new", "n3"), ["n5", "n1", "n2"]);
        assert!(list_holders(&store.local(), "another", "n3").is_empty());
    }

    #[tokio::test]
    async fn truncated_transfer_is_an_error() {
        let collect = |sent: &'static [u8]| async move {
            let pieces: Vec<Bytes> = read_body(sent, 5).try_collect().await?;
            Ok::<_, io::Error>(pieces.concat())
        };
        assert_eq!(collect(b"image and more").await.expect("whole"), b"image");
        assert!(collect(b"imag").await.is_err());
    }

    #[test]
    fn image_location_comes_from_upgrade_request() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        let image = OsImage { digest: digest.clone(), ..OsImage::default() };
        assert_eq!(parse_location(&image), Ok(None));
        let reference = Some("registry.example/podium:0.2.0".to_owned());
        let blob = parse_location(&OsImage { reference: reference.clone(), ..image.clone() });
        let blob = blob.expect("a place").expect("a place").to_string();
        assert_eq!(blob, format!("registry.example/podium@{digest}"));
        let url = Some("https://a/b.efi".to_owned());
        let by_url = parse_location(&OsImage { url, reference, ..image.clone() });
        assert_eq!(by_url, Ok(Some(ArtifactSource::Url("https://a/b.efi".to_owned()))));
        assert!(parse_location(&OsImage { reference: Some("A B".to_owned()), ..image }).is_err());
    }
}
