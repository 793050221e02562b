//! From a client's certificate to a user.
//!
//! Two sorts of certificates count: those signed by the cluster's CA (common name: user, organizations: groups, the attribute
//! that Kubernetes has for it: uid), and any certificate whose key is the administrator's, which the machine config pins or the
//! store has ([`super::admin_keys`]). Such a one says nothing but its key, and its dates do not bind. [`ClientVerifier`] lets a client without a certificate in: it is anonymous.
//!
//! The TLS session proves that the client holds the key (its CertificateVerify is checked here too).

use std::sync::Arc;

use podium_store::{StoreHandle, View};
use podium_types::kinds::certificates::pem;
use serde::Deserialize;
use tokio_rustls::rustls;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme};
use x509_parser::asn1_rs::Oid;
use x509_parser::prelude::{FromDer, X509Certificate, X509CertificationRequest, X509Name};

use super::admin_keys::Administrators;
use super::{INTERNAL, UID_ATTRIBUTE, User};
use crate::key_rotation::RotationRing;

/// Where the cluster's authority is in the store. Outside of `/registry/`: no object of the API is there.
pub const AUTHORITY: &str = "/podium/authority";

/// Why a verifier cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The CA's certificate is not one.
    #[error("the certificate of the cluster's CA cannot be used")]
    Authority(#[source] rustls::Error),
    /// No verifier can be made of the CA's certificate.
    #[error("no client verifier can be made")]
    Verifier(#[source] rustls::server::VerifierBuilderError),
}

/// The administrator's public key: SubjectPublicKeyInfo in DER, as in the machine config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdminKey(pub Vec<u8>);

impl AdminKey {
    /// The key of a certificate.
    #[must_use]
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
        Some(Self(certificate.public_key().raw.to_vec()))
    }

    /// The key of a PKCS#10 request in DER, if it has signed that.
    #[must_use]
    pub fn requested(request: &[u8]) -> Option<Self> {
        let (_, request) = X509CertificationRequest::from_der(request).ok()?;
        request.verify_signature().ok()?;
        Some(Self(request.certification_request_info.subject_pki.raw.to_vec()))
    }

    /// Whether a certificate is for this key.
    #[must_use]
    pub fn is_of(&self, certificate: &CertificateDer<'_>) -> bool {
        Self::of(certificate).as_ref() == Some(self)
    }
}

/// What is read here of an authority's key.
#[derive(Deserialize)]
struct Root {
    certificate: String,
}

/// The certificates of the authority that are trusted, in DER; `None` if the state has no authority.
fn roots(state: &View) -> Option<Vec<Vec<u8>>> {
    let ring = serde_json::from_slice::<RotationRing<Root>>(&state.get(AUTHORITY)?.value).ok();
    let all = ring.iter().flat_map(RotationRing::entries);
    Some(all.flat_map(|it| pem::read(&it.key.certificate).unwrap_or_default()).collect())
}

/// Whether a root that is trusted now has signed a certificate. Where the state has none, a server has its own, which stays.
pub(crate) fn is_vouched_for(leaf: &CertificateDer<'_>, state: &View) -> bool {
    let Some(roots) = roots(state) else { return true };
    let Ok((_, leaf)) = X509Certificate::from_der(leaf) else { return false };
    roots.iter().filter_map(|der| X509Certificate::from_der(der).ok()).any(|(_, root)| {
        root.subject() == leaf.issuer() && leaf.verify_signature(Some(root.public_key())).is_ok()
    })
}

/// Whom a verified chain of certificates names; anonymous if there is none.
///
/// Call it only with chains that [`ClientVerifier`] has let through.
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
            // Only this program's own parts are in that group.
            let groups = groups.filter(|group| *group != INTERNAL).map(str::to_owned);
            User { uid: uid(subject), ..User::authenticated(name, groups) }
        }
        Some(_) | None => User::anonymous(),
    }
}

fn uid(subject: &X509Name<'_>) -> Option<String> {
    let attribute = Oid::from(&UID_ATTRIBUTE).ok()?;
    let uid = subject.iter_by_oid(&attribute).next()?;
    // One that cannot be read is nobody's.
    Some(uid.as_str().unwrap_or_default().to_owned())
}

/// Lets in the cluster's own certificates, the administrator's key, and clients without a certificate.
#[derive(Debug)]
pub struct ClientVerifier {
    trust: Trust,
    admin: AdminKey,
    provider: Arc<CryptoProvider>,
}

enum Trust {
    /// One authority, for ever.
    Fixed(Arc<dyn ClientCertVerifier>),
    /// The authority and the administrators that the store has at the time of a handshake.
    OnRecord(Arc<dyn StoreHandle>),
}

impl std::fmt::Debug for Trust {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Trust")
    }
}

impl ClientVerifier {
    /// A verifier for one CA (its certificate in DER) and one pinned key.
    ///
    /// # Errors
    /// When the certificate cannot be an authority.
    pub fn new(
        authority: CertificateDer<'static>,
        admin: AdminKey,
        provider: Arc<CryptoProvider>,
    ) -> Result<Arc<Self>, CertificateError> {
        let trust = Trust::Fixed(verifier([authority], &provider)?);
        Ok(Arc::new(Self { trust, admin, provider }))
    }

    /// A verifier for whomever the store trusts, and for one pinned key unless that is revoked there.
    #[must_use]
    pub fn on_record(
        store: Arc<dyn StoreHandle>,
        admin: AdminKey,
        provider: Arc<CryptoProvider>,
    ) -> Arc<Self> {
        Arc::new(Self { trust: Trust::OnRecord(store), admin, provider })
    }
}

fn verifier(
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

    /// None: clients leave out a certificate whose issuer is not hinted at, and the administrator's is its own issuer.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let cluster = match &self.trust {
            Trust::Fixed(_) if self.admin.is_of(end_entity) => {
                return Ok(ClientCertVerified::assertion());
            }
            Trust::Fixed(cluster) => Arc::clone(cluster),
            Trust::OnRecord(store) => {
                let state = store.local();
                let counts = |key| Administrators::of(&state).include(&key, &self.admin);
                if AdminKey::of(end_entity).is_some_and(counts) {
                    return Ok(ClientCertVerified::assertion());
                }
                let roots = roots(&state).unwrap_or_default().into_iter().map(CertificateDer::from);
                verifier(roots, &self.provider)
                    .map_err(|error| rustls::Error::General(error.to_string()))?
            }
        };
        cluster.verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
