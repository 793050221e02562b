//! X.509 client certificate authentication (mutual TLS).
//!
//! Two kinds of certificate are accepted:
//! - Certificates signed by the cluster CA. The common name is the user, the organizations are the groups, and
//!   Kubernetes' UID attribute is the UID.
//! - Any certificate for an admin key, pinned in the machine config or stored ([`super::admin_keys`]). Only its key
//!   matters; its validity period is ignored.
//!
//! [`ClientVerifier`] accepts clients without a certificate as anonymous. The TLS handshake proves possession of the
//! key (CertificateVerify is also checked here).

use std::sync::Arc;

use podium_store::{StoreHandle, View};
use podium_types::kinds::certificates::pem;
use serde::Deserialize;
use tokio_rustls::rustls;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DistinguishedName, RootCertStore};
use x509_parser::asn1_rs::Oid;
use x509_parser::prelude::{FromDer, X509Certificate, X509CertificationRequest, X509Name};

use super::admin_keys::Administrators;
use super::{INTERNAL, UID_ATTRIBUTE, User};
use crate::key_rotation::RotationRing;

/// Store key of the cluster CA. It is outside `/registry/`, so it is not an API object.
pub const AUTHORITY: &str = "/podium/authority";

/// Error from building a client certificate verifier.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The CA certificate is invalid.
    #[error("cannot load the cluster's CA certificate to verify clients")]
    Authority(#[source] rustls::Error),
    #[error("cannot build the client certificate verifier")]
    Verifier(#[source] rustls::server::VerifierBuilderError),
}

/// The administrator's public key: SubjectPublicKeyInfo in DER, as in the machine config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminKey(pub Vec<u8>);

impl AdminKey {
    /// Returns the public key of a certificate.
    #[must_use]
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
        Some(Self(certificate.public_key().raw.to_vec()))
    }

    /// Returns the public key of a DER PKCS#10 request, if its signature is valid.
    #[must_use]
    pub fn requested(request: &[u8]) -> Option<Self> {
        let (_, request) = X509CertificationRequest::from_der(request).ok()?;
        request.verify_signature().ok()?;
        Some(Self(request.certification_request_info.subject_pki.raw.to_vec()))
    }

    /// Whether the certificate's public key is this admin key.
    #[must_use]
    pub fn is_of(&self, certificate: &CertificateDer<'_>) -> bool {
        Self::from_certificate(certificate).as_ref() == Some(self)
    }
}

/// The part of a stored CA entry that verification needs.
#[derive(Deserialize)]
struct Root {
    certificate: String,
}

/// Returns the trusted CA certificates in DER, or `None` if the store has no CA.
fn read_roots(state: &View) -> Option<Vec<Vec<u8>>> {
    // A malformed record or certificate yields no root, so nothing is trusted.
    let ring = serde_json::from_slice::<RotationRing<Root>>(&state.get(AUTHORITY)?.value).ok();
    let entries = ring.iter().flat_map(RotationRing::entries);
    Some(entries.flat_map(|entry| pem::read(&entry.key.certificate).unwrap_or_default()).collect())
}

/// Returns true if a currently trusted root signed the certificate. Always true if the store has no CA, because the
/// server then uses a fixed one.
pub(crate) fn is_signed_by_trusted_ca(leaf: &CertificateDer<'_>, state: &View) -> bool {
    let Some(roots) = read_roots(state) else { return true };
    let Ok((_, leaf)) = X509Certificate::from_der(leaf) else { return false };
    roots.iter().filter_map(|der| X509Certificate::from_der(der).ok()).any(|(_, root)| {
        root.subject() == leaf.issuer() && leaf.verify_signature(Some(root.public_key())).is_ok()
    })
}

