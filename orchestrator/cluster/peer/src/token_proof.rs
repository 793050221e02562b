//! Proving the token without sending it.
//!
//! A proof is a MAC under the token over: which side proves, what only the two ends of this TLS session can compute, and
//! both keys. A relay that speaks TLS with both sides has two sessions, and a proof for one is none for the other; a proof
//! sent back to where it came from is one for the wrong side.

use futures::FutureExt as _;
use podium_bootstrap::Fingerprint;
use ring::hmac;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::frame::{self, FrameError};
use crate::timeouts::PeerTimeouts;
use crate::tls::AuthenticatedStream;

/// Before the proof, nobody is owed more memory than this.
const PROOF_FRAME_BYTES: usize = 256;
/// RFC 1123: no host name is longer.
const NAME_BYTES_MAX: usize = 63;

/// What the token is used for. Each use has a key of its own, so that what is made for one is nothing for the other.
#[derive(Clone)]
pub(crate) struct TokenKeys {
    proof: hmac::Key,
    pub(crate) announcement: hmac::Key,
}

impl TokenKeys {
    pub(crate) fn new(token: &[u8]) -> Self {
        let token = hmac::Key::new(hmac::HMAC_SHA256, token);
        let derive =
            |label: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, hmac::sign(&token, label).as_ref());
        Self {
            proof: derive(b"podium peer 1: proof"),
            announcement: derive(b"podium peer 1: announcement"),
        }
    }
}

/// The secret of the machines that may vote. What is made of it names a key, and is nothing for a machine with another.
#[derive(Clone)]
pub(crate) struct VoterToken(hmac::Key);

impl VoterToken {
    pub(crate) fn new(token: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, token))
    }

    /// What shows that the machine of this key has the token.
    pub(crate) fn voucher(&self, key: Fingerprint) -> [u8; 32] {
        hmac::sign(&self.0, &Self::statement(key)).as_ref().try_into().unwrap_or([0; 32])
    }

    /// Whether a voucher is for the machine of this key.
    pub(crate) fn vouches(&self, key: Fingerprint, voucher: &[u8; 32]) -> bool {
        hmac::verify(&self.0, &Self::statement(key), voucher).is_ok()
    }

    fn statement(key: Fingerprint) -> Vec<u8> {
        [b"podium peer 1: may vote".as_slice(), &key.0].concat()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Server,
}

impl Side {
    fn other(self) -> Self {
        match self {
            Self::Client => Self::Server,
            Self::Server => Self::Client,
        }
    }
}

/// The first thing that each side of a meeting says. Who has the voters' token says its voucher behind it, in the same frame, where
/// versions that know of none do not look.
#[derive(Serialize, Deserialize)]
enum ProofMessage {
    V1 { name: String, proof: [u8; 32] },
}

/// Why somebody is not met.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProofError {
    /// Its name, as it says.
    #[error("({name}): proves another token")]
    AnotherToken { name: String },
    #[error(transparent)]
    Frame(#[from] FrameError),
}

/// Who has proven the token.
pub(crate) struct AuthenticatedPeer {
    /// As it says.
    pub(crate) name: String,
    /// It has the voters' token too, or this end has none to compare.
    pub(crate) is_vouched: bool,
}

/// Proves the tokens to the other end, and wants to see its proof.
pub(crate) async fn exchange(
    secured: &mut AuthenticatedStream,
    side: Side,
    (keys, voters): (&TokenKeys, Option<&VoterToken>),
    (mine, name): (Fingerprint, &str),
    pace: &PeerTimeouts,
) -> Result<AuthenticatedPeer, ProofError> {
    let statement = |prover: Side| {
        let (client, server) = match side {
            Side::Client => (mine, secured.fingerprint),
            Side::Server => (secured.fingerprint, mine),
        };
        let role: &[u8] = match prover {
            Side::Client => b"client",
            Side::Server => b"server",
        };
        [role, &secured.exported, &client.0, &server.0].concat()
    };
    let own = hmac::sign(&keys.proof, &statement(side));
    let expected = statement(side.other());
    let proof = own.as_ref().try_into().unwrap_or([0; 32]);
    let opening = ProofMessage::V1 { name: name.to_owned(), proof };
    let voucher = voters.map(|token| token.voucher(mine));
    frame::say(&mut secured.stream, &(opening, voucher), pace.connect).await?;
    let heard = timeout(pace.connect, frame::read(&mut secured.stream, PROOF_FRAME_BYTES)).await;
    let (ProofMessage::V1 { name, proof }, voucher) =
        opened(&heard.map_err(|_| FrameError::Slow(pace.connect))??)?;
    let name = printable(&name);
    let vouches = |token: &VoterToken| {
        voucher.is_some_and(|voucher| token.vouches(secured.fingerprint, &voucher))
    };
    match hmac::verify(&keys.proof, &expected, &proof) {
        Ok(()) => Ok(AuthenticatedPeer { name, is_vouched: voters.is_none_or(vouches) }),
        Err(_) => Err(ProofError::AnotherToken { name }),
    }
}

fn opened(frame: &[u8]) -> Result<(ProofMessage, Option<[u8; 32]>), FrameError> {
    let (opening, rest) = postcard::take_from_bytes(frame)?;
    Ok((opening, postcard::from_bytes(rest).unwrap_or_default()))
}

/// Reads the first frame of a stranger, for the fuzzer.
pub(crate) fn read_opening(mut bytes: &[u8]) {
    let read = frame::read(&mut bytes, PROOF_FRAME_BYTES).now_or_never();
    if let Some(Ok(frame)) = read
        && let Ok((ProofMessage::V1 { name, .. }, _)) = opened(&frame)
    {
        assert!(printable(&name).len() <= NAME_BYTES_MAX);
    }
}

/// A stranger's word goes to a console: only what a host may be called is shown.
pub(crate) fn printable(name: &str) -> String {
    let plain = |it: &char| it.is_ascii_alphanumeric() || matches!(it, '-' | '.');
    name.chars().filter(plain).take(NAME_BYTES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_with_a_voucher_and_without_read_each_others_opening() {
        let opening = || ProofMessage::V1 { name: "n".repeat(NAME_BYTES_MAX), proof: [1; 32] };
        let older = postcard::to_stdvec(&opening()).expect("bytes");
        assert!(matches!(opened(&older), Ok((_, None))));
        let newer = postcard::to_stdvec(&(opening(), Some([2_u8; 32]))).expect("bytes");
        assert!(newer.len() <= PROOF_FRAME_BYTES && newer.starts_with(&older));
        assert!(postcard::from_bytes::<ProofMessage>(&newer).is_ok());
        assert_eq!(opened(&newer).expect("an opening").1, Some([2; 32]));
    }

    #[test]
    fn a_strangers_name_cannot_write_to_the_console() {
        assert_eq!(printable("n1"), "n1");
        assert_eq!(printable("\u{1b}[2Jn1\nok"), "2Jn1ok");
        assert_eq!(printable(&"x".repeat(500)).len(), NAME_BYTES_MAX);
    }

    #[test]
    fn peer_proof_format_matches_its_fixtures() {
        podium_formats::Format::new("peer-proof", 1)
            .postcard::<(ProofMessage, Option<[u8; 32]>)>("opening")
            .check();
    }
}
