//! `podium-image/1`: one machine gives another the image in one of its slots, or a layer of a container's image.
//!
//! An [`BlobRequest`] and an [`BlobResponse`], postcard in frames; then the file as it is. Whoever gets it compares it with its digest, so it does
//! not matter which machine it is, nor whether the slot is written to meanwhile.

use std::io::{self, Read};
use std::time::Duration;

use podium_peer::frame::{self, FrameError};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// What is read of a slot, and sent, at once.
pub const PIECE_BYTES: usize = 128 * 1024;
const FRAME_BYTES: usize = 1024;
/// How long the other end may take for a frame, or to take a piece.
const PATIENCE: Duration = Duration::from_secs(30);
/// Pieces that were read and not sent yet.
const PIECES_WAITING: usize = 2;

/// The order of fields is the format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct BlobRequest {
    /// `sha256:…`
    digest: String,
}

/// The order of variants and fields is the format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum BlobResponse {
    /// So many bytes follow.
    Here {
        bytes: u64,
    },
    NotHere,
}

/// A file to give.
pub struct LocalBlob<R> {
    pub bytes: u64,
    pub file: R,
}

/// Asks for an image; gives its length, and the session, on which it comes.
pub async fn ask<S>(mut session: S, digest: &str) -> Result<(u64, S), String>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let asked = async {
        frame::say(&mut session, &BlobRequest { digest: digest.to_owned() }, PATIENCE).await?;
        frame::hear(&mut session, FRAME_BYTES, PATIENCE).await
    };
    match asked.await.map_err(|error: FrameError| error.to_string())? {
        BlobResponse::Here { bytes } => Ok((bytes, session)),
        BlobResponse::NotHere => Err("it does not have it, or gives it to others".to_owned()),
    }
}

/// Gives an image, if `find` has it.
pub async fn serve<S, R, F>(
    mut session: S,
    find: impl FnOnce(String) -> F,
) -> Result<(), FrameError>
where
    S: AsyncRead + AsyncWrite + Unpin,
    R: Read + Send + 'static,
    F: Future<Output = Option<LocalBlob<R>>>,
{
    let BlobRequest { digest } = frame::hear(&mut session, FRAME_BYTES, PATIENCE).await?;
    let Some(LocalBlob { bytes, file }) = find(digest).await else {
        return frame::say(&mut session, &BlobResponse::NotHere, PATIENCE).await;
    };
    frame::say(&mut session, &BlobResponse::Here { bytes }, PATIENCE).await?;
    let (pieces, mut waiting) = mpsc::channel(PIECES_WAITING);
    let reading = tokio::task::spawn_blocking(move || read(file.take(bytes), &pieces));
    while let Some(piece) = waiting.recv().await {
        let sent = timeout(PATIENCE, session.write_all(&piece)).await;
        sent.map_err(|_| FrameError::Slow(PATIENCE))??;
    }
    reading.await.map_err(io::Error::from)??;
    session.flush().await?;
    // The other end counts bytes; that nothing more comes is for TLS to say.
    session.shutdown().await?;
    Ok(())
}

/// Blocks. Ends early when nobody takes the pieces any more.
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
    async fn image_is_given_to_who_names_its_digest() {
        let content: Vec<u8> = (0..3 * PIECE_BYTES + 5).map(|at| (at % 251) as u8).collect();
        for (digest, has_it) in [("sha256:1", true), ("sha256:2", false)] {
            let (here, there) = duplex(4096);
            let held = io::Cursor::new(content.clone());
            let bytes = content.len() as u64;
            let find = move |asked: String| async move {
                (asked == "sha256:1").then_some(LocalBlob { bytes, file: held })
            };
            let serving = tokio::spawn(serve(there, find));
            match ask(here, digest).await {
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
    fn what_is_said_stays_as_it_is() {
        let bytes = |value: &BlobResponse| postcard::to_stdvec(value).expect("bytes");
        let ask = BlobRequest { digest: "ab".to_owned() };
        assert_eq!(postcard::to_stdvec(&ask).expect("bytes"), [2, b'a', b'b']);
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