/// Returns the user that a certificate chain identifies, or the anonymous user without a chain.
///
/// The chain must have been verified by [`ClientVerifier`].
#[must_use]
pub fn user_of(chain: Option<&[CertificateDer<'_>]>, admin: &AdminKey) -> User {
    let Some(leaf) = chain.and_then(<[_]>::first) else { return User::anonymous() };
    if admin.is_of(leaf) {
        return User::admin();
    }
    let Ok((_, certificate)) = X509Certificate::from_der(leaf) else { return User::anonymous() };
    let subject = certificate.subject();
    let name = subject.iter_common_name().next().and_then(|name| name.as_str().ok());
    let groups = subject.iter_organization().filter_map(|group| group.as_str().ok());
    match name {
        Some(name) if !name.is_empty() => {
            // The internal group is reserved for in-process components.
            let groups = groups.filter(|group| *group != INTERNAL).map(str::to_owned);
            User { uid: read_uid(subject), ..User::authenticated(name, groups) }
        }
        Some(_) | None => User::anonymous(),
    }
}

fn read_uid(subject: &X509Name<'_>) -> Option<String> {
    let attribute = Oid::from(&UID_ATTRIBUTE).ok()?;
    let uid = subject.iter_by_oid(&attribute).next()?;
    // An undecodable UID matches no user.
    Some(uid.as_str().unwrap_or_default().to_owned())
}

/// Accepts certificates from the cluster CA, admin keys, and clients without a certificate.
#[derive(Debug)]
pub struct ClientVerifier {
    trust: Trust,
    admin: AdminKey,
    provider: Arc<CryptoProvider>,
}

enum Trust {
    /// A single fixed CA.
    Fixed(Arc<dyn ClientCertVerifier>),
    /// The CA and admin keys are read from the store at each handshake.
    Stored(Arc<dyn StoreHandle>),
}

impl std::fmt::Debug for Trust {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Trust")
    }
}

impl ClientVerifier {
    /// Creates a verifier for one CA (a DER certificate) and one admin key.
    ///
    /// # Errors
    /// Fails if the certificate is not usable as a trust anchor.
    pub fn new(
        authority: CertificateDer<'static>,
        admin: AdminKey,
        provider: Arc<CryptoProvider>,
    ) -> Result<Arc<Self>, CertificateError> {
        let trust = Trust::Fixed(build_verifier([authority], &provider)?);
        Ok(Arc::new(Self { trust, admin, provider }))
    }

    /// Creates a verifier that trusts the CA and admin keys in the store, and also the given admin key unless it is
    /// revoked.
    #[must_use]
    pub fn on_record(
        store: Arc<dyn StoreHandle>,
        admin: AdminKey,
        provider: Arc<CryptoProvider>,
    ) -> Arc<Self> {
        Arc::new(Self { trust: Trust::Stored(store), admin, provider })
    }
}

fn build_verifier(
    authorities: impl IntoIterator<Item = CertificateDer<'static>>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, CertificateError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority).map_err(CertificateError::Authority)?;
    }
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider))
        .build()
        .map_err(CertificateError::Verifier)
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    /// Sends no CA hints: clients omit a certificate whose issuer is not listed, and the admin's is self-signed.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    /// Accepts any certificate for a valid admin key, and otherwise verifies the chain against the cluster CA.
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let ca_verifier = match &self.trust {
            Trust::Fixed(_) if self.admin.is_of(end_entity) => {
                return Ok(ClientCertVerified::assertion());
            }
            Trust::Fixed(ca_verifier) => Arc::clone(ca_verifier),
            Trust::Stored(store) => {
                let state = store.local();
                let is_admin_key = |key| Administrators::load(&state).include(&key, &self.admin);
                if AdminKey::from_certificate(end_entity).is_some_and(is_admin_key) {
                    return Ok(ClientCertVerified::assertion());
                }
                let roots =
                    read_roots(&state).unwrap_or_default().into_iter().map(CertificateDer::from);
                build_verifier(roots, &self.provider)
                    .map_err(|error| rustls::Error::General(error.to_string()))?
            }
        };
        ca_verifier.verify_client_cert(end_entity, intermediates, now)
    }

    podium_tls::verify_signatures_with!(provider.signature_verification_algorithms);
}
