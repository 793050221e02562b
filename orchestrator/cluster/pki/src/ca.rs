//! Cluster certificate authority (CA). It is stored outside the object API and used only by voters (control-plane
//! machines).
//!
//! Voters issue API serving certificates ([`serving_certificate`]) and node client certificates ([`node_certificate`]),
//! both renewed automatically ([`renewal`]), as well as user certificates ([`user_certificate`]) and certificates for
//! approved CSRs ([`client_certificate`]). The CA's validity period and the notBefore of node and user certificates are
//! fixed and permissive, so that a voter with a wrong clock does not issue certificates that others reject.
//!
//! The store is the source of truth: one [`root`] signs, and others are trusted during a rotation.
//! [`rotation_requests`] starts a rotation, [`rotation`] advances it and [`trust_bundle`] publishes it to nodes.

mod client_certificate;
pub mod front_proxy;
mod node_certificate;
mod propagation;
pub mod published_admin_keys;
pub(crate) mod renewal;
mod root;
mod rotation;
mod rotation_requests;
mod serving_certificate;
mod trust_bundle;
mod user_certificate;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::BoxFuture;
use podium_api::host_traits::{IdSource as _, SystemIds};
use podium_api::key_rotation::RotationRing;
use podium_api::{authentication, key_watch};
use podium_store::{Guard, Operation, StoreError, StoreHandle, Transaction, TransactionId, View};
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair,
    KeyUsagePurpose, SanType,
};
use rustls::crypto::ring::sign::any_ecdsa_type;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use time::{Date, Month, OffsetDateTime};
use tokio::sync::watch;

pub(crate) use client_certificate::{CLIENT_LIFETIME, ClientCertRequest};
pub(crate) use node_certificate::LIFE as NODE_LIFE;
pub use propagation::follow_key_revision;
pub use rotation::RotationController;
pub use rotation_requests::{FEATURE, RotationHandler};
pub use serving_certificate::{ServerNames, ServingCertificate};
pub use trust_bundle::PublishedKeys;

use renewal::Renewal;
use root::RootCa;
use serving_certificate::IssuedCertificate;

/// Identifies a CA by its purpose.
#[derive(Clone, Copy)]
struct CaPurpose {
    /// The store key, outside the API objects under `/registry/`.
    key: &'static str,
    name: &'static str,
}

const CLUSTER: CaPurpose =
    CaPurpose { key: authentication::client_certificate::AUTHORITY, name: "podium-cluster" };
/// Retry interval until the store has a leader.
const RETRY: Duration = Duration::from_millis(100);

/// The stored form of a CA: its root certificates and keys, with their rotation state.
type Roots = RotationRing<RootCa>;

/// The cluster's certificate authority.
pub struct CertificateAuthority {
    purpose: CaPurpose,
    roots: watch::Sender<Arc<Roots>>,
}

impl CaPurpose {
    fn read(self, view: &View) -> anyhow::Result<Option<Roots>> {
        let Some(record) = view.get(self.key) else { return Ok(None) };
        let roots: Roots =
            serde_json::from_slice(&record.value).context("cannot parse the cluster CA")?;
        roots.signer.key.issuer().context("cannot load the cluster CA's key")?;
        Ok(Some(roots))
    }

    /// Stores the CA's first root certificate unless one exists. In a race, the first write wins.
    async fn create_if_absent(
        self,
        store: &dyn StoreHandle,
        record: &[u8],
    ) -> Result<(), StoreError> {
        if store.read().await?.get(self.key).is_none() {
            let transaction = Transaction {
                id: TransactionId(SystemIds.random()),
                guards: vec![Guard::Absent(self.key.into())],
                operations: vec![Operation::Put {
                    key: self.key.into(),
                    value: record.to_vec().into(),
                }],
            };
            store.submit(transaction).await?;
            // Wait until the local replica has the record.
            store.read().await?;
        }
        Ok(())
    }
}

impl CertificateAuthority {
    /// Loads the cluster CA, creating it if no voter has yet. Waits for a leader if the local store replica does not
    /// have the CA.
    pub async fn obtain(store: &dyn StoreHandle) -> anyhow::Result<Self> {
        Self::obtain_for(CLUSTER, store).await
    }

    async fn obtain_for(purpose: CaPurpose, store: &dyn StoreHandle) -> anyhow::Result<Self> {
        loop {
            if let Some(roots) = purpose.read(&store.local())? {
                return Ok(Self { purpose, roots: watch::Sender::new(Arc::new(roots)) });
            }
            let record = serde_json::to_vec(&Roots::with_single_key(
                RootCa::generate(purpose, None)?,
                None,
            ))?;
            match purpose.create_if_absent(store, &record).await {
                Ok(()) => continue,
                Err(StoreError::Stopped { reason }) => bail!("the store has stopped: {reason}"),
                Err(error) => tracing::debug!(%error, "the cluster CA is not available yet"),
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Keeps the CA in sync with the store.
    pub fn follow(self: Arc<Self>, store: Arc<dyn StoreHandle>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let revision = store.local().revision();
                self.reload(&*store);
                key_watch::of(&*store, &[self.purpose.key], revision).await;
            }
        })
    }

