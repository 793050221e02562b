//! Peer-to-peer image protocol (`podium-image/1`): lets a machine download a container image layer from another
//! machine, or the OS image in one of that machine's A/B boot slots.
//!
//! A [`BlobRequest`] and a [`BlobResponse`] in framed postcard are followed by the raw file. The receiver verifies the
//! digest, so it need not trust the sender, and concurrent writes to the slot are harmless.

use std::io::{self, Read};
use std::time::Duration;

use podium_peer::frame::{self, FrameError};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// The chunk size for reading and sending.
pub const PIECE_BYTES: usize = 128 * 1024;
const FRAME_BYTES: usize = 1024;
/// Timeout for one frame or chunk.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of chunks that have been read but not yet sent.
const PIECES_WAITING: usize = 2;

/// A peer's request for a blob. The field order defines the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct BlobRequest {
    /// The blob's digest, as `sha256:…`.
    digest: String,
}

/// The response to a blob request. The order of variants and fields defines the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum BlobResponse {
    /// The blob follows, with this length.
    Here {
        bytes: u64,
    },
    NotHere,
}

/// A file to serve.
pub struct LocalBlob<R> {
    pub bytes: u64,
    pub file: R,
}

#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("the peer does not have the image, or is busy serving other peers")]
    NotHere,
}

/// Requests a blob. Returns its length and the session to read it from.
pub async fn request_blob<S>(mut session: S, digest: &str) -> Result<(u64, S), RequestError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    frame::send(&mut session, &BlobRequest { digest: digest.to_owned() }, IO_TIMEOUT).await?;
    match frame::receive(&mut session, FRAME_BYTES, IO_TIMEOUT).await? {
        BlobResponse::Here { bytes } => Ok((bytes, session)),
        BlobResponse::NotHere => Err(RequestError::NotHere),
    }
}

/// Serves a blob if `find` returns it.
pub async fn serve<S, R, F>(
    mut session: S,
    find: impl FnOnce(String) -> F,
) -> Result<(), FrameError>
where
    S: AsyncRead + AsyncWrite + Unpin,
    R: Read + Send + 'static,
    F: Future<Output = Option<LocalBlob<R>>>,
{
    let BlobRequest { digest } = frame::receive(&mut session, FRAME_BYTES, IO_TIMEOUT).await?;
    let Some(LocalBlob { bytes, file }) = find(digest).await else {
        return frame::send(&mut session, &BlobResponse::NotHere, IO_TIMEOUT).await;
    };
    frame::send(&mut session, &BlobResponse::Here { bytes }, IO_TIMEOUT).await?;
    let (pieces, mut waiting) = mpsc::channel(PIECES_WAITING);
    let reading = podium_tasks::spawn_blocking(move || read(file.take(bytes), &pieces));
    while let Some(piece) = waiting.recv().await {
        let sent = timeout(IO_TIMEOUT, session.write_all(&piece)).await;
        sent.map_err(|_| FrameError::Slow(IO_TIMEOUT))??;
    }
    reading.await.map_err(io::Error::from)??;
    session.flush().await?;
    // The receiver counts bytes. The TLS shutdown signals the end of the stream.
    session.shutdown().await?;
    Ok(())
}

/// Reads the file in chunks. Blocks, and stops early if the receiver is dropped.
fn read(mut file: impl Read, pieces: &mpsc::Sender<Vec<u8>>) -> io::Result<()> {
    loop {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        file.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece)?;
        if piece.is_empty() || pieces.blocking_send(piece).is_err() {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn blob_is_served_by_digest() {
        let content: Vec<u8> = (0..3 * PIECE_BYTES + 5).map(|at| (at % 251) as u8).collect();
        for (digest, has_it) in [("sha256:1", true), ("sha256:2", false)] {
            let (here, there) = duplex(4096);
            let held = io::Cursor::new(content.clone());
            let bytes = content.len() as u64;
            let find = move |exchange: String| async move {
                (exchange == "sha256:1").then_some(LocalBlob { bytes, file: held })
            };
            let serving = tokio::spawn(serve(there, find));
            match request_blob(here, digest).await {
                Ok((length, mut session)) => {
                    let mut got = Vec::new();
                    session.read_to_end(&mut got).await.expect("read");
                    assert!(has_it && length == bytes && got == content);
                }
                Err(_) => assert!(!has_it),
            }
            serving.await.expect("no panic").expect("served");
        }
    }

    #[test]
    fn blob_protocol_encoding_is_stable() {
        let bytes = |value: &BlobResponse| postcard::to_stdvec(value).expect("bytes");
        let request_blob = BlobRequest { digest: "ab".to_owned() };
        assert_eq!(postcard::to_stdvec(&request_blob).expect("bytes"), [2, b'a', b'b']);
        assert_eq!(bytes(&BlobResponse::Here { bytes: 300 }), [0, 0xac, 2]);
        assert_eq!(bytes(&BlobResponse::NotHere), [1]);
    }

    #[test]
    fn peer_image_format_matches_its_fixtures() {
        podium_formats::Format::new("peer-image", 1)
            .postcard::<BlobRequest>("request")
            .postcard::<BlobResponse>("response")
            .check();
    }
}
