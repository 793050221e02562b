//! Proves to a peer that this machine knows a shared token, without sending the token. The proof is bound to the TLS
//! session (channel binding).
//!
//! A proof is a MAC, keyed by the token, over the sender's role, the TLS exporter value and both keys. A man in the
//! middle has two TLS sessions, and a proof for one is invalid in the other. A proof that is sent back to its sender
//! has the wrong role.

use futures::FutureExt as _;
use podium_bootstrap::Fingerprint;
use ring::hmac;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::frame::{self, FrameError};
use crate::timeouts::PeerTimeouts;
use crate::tls::AuthenticatedStream;

/// Maximum frame size before authentication.
const PROOF_FRAME_BYTES: usize = 256;
/// Maximum hostname length (RFC 1123).
const NAME_BYTES_MAX: usize = 63;

/// Keys derived from the cluster token, one per purpose for domain separation.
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

/// The secret of machines that may become voters. A proof of it is bound to one identity key and is useless with any
/// other.
#[derive(Clone)]
pub(crate) struct VoterToken(hmac::Key);

impl VoterToken {
    pub(crate) fn new(token: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, token))
    }

    /// Returns proof that the machine with this key has the voter token.
    pub(crate) fn voucher(&self, key: Fingerprint) -> [u8; 32] {
        hmac::sign(&self.0, &Self::statement(key)).as_ref().try_into().unwrap_or([0; 32])
    }

    /// Verifies a voter token proof for this key.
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

/// The first message from each side of a connection, which proves the cluster token. A voter token proof may follow in
/// the same frame, where older versions ignore it.
#[derive(Serialize, Deserialize)]
enum ProofMessage {
    V1 { name: String, proof: [u8; 32] },
}

/// A peer authentication error.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProofError {
    /// A token mismatch, with the peer's self-reported name.
    #[error("({name}): proves another token")]
    AnotherToken { name: String },
    #[error(transparent)]
    Frame(#[from] FrameError),
}

/// A peer that has proven the cluster token.
pub(crate) struct AuthenticatedPeer {
    /// The name that the peer reports for itself, which is not verified.
    pub(crate) name: String,
    /// Whether the peer also has the voter token, or this machine has no voter token to check against.
    pub(crate) is_vouched: bool,
}

/// Sends this side's token proofs and verifies the peer's. The proof of the cluster token is an HMAC bound to this TLS
/// session. A `voucher` proves the voter token; without a voter token on this side, every peer counts as vouched for.
pub(crate) async fn exchange(
    secured: &mut AuthenticatedStream,
    side: Side,
    (keys, voter_token): (&TokenKeys, Option<&VoterToken>),
    (own_key, name): (Fingerprint, &str),
    timeouts: &PeerTimeouts,
) -> Result<AuthenticatedPeer, ProofError> {
    let (client, server) = match side {
        Side::Client => (own_key, secured.fingerprint),
        Side::Server => (secured.fingerprint, own_key),
    };
    let own_tag =
        hmac::sign(&keys.proof, &build_statement(side, &secured.exported, client, server));
    let expected = build_statement(side.other(), &secured.exported, client, server);
    let proof = own_tag.as_ref().try_into().unwrap_or([0; 32]);
    let opening = ProofMessage::V1 { name: name.to_owned(), proof };
    let voucher = voter_token.map(|token| token.voucher(own_key));
    frame::send(&mut secured.stream, &(opening, voucher), timeouts.connect).await?;
    let received =
        timeout(timeouts.connect, frame::read(&mut secured.stream, PROOF_FRAME_BYTES)).await;
    let (ProofMessage::V1 { name, proof }, voucher) =
        parse_opening(&received.map_err(|_| FrameError::Slow(timeouts.connect))??)?;
    let name = sanitize_name(&name);
    let vouches = |token: &VoterToken| {
        voucher.is_some_and(|voucher| token.vouches(secured.fingerprint, &voucher))
    };
    match hmac::verify(&keys.proof, &expected, &proof) {
        Ok(()) => Ok(AuthenticatedPeer { name, is_vouched: voter_token.is_none_or(vouches) }),
        Err(_) => Err(ProofError::AnotherToken { name }),
    }
}

/// Returns the bytes that `prover` authenticates with the cluster token.
fn build_statement(
    prover: Side,
    exported: &[u8; 32],
    client: Fingerprint,
    server: Fingerprint,
) -> Vec<u8> {
    let role: &[u8] = match prover {
        Side::Client => b"client",
        Side::Server => b"server",
    };
    [role, exported, &client.0, &server.0].concat()
}

fn parse_opening(frame: &[u8]) -> Result<(ProofMessage, Option<[u8; 32]>), FrameError> {
    let (opening, rest) = postcard::take_from_bytes(frame)?;
    // Older versions send no voter token proof. A peer without a readable one is not trusted to vote.
    Ok((opening, postcard::from_bytes(rest).unwrap_or_default()))
}

/// Parses an unauthenticated peer's first frame, for the fuzzer.
pub(crate) fn read_opening(mut bytes: &[u8]) {
    let read = frame::read(&mut bytes, PROOF_FRAME_BYTES).now_or_never();
    if let Some(Ok(frame)) = read
        && let Ok((ProofMessage::V1 { name, .. }, _)) = parse_opening(&frame)
    {
        assert!(sanitize_name(&name).len() <= NAME_BYTES_MAX);
    }
}

/// Reduces an untrusted name to hostname characters, so that it is safe to print on a console.
pub(crate) fn sanitize_name(name: &str) -> String {
    let is_allowed =
        |character: &char| character.is_ascii_alphanumeric() || matches!(character, '-' | '.');
    name.chars().filter(is_allowed).take(NAME_BYTES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_token_proof_decodes_with_and_without_a_voter_token_proof() {
        let opening = || ProofMessage::V1 { name: "n".repeat(NAME_BYTES_MAX), proof: [1; 32] };
        let older = postcard::to_stdvec(&opening()).expect("bytes");
        assert!(matches!(parse_opening(&older), Ok((_, None))));
        let newer = postcard::to_stdvec(&(opening(), Some([2_u8; 32]))).expect("bytes");
        assert!(newer.len() <= PROOF_FRAME_BYTES && newer.starts_with(&older));
        assert!(postcard::from_bytes::<ProofMessage>(&newer).is_ok());
        assert_eq!(parse_opening(&newer).expect("an opening").1, Some([2; 32]));
    }

    #[test]
    fn untrusted_name_is_sanitized_for_console() {
        assert_eq!(sanitize_name("n1"), "n1");
        assert_eq!(sanitize_name("\u{1b}[2Jn1\nok"), "2Jn1ok");
        assert_eq!(sanitize_name(&"x".repeat(500)).len(), NAME_BYTES_MAX);
    }

    #[test]
    fn peer_proof_format_matches_its_fixtures() {
        podium_formats::Format::new("peer-proof", 1)
            .postcard::<(ProofMessage, Option<[u8; 32]>)>("opening")
            .check();
    }
}
