//! What the keys of an encrypted STATE are made of, as PID 1, the image's builder and the command line must agree on it.
//!
//! ```text
//!  recovery key (the administrator's) ── X25519 with the disk's challenge ──┐
//!                                                                            ├──► the secret ──► dm-crypt's key
//!  the TPM, if PCR 11 has a value that the images' signer has signed ────────┘
//! ```
//!
//! One recovery key serves a whole cluster and is never on a machine: a config has its public half, and what a machine is told opens that
//! machine's disk alone. Structures of the TPM: "Trusted Platform Module Library", parts 2 and 3.

use sha2::{Digest as _, Sha256};
use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};

/// In the image: the modulus of the RSA key that signs images.
pub const SIGNER: &str = "/lib/podium/signer";
/// The register into which systemd's stub measures the image, and nothing else is measured before.
pub const PCR: u32 = 11;
/// The same as `TPML_PCR_SELECTION`, in the bank of SHA-256.
pub const SELECTION: [u8; 10] = [0, 0, 0, 1, 0, 0x0b, 3, 0, 1 << (PCR - 8), 0];
/// `TPM_CC_PolicyPCR`
pub const POLICY_PCR: u32 = 0x17f;

/// The public half of a key of X25519.
pub fn public(private: [u8; 32]) -> [u8; 32] {
    x25519(private, X25519_BASEPOINT_BYTES)
}

/// The challenge and the secret of a new disk, from random bytes that are forgotten afterwards.
pub fn new_secret(random: [u8; 32], recovery_public: [u8; 32]) -> ([u8; 32], [u8; 32]) {
    let challenge = public(random);
    (challenge, secret(x25519(random, recovery_public), challenge))
}

/// The secret of the disk with this challenge.
pub fn recover(recovery_private: [u8; 32], challenge: [u8; 32]) -> [u8; 32] {
    secret(x25519(recovery_private, challenge), challenge)
}

/// Whether a public key is one with which everybody could compute the secret (RFC 7748, 6.1).
pub fn is_weak(recovery_public: [u8; 32]) -> bool {
    x25519([1; 32], recovery_public) == [0; 32]
}

fn secret(shared: [u8; 32], challenge: [u8; 32]) -> [u8; 32] {
    sha256(&[b"podium state 1", &shared, &challenge])
}

/// The policy that a machine fulfils which has booted an image of these sections (UAPI, "Unified Kernel Image"), in the stub's order.
pub fn policy(sections: &[(&str, &[u8])]) -> [u8; 32] {
    let measured = sections
        .iter()
        .flat_map(|(name, contents)| [sha256(&[name.as_bytes(), &[0]]), sha256(&[contents])]);
    let register = measured.fold([0; 32], |register, digest| sha256(&[&register, &digest]));
    sha256(&[&[0; 32], &POLICY_PCR.to_be_bytes(), &SELECTION, &sha256(&[&register])])
}

/// SHA-256 of these, one behind the other.
pub fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    parts.iter().fold(Sha256::new(), Sha256::chain_update).finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recovery_key_finds_each_disks_secret_and_no_other_key_does() {
        let (key, other) = ([7; 32], [24; 32]);
        let [(first, one), (second, two)] =
            [[1; 32], [2; 32]].map(|it| new_secret(it, public(key)));
        assert_eq!((recover(key, first), recover(key, second)), (one, two));
        assert_ne!(one, two);
        assert_ne!(recover(other, first), one);
        assert!(is_weak([0; 32]) && !is_weak(public(key)));
    }
}
