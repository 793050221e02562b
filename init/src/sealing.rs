//! Key derivation and TPM sealing policy for STATE encryption, shared by PID 1, the image builder and the CLI.
//!
//! ```text
//!  recovery key (the administrator's) ── X25519 with the disk's challenge ──┐
//!                                                                            ├──► the secret ──► dm-crypt's key
//!  the TPM, if PCR 11 has a value that the images' signer has signed ────────┘
//! ```
//!
//! One recovery key serves a whole cluster and is never stored on a machine. The config holds its public key, and the
//! secret sent to a machine unlocks only that machine's disk. TPM structures are defined in "Trusted Platform Module
//! Library", parts 2 and 3.

use sha2::{Digest as _, Sha256};
use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};

/// Path in the image of the modulus of the RSA key that signs images.
pub const SIGNER: &str = "/lib/podium/signer";
/// The PCR into which systemd's stub measures the image. Nothing extends it earlier.
pub const PCR: u32 = 11;
/// `TPML_PCR_SELECTION` for PCR 11 in the SHA-256 bank.
pub const SELECTION: [u8; 10] = [0, 0, 0, 1, 0, 0x0b, 3, 0, 1 << (PCR - 8), 0];
/// `TPM_CC_PolicyPCR`
pub const POLICY_PCR: u32 = 0x17f;

/// Derives an X25519 public key.
pub fn public(private: [u8; 32]) -> [u8; 32] {
    x25519(private, X25519_BASEPOINT_BYTES)
}

/// Derives a new disk's challenge and secret from random bytes, which the caller then discards.
pub fn new_secret(random: [u8; 32], recovery_public: [u8; 32]) -> ([u8; 32], [u8; 32]) {
    let challenge = public(random);
    (challenge, secret(x25519(random, recovery_public), challenge))
}

/// Recovers a disk's secret from its challenge and the recovery key.
pub fn recover(recovery_private: [u8; 32], challenge: [u8; 32]) -> [u8; 32] {
    secret(x25519(recovery_private, challenge), challenge)
}

/// Returns true for a low-order public key, with which anyone could compute the secret (RFC 7748, 6.1).
pub fn is_weak(recovery_public: [u8; 32]) -> bool {
    x25519([1; 32], recovery_public) == [0; 32]
}

fn secret(shared: [u8; 32], challenge: [u8; 32]) -> [u8; 32] {
    sha256(&[b"podium state 1", &shared, &challenge])
}

/// Computes the PCR policy digest for booting an image with these sections, given in the stub's measurement order
/// (UAPI, "Unified Kernel Image").
pub fn policy(sections: &[(&str, &[u8])]) -> [u8; 32] {
    let measured = sections
        .iter()
        .flat_map(|(name, contents)| [sha256(&[name.as_bytes(), &[0]]), sha256(&[contents])]);
    let register = measured.fold([0; 32], |register, digest| sha256(&[&register, &digest]));
    sha256(&[&[0; 32], &POLICY_PCR.to_be_bytes(), &SELECTION, &sha256(&[&register])])
}

/// SHA-256 of the concatenated parts.
pub fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    parts.iter().fold(Sha256::new(), Sha256::chain_update).finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_matching_recovery_key_recovers_disk_secrets() {
        let (key, other) = ([7; 32], [24; 32]);
        let [(first, one), (second, two)] =
            [[1; 32], [2; 32]].map(|it| new_secret(it, public(key)));
        assert_eq!((recover(key, first), recover(key, second)), (one, two));
        assert_ne!(one, two);
        assert_ne!(recover(other, first), one);
        assert!(is_weak([0; 32]) && !is_weak(public(key)));
    }
}
