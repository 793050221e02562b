//! Tells an expelled or removed machine so. It needs no token, which may have been replaced: the TLS handshake
//! identifies both sides.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::{Peers, Protocol};

/// Its client speaks first, so a machine in good standing receives nothing.
pub(crate) const PROTOCOL: Protocol = Protocol::Image;
const NOTICE: [u8; 8] = *b"expelled";
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether the voter with this key says that this machine is expelled.
pub async fn ask(peers: &Peers, voter: &[u8]) -> bool {
    let Ok(mut session) = peers.open(voter, PROTOCOL).await else { return false };
    let mut answer = [0; NOTICE.len()];
    let receive = async {
        session.stream.shutdown().await?;
        session.stream.read_exact(&mut answer).await
    };
    // Without a complete answer, the comparison fails.
    let _ = timeout(TIMEOUT, receive).await;
    answer == NOTICE
}

/// If this fails, the machine asks again.
pub(crate) async fn notify(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let send = async {
        stream.write_all(&NOTICE).await?;
        stream.shutdown().await?;
        // Closing with unread data would reset the connection.
        stream.read_u8().await
    };
    let _ = timeout(TIMEOUT, send).await;
}