    /// Reloads the CA from the store, unless the record is unreadable.
    fn reload(&self, store: &dyn StoreHandle) {
        // Read under the lock, so that a later caller never installs older state.
        self.roots.send_if_modified(|current| match self.purpose.read(&store.local()) {
            Ok(Some(roots)) if roots != **current => {
                *current = Arc::new(roots);
                true
            }
            Ok(_) => false,
            Err(error) => {
                tracing::error!("cannot reload the CA, keeping the previous one: {error:#}");
                false
            }
        });
    }

    /// Resolves at the next CA change after this call.
    pub fn changed(&self) -> impl Future<Output = ()> + '_ {
        let mut roots = self.roots.subscribe();
        // Cannot fail, because the sender is borrowed.
        async move { roots.changed().await.unwrap_or_default() }
    }

    fn roots(&self) -> Arc<Roots> {
        Arc::clone(&self.roots.borrow())
    }

    /// Returns all trusted root certificates, the signing root first.
    pub fn pem(&self) -> String {
        bundle(&self.roots())
    }

    /// Issues a node's API serving certificate, which is also valid for client authentication.
    fn issue(&self, names: &ServerNames) -> anyhow::Result<IssuedCertificate> {
        let mut parameters = CertificateParams::new(names.dns()?)?;
        parameters.subject_alt_names.extend(names.addresses().into_iter().map(SanType::IpAddress));
        parameters.distinguished_name = subject(&names.node);
        parameters.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.with_new_key(parameters)
    }

    /// Generates a key for this process and issues a certificate for it.
    fn with_new_key(&self, mut parameters: CertificateParams) -> anyhow::Result<IssuedCertificate> {
        let key = KeyPair::generate()?;
        let roots = self.roots();
        // Keep signing with a root that cannot cross-sign for as long as it is trusted, for clients that know only that
        // root.
        let legacy_root =
            roots.others.iter().map(|entry| &entry.key).find(|root| !root.can_cross_sign());
        let root = legacy_root.unwrap_or(&roots.signer.key);
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        identify_keys(&mut parameters);
        let now = OffsetDateTime::now_utc();
        let until = now.saturating_add(serving_certificate::LIFETIME);
        parameters.not_before = now.saturating_sub(serving_certificate::BACKDATING);
        parameters.not_after = until.saturating_add(serving_certificate::GRACE);
        let mut chain = vec![parameters.signed_by(&key, &root.issuer()?)?.der().clone()];
        chain.extend(root.lineage()?);
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let certified = Arc::new(CertifiedKey::new(chain, any_ecdsa_type(&key)?));
        Ok(IssuedCertificate { certified, until, roots })
    }

    /// Whether a certificate issued for this process needs no renewal.
    fn is_fresh(&self, issued: &IssuedCertificate) -> bool {
        Arc::ptr_eq(&issued.roots, &self.roots())
            && !Renewal::for_lifetime(serving_certificate::LIFETIME)
                .is_due(issued.until, OffsetDateTime::now_utc())
    }
}

/// Adds the subject and authority key identifiers, which strict verifiers require (RFC 5280, 4.2.1.1).
fn identify_keys(parameters: &mut CertificateParams) {
    parameters.is_ca = rcgen::IsCa::ExplicitNoCa;
    parameters.use_authority_key_identifier_extension = true;
}

/// Concatenates the certificates of all trusted roots, in PEM.
fn bundle(roots: &Roots) -> String {
    roots.entries().map(|entry| entry.key.certificate.as_str()).collect()
}

/// Builds the certificate subject by which the API server's authorizer recognizes a node.
fn subject(node: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, format!("{}{node}", authentication::NODE_PREFIX));
    subject.push(DnType::OrganizationName, authentication::NODES);
    subject
}

/// Returns a fixed `notBefore` time that predates every cluster.
fn not_before() -> anyhow::Result<OffsetDateTime> {
    Ok(Date::from_calendar_date(2020, Month::January, 1)?.midnight().assume_utc())
}

/// The notAfter value for no expiry (RFC 5280, 4.1.2.5).
fn no_expiry() -> anyhow::Result<OffsetDateTime> {
    let day = Date::from_calendar_date(9999, Month::December, 31)?;
    Ok(day.with_hms(23, 59, 59)?.assume_utc())
}

#[cfg(test)]
impl CertificateAuthority {
    /// Creates a CA without a store.
    fn make(purpose: CaPurpose) -> anyhow::Result<Self> {
        let roots = Roots::with_single_key(RootCa::generate(purpose, None)?, None);
        Ok(Self { purpose, roots: watch::Sender::new(Arc::new(roots)) })
    }

    /// Returns the signing root's certificate.
    pub(crate) fn der(&self) -> anyhow::Result<rustls::pki_types::CertificateDer<'static>> {
        self.roots().signer.key.der()
    }
}

#[cfg(test)]
mod tests;
