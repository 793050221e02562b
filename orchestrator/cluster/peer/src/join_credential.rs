//! Join credentials (the counterpart of kubeadm bootstrap tokens).
//!
//! A join token is a signing key whose public key the cluster stores. A joining machine uses the token to sign its own
//! identity key, so the signature is useless to anyone else, including a compromised control-plane machine. The cluster
//! decides whether a token is still valid.

use std::net::IpAddr;

use podium_bootstrap::{Fingerprint, MachineIdentity};
use ring::hmac;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

/// A machine that requests to join the cluster and has authenticated with its identity key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoiningMachine {
    /// The identity that the machine reports for itself.
    pub machine: MachineIdentity,
    /// The source address of the request.
    pub address: IpAddr,
    /// The verified join credential.
    pub ticket: JoinCredential,
}

/// The token with which a joining machine has authenticated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinCredential {
    /// The cluster token from the config.
    Founding {
        /// Whether the machine may become a voter: it also proved the voter token, or none is configured.
        may_vote: bool,
    },
    /// The join token with this public key.
    Token(Vec<u8>),
}

/// The length of the random part of a join token. The fingerprints of voters may follow.
const RANDOM_BYTES: usize = 32;
/// How much of each voter's fingerprint a join token has.
const FINGERPRINT_BYTES: usize = 16;

#[derive(Debug)]
pub struct JoinToken {
    pair: Ed25519KeyPair,
    /// The shortened fingerprints of the voters that the token names.
    voters: Vec<u8>,
}

/// Proof that the machine with a given key has a join token.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TokenSignature {
    pub(crate) public_key: Vec<u8>,
    pub(crate) signature: Vec<u8>,
}

impl JoinToken {
    /// Derives the key pair from the secret in a machine config.
    ///
    /// # Panics
    /// Never: any 32 bytes are a valid seed.
    #[must_use]
    pub fn new(secret: &[u8]) -> Self {
        let voters = secret.get(RANDOM_BYTES..).unwrap_or_default().to_vec();
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let seed = hmac::sign(&secret, b"podium peer 1: join token");
        let pair =
            Ed25519KeyPair::from_seed_unchecked(seed.as_ref()).expect("SHA-256 has 32 bytes");
        Self { pair, voters }
    }

    /// Builds the secret of a token that names the voters with these public keys. A machine joins through them even if
    /// they lack its `cluster.voterToken`.
    #[must_use]
    pub fn build_secret(random: [u8; RANDOM_BYTES], voter_keys: &[Vec<u8>]) -> Vec<u8> {
        let fingerprints = voter_keys.iter().map(|key| Fingerprint::from_public_key(key));
        let shortened = fingerprints.flat_map(|it| it.0.into_iter().take(FINGERPRINT_BYTES));
        random.into_iter().chain(shortened).collect()
    }

    pub(crate) fn names_voter(&self, key: Fingerprint) -> bool {
        self.voters.chunks_exact(FINGERPRINT_BYTES).any(|voter| key.0.starts_with(voter))
    }

    /// Returns the public key, which the cluster stores.
    #[must_use]
    pub fn public(&self) -> &[u8] {
        self.pair.public_key().as_ref()
    }

    pub(crate) fn sign(&self, key: Fingerprint) -> TokenSignature {
        let signature = self.pair.sign(&statement(key)).as_ref().to_vec();
        TokenSignature { public_key: self.public().to_vec(), signature }
    }
}

impl TokenSignature {
    /// Returns the join credential if the signature is valid for this machine key.
    pub(crate) fn verify(self, key: Fingerprint) -> Option<JoinCredential> {
        let signer = UnparsedPublicKey::new(&ED25519, &self.public_key);
        signer.verify(&statement(key), &self.signature).ok()?;
        Some(JoinCredential::Token(self.public_key))
    }
}

fn statement(key: Fingerprint) -> Vec<u8> {
    [b"podium peer 1: may join".as_slice(), &key.0].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_names_only_the_voters_in_its_secret() {
        let keys = [vec![1], vec![2], vec![3]];
        let names = |token: JoinToken| {
            keys.each_ref().map(|key| token.names_voter(Fingerprint::from_public_key(key)))
        };
        let secret = JoinToken::build_secret([7; RANDOM_BYTES], &keys[..2]);
        assert_eq!(names(JoinToken::new(&secret)), [true, true, false]);
        assert_eq!(names(JoinToken::new(&secret[..RANDOM_BYTES])), [false; 3]);
    }

    #[test]
    fn observed_signature_or_public_key_does_not_allow_join() {
        let (token, machine) = (JoinToken::new(b"secret"), Fingerprint([1; 32]));
        let signed = token.sign(machine);
        assert_eq!(
            signed.clone().verify(machine),
            Some(JoinCredential::Token(token.public().to_vec()))
        );
        let thief = Fingerprint([2; 32]);
        assert_eq!(signed.clone().verify(thief), None);
        let own = JoinToken::new(b"guess").sign(thief);
        assert_eq!(TokenSignature { public_key: signed.public_key, ..own }.verify(thief), None);
    }
}
