//! Sessions with a machine that cannot be a node yet: it has no config, or cannot open its disk.
//!
//! Such a machine has no secret to prove and knows nobody. It makes a key, and shows the key's fingerprint on its console: who has read
//! it there knows whom they tell their secrets. What is said is `podium_init::maintenance`'s.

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

/// Where such a machine listens (TCP), and to where it calls out (UDP).
pub const PORT: u16 = 6445;
/// How long the other end may take for a handshake or a frame.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// For an image over a bad line, and for a machine that fetches one before it answers.
pub const LONG_PATIENCE: Duration = Duration::from_secs(600);
/// A machine with hundreds of disks describes itself in less.
const ANSWER_BYTES_MAX: usize = 64 * 1024;
/// 128 bits: nobody finds a second key for them, and a person can copy them from a screen.
const SHOWN_BYTES: usize = 16;

/// One end of such sessions, with a key that lives as long as it does.
#[derive(Clone)]
pub struct MaintenanceEndpoint {
    tls: Tls,
    key: Fingerprint,
}

impl MaintenanceEndpoint {
    /// With a new key.
    ///
    /// # Errors
    /// There is no randomness.
    pub fn new() -> io::Result<Self> {
        let key = NodeKey::generate().and_then(|pkcs8| NodeKey::from_pkcs8(&pkcs8));
        let key = key.map_err(io::Error::other)?;
        let tls = Tls::new(&key, PATIENCE).map_err(io::Error::other)?;
        Ok(Self { tls, key: key.fingerprint() })
    }

    /// What the other end will see.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        shown(self.key)
    }

    /// The machine's side of a connection.
    ///
    /// # Errors
    /// The other end is slow, or speaks something else.
    pub async fn accept(&self, stream: TcpStream, remote: SocketAddr) -> io::Result<Session> {
        let secured = timeout(PATIENCE, self.tls.accept(stream, remote)).await??;
        if secured.protocol != Protocol::Setup {
            return Err(io::Error::other("it takes this machine for a node"));
        }
        Ok(secured.into())
    }

    /// A session with whoever is there; [`shown`] of the session's fingerprint says who.
    ///
    /// # Errors
    /// Nobody waits there.
    pub async fn meet(&self, address: SocketAddr) -> io::Result<Session> {
        Ok(timeout(PATIENCE, self.tls.connect(address, Protocol::Setup)).await??.into())
    }

    /// A session with the machine of this fingerprint.
    ///
    /// # Errors
    /// Nobody waits there, or another machine.
    pub async fn reach(&self, address: SocketAddr, fingerprint: &str) -> io::Result<Session> {
        let session = self.meet(address).await?;
        let found = shown(session.fingerprint);
        if !is_same(fingerprint, &found) {
            return Err(io::Error::other(format!(
                "the machine at {address} has the fingerprint {found}, not {fingerprint}: it has rebooted, or is another"
            )));
        }
        Ok(session)
    }
}

/// The whole of a session: a question, these bytes behind it, and the answer.
///
/// # Errors
/// There is no answer.
pub async fn ask<A: DeserializeOwned>(
    mut session: Session,
    question: &impl Serialize,
    bytes: &[u8],
) -> Result<A, FrameError> {
    frame::say(&mut session.stream, question, PATIENCE).await?;
    // Who refuses them has said why, and reads no more.
    let _ = frame::write(&mut session.stream, bytes, LONG_PATIENCE).await;
    let answer = frame::hear(&mut session.stream, ANSWER_BYTES_MAX, LONG_PATIENCE).await;
    let _ = timeout(PATIENCE, session.stream.shutdown()).await;
    answer
}

/// A fingerprint as people compare it: `1a2b-3c4d-…`.
#[must_use]
pub fn shown(key: Fingerprint) -> String {
    let pairs = key.0.chunks(2).take(SHOWN_BYTES / 2);
    let groups = pairs.map(|pair| pair.iter().map(|byte| format!("{byte:02x}")).collect());
    groups.collect::<Vec<String>>().join("-")
}

/// Whether somebody has typed this fingerprint, with its dashes or without.
#[must_use]
pub fn is_same(typed: &str, shown: &str) -> bool {
    typed.replace('-', "").eq_ignore_ascii_case(&shown.replace('-', ""))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn only_the_machine_of_the_fingerprint_is_reached() {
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
            helper.reach(address, &typed).await.expect("it is the one");
        }
        for typed in [&helper.fingerprint(), &right[..4], ""] {
            let error = helper.reach(address, typed).await.expect_err("it is another");
            assert!(error.to_string().contains(&right), "{error}");
        }
    }
}
