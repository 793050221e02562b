//! Maintenance-mode sessions with a machine that is not installed, has no config or cannot unlock its disk.
//!
//! Such a machine has no identity yet. It generates a key and prints the fingerprint on its console,
//! so that an operator can authenticate it before sending secrets. `podium_init::maintenance` defines the messages.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use podium_bootstrap::Fingerprint;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::frame::{self, FrameError};
use crate::identity::NodeKey;
use crate::tls::{Protocol, Session, Tls};

/// The maintenance port: TCP for sessions and UDP for the machine's announcements.
pub const PORT: u16 = 6445;
/// Timeout for a handshake or a frame.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for sending an image over a slow link, or for a machine that downloads one before responding.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum response size, enough to describe hundreds of disks.
const ANSWER_BYTES_MAX: usize = 64 * 1024;
/// Number of fingerprint bytes that are displayed. 128 bits resist second-preimage attacks and can be copied from a
/// screen.
const SHOWN_BYTES: usize = 16;

/// An endpoint for maintenance sessions.
#[derive(Clone)]
pub struct MaintenanceEndpoint {
    tls: Tls,
    key: Fingerprint,
}

impl MaintenanceEndpoint {
    /// Creates an endpoint with a new key. Fails if no randomness is available.
    pub fn new() -> io::Result<Self> {
        let key = NodeKey::generate().and_then(|pkcs8| NodeKey::from_pkcs8(&pkcs8));
        Self::with_key(&key.map_err(io::Error::other)?)
    }

    /// Creates an endpoint that proves this key: an admin key, or a machine's identity key.
    pub fn with_key(key: &NodeKey) -> io::Result<Self> {
        let tls = Tls::new(key, TIMEOUT).map_err(io::Error::other)?;
        Ok(Self { tls, key: key.fingerprint() })
    }

    /// Returns this endpoint's key fingerprint for display.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        shown(self.key)
    }

    /// Accepts a connection, on the machine that is in maintenance mode. Fails on a timeout or a different protocol.
    pub async fn accept(&self, stream: TcpStream, remote: SocketAddr) -> io::Result<Session> {
        let secured = timeout(TIMEOUT, self.tls.accept(stream, remote)).await??;
        if secured.protocol != Protocol::Setup {
            return Err(io::Error::other(
                "the client requested a node protocol, but this machine is in maintenance mode",
            ));
        }
        Ok(secured.into())
    }

    /// Connects without verifying the machine. Pass the session's fingerprint to [`shown`] to identify it.
    pub async fn connect_unverified(&self, address: SocketAddr) -> io::Result<Session> {
        Ok(timeout(TIMEOUT, self.tls.connect(address, Protocol::Setup)).await??.into())
    }

    /// Connects and verifies the machine's fingerprint.
    pub async fn connect_verified(
        &self,
        address: SocketAddr,
        fingerprint: &str,
    ) -> io::Result<Session> {
        let session = self.connect_unverified(address).await?;
        let actual = shown(session.fingerprint);
        if !is_same(fingerprint, &actual) {
            return Err(io::Error::other(format!(
                "the machine at {address} has the fingerprint {actual}, not {fingerprint}: it has rebooted, or is a \
                 different machine"
            )));
        }
        Ok(session)
    }
}

/// Runs a whole session: sends a request followed by the payload, and reads the response.
pub async fn ask<A: DeserializeOwned>(
    mut session: Session,
    request: &impl Serialize,
    bytes: &[u8],
) -> Result<A, FrameError> {
    frame::send(&mut session.stream, request, TIMEOUT).await?;
    // A machine that rejects the payload sends its reason and stops reading.
    let _ = frame::write(&mut session.stream, bytes, TRANSFER_TIMEOUT).await;
    let answer = frame::receive(&mut session.stream, ANSWER_BYTES_MAX, TRANSFER_TIMEOUT).await;
    let _ = timeout(TIMEOUT, session.stream.shutdown()).await;
    answer
}

/// Formats a fingerprint for display: `1a2b-3c4d-…`.
#[must_use]
pub fn shown(key: Fingerprint) -> String {
    let pairs = key.0.chunks(2).take(SHOWN_BYTES / 2);
    let groups = pairs.map(hex::encode);
    groups.collect::<Vec<String>>().join("-")
}

/// Compares a fingerprint that a user typed with the displayed one, ignoring dashes and case.
#[must_use]
pub fn is_same(typed: &str, shown: &str) -> bool {
    typed.replace('-', "").eq_ignore_ascii_case(&shown.replace('-', ""))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn connect_requires_matching_fingerprint() {
        let [machine, helper] =
            [MaintenanceEndpoint::new(), MaintenanceEndpoint::new()].map(|end| end.expect("a key"));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let (address, right) = (listener.local_addr().expect("an address"), machine.fingerprint());
        tokio::spawn(async move {
            while let Ok((stream, remote)) = listener.accept().await {
                let _ = machine.accept(stream, remote).await;
            }
        });
        for typed in [right.clone(), right.replace('-', "").to_uppercase()] {
            helper.connect_verified(address, &typed).await.expect("it is the one");
        }
        for typed in [&helper.fingerprint(), &right[..4], ""] {
            let error = helper.connect_verified(address, typed).await.expect_err("it is another");
            assert!(error.to_string().contains(&right), "{error}");
        }
    }
}
