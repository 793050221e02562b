//! What a machine shows to get a place in a cluster.
//!
//! A join token is a signing key, of which the cluster knows the public half. What is signed with it names one machine's key, so it is
//! nothing for whoever else sees it, a false voter too. Whether a token still counts is the cluster's to say.

use std::net::IpAddr;

use podium_bootstrap::{Fingerprint, MachineIdentity};
use ring::hmac;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use serde::{Deserialize, Serialize};

/// A machine that wants a place, and has proven its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoiningMachine {
    /// Who it says it is.
    pub machine: MachineIdentity,
    /// Where it speaks from.
    pub address: IpAddr,
    /// What it has proven besides.
    pub ticket: JoinCredential,
}

/// Which token a machine has proven.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinCredential {
    /// The config's.
    Founding {
        /// And that of the voters, or there is none.
        may_vote: bool,
    },
    /// The join token with this public half.
    Token(Vec<u8>),
}

/// A join token.
#[derive(Debug)]
pub struct JoinToken(Ed25519KeyPair);

/// That the machine of one key has a join token.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TokenSignature {
    pub(crate) public_key: Vec<u8>,
    pub(crate) signature: Vec<u8>,
}

impl JoinToken {
    /// From the secret that a config has.
    ///
    /// # Panics
    /// Never: any 32 bytes are a key.
    #[must_use]
    pub fn new(secret: &[u8]) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let seed = hmac::sign(&secret, b"podium peer 1: join token");
        Self(Ed25519KeyPair::from_seed_unchecked(seed.as_ref()).expect("SHA-256 has 32 bytes"))
    }

    /// What the cluster knows of it.
    #[must_use]
    pub fn public(&self) -> &[u8] {
        self.0.public_key().as_ref()
    }

    pub(crate) fn sign(&self, key: Fingerprint) -> TokenSignature {
        let signature = self.0.sign(&statement(key)).as_ref().to_vec();
        TokenSignature { public_key: self.public().to_vec(), signature }
    }
}

impl TokenSignature {
    /// The ticket, if this was signed for the machine of that key.
    pub(crate) fn ticket(self, key: Fingerprint) -> Option<JoinCredential> {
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
    fn who_has_seen_a_token_proven_or_knows_its_public_half_cannot_join_by_it() {
        let (token, machine) = (JoinToken::new(b"secret"), Fingerprint([1; 32]));
        let signed = token.sign(machine);
        assert_eq!(
            signed.clone().ticket(machine),
            Some(JoinCredential::Token(token.public().to_vec()))
        );
        let thief = Fingerprint([2; 32]);
        assert_eq!(signed.clone().ticket(thief), None);
        let own = JoinToken::new(b"guess").sign(thief);
        assert_eq!(TokenSignature { public_key: signed.public_key, ..own }.ticket(thief), None);
    }
}
