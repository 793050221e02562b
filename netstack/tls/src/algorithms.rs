//! The ECDSA signatures that Go and OpenSSL verify and ring does not: those with P-521 or SHA-512.

use std::sync::LazyLock;

use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::digest::{Algorithm, SHA256, SHA384, SHA512, digest};
use rustls::SignatureScheme;
use rustls::crypto::ring::default_provider;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};

type Algorithms<const COUNT: usize> = [&'static dyn SignatureVerificationAlgorithm; COUNT];

/// TLS 1.3 uses only the first. In TLS 1.2, a scheme does not name the curve.
static WITH_SHA512: Algorithms<3> = [
    &Ecdsa { curve: Curve::P521, hash: &SHA512, identifier: alg_id::ECDSA_SHA512 },
    &Ecdsa { curve: Curve::P384, hash: &SHA512, identifier: alg_id::ECDSA_SHA512 },
    &Ecdsa { curve: Curve::P256, hash: &SHA512, identifier: alg_id::ECDSA_SHA512 },
];
static FOR_CERTIFICATES: Algorithms<2> = [
    &Ecdsa { curve: Curve::P521, hash: &SHA384, identifier: alg_id::ECDSA_SHA384 },
    &Ecdsa { curve: Curve::P521, hash: &SHA256, identifier: alg_id::ECDSA_SHA256 },
];

static SUPPORTED: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let WebPkiSupportedAlgorithms { all, mapping } =
        default_provider().signature_verification_algorithms;
    WebPkiSupportedAlgorithms {
        all: [all, &WITH_SHA512, &FOR_CERTIFICATES].concat().leak(),
        mapping: [mapping, &[(SignatureScheme::ECDSA_NISTP521_SHA512, &WITH_SHA512[..])]]
            .concat()
            .leak(),
    }
});

/// Returns ring's provider with the additional signature algorithms.
#[must_use]
pub fn build_provider() -> CryptoProvider {
    CryptoProvider { signature_verification_algorithms: *SUPPORTED, ..default_provider() }
}

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
struct Ecdsa {
    curve: Curve,
    hash: &'static Algorithm,
    identifier: AlgorithmIdentifier,
}

impl Curve {
    fn verify(&self, key: &[u8], hash: &[u8], signature: &[u8]) -> Result<(), p521::ecdsa::Error> {
        match self {
            Self::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p256::ecdsa::Signature::from_der(signature)?),
            Self::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p384::ecdsa::Signature::from_der(signature)?),
            Self::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(hash, &p521::ecdsa::Signature::from_der(signature)?),
        }
    }
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        self.curve
            .verify(key, digest(self.hash, message).as_ref(), signature)
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.curve {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.identifier
    }
}
