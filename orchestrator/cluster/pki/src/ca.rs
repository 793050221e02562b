//! The cluster's certificate authority: kept in the store outside the object API, used by voters only.
//!
//! Voters issue certificates from it: for their own API ([`serving_certificate`]) and for nodes as clients ([`node_certificate`]), which are renewed by
//! themselves ([`renewal`]); for people ([`user_certificate`]); and for whoever's request was approved ([`client_certificate`]). Its dates, and the beginning
//! of what it issues, bind nobody: a voter whose clock is wrong must
//! not make certificates that others refuse.
//!
//! It is whatever the store says: one [`root`] that signs, and others that are trusted while one takes the place of another. That is
//! begun by [`rotation_requests`], carried on by [`rotation`], and told to nodes as [`trust_bundle`].

mod client_certificate;
pub mod front_proxy;
mod node_certificate;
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

pub(crate) use client_certificate::{CLIENT_LIFE, ClientCertRequest};
pub(crate) use node_certificate::LIFE as NODE_LIFE;
pub use rotation::RotationController;
pub use rotation_requests::{FEATURE, RotationHandler};
pub use serving_certificate::{ServerNames, ServingCertificate};
pub use trust_bundle::PublishedKeys;

use renewal::Renewal;
use root::RootCa;
use serving_certificate::IssuedCertificate;

/// What an authority is for.
#[derive(Clone, Copy)]
struct CaPurpose {
    /// Where it is kept: outside of `/registry/`, where no object of the API is.
    key: &'static str,
    name: &'static str,
}

const CLUSTER: CaPurpose =
    CaPurpose { key: authentication::client_certificate::AUTHORITY, name: "podium-cluster" };
/// Until the store has a leader.
const RETRY: Duration = Duration::from_millis(100);

/// An authority as it is kept.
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
            serde_json::from_slice(&record.value).context("the cluster's authority")?;
        roots.signer.key.issuer().context("the key of the cluster's authority")?;
        Ok(Some(roots))
    }

    /// Gives a cluster its first root, unless it has one: whoever comes second takes the first's.
    async fn begin(self, store: &dyn StoreHandle, record: &[u8]) -> Result<(), StoreError> {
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
            // This member has it, too.
            store.read().await?;
        }
        Ok(())
    }
}

impl CertificateAuthority {
    /// The cluster's authority, which the first voter to ask makes. Waits for a leader if this replica does not have it.
    pub async fn obtain(store: &dyn StoreHandle) -> anyhow::Result<Self> {
        Self::obtain_for(CLUSTER, store).await
    }

    async fn obtain_for(purpose: CaPurpose, store: &dyn StoreHandle) -> anyhow::Result<Self> {
        loop {
            if let Some(roots) = purpose.read(&store.local())? {
                return Ok(Self { purpose, roots: watch::Sender::new(Arc::new(roots)) });
            }
            let first = serde_json::to_vec(&Roots::alone(RootCa::make(purpose, None)?, None))?;
            match purpose.begin(store, &first).await {
                Ok(()) => continue,
                Err(StoreError::Stopped { reason }) => bail!("the store has stopped: {reason}"),
                Err(error) => tracing::debug!(%error, "the cluster's authority is not known yet"),
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Is what the store says from now on.
    pub fn follow(self: Arc<Self>, store: Arc<dyn StoreHandle>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let seen = store.local().revision();
                self.take(&*store);
                key_watch::of(&*store, &[self.purpose.key], seen).await;
            }
        })
    }

    /// Is what the store says now, if that can be read.
    fn take(&self, store: &dyn StoreHandle) {
        // The store is read under the lock, so that of two callers the later has the later state.
        self.roots.send_if_modified(|known| match self.purpose.read(&store.local()) {
            Ok(Some(roots)) if roots != **known => {
                *known = Arc::new(roots);
                true
            }
            Ok(_) => false,
            Err(error) => {
                tracing::error!("the authority stays as it was: {error:#}");
                false
            }
        });
    }

    /// Done when it is another than at this call.
    pub fn changed(&self) -> impl Future<Output = ()> + '_ {
        let mut roots = self.roots.subscribe();
        // The sender is borrowed, so it is there.
        async move { roots.changed().await.unwrap_or_default() }
    }

    fn roots(&self) -> Arc<Roots> {
        Arc::clone(&self.roots.borrow())
    }

    /// The certificates of all roots that are trusted; the first signs.
    pub fn pem(&self) -> String {
        bundle(&self.roots())
    }

    /// A certificate for a node's API, by which the node is also a client of others.
    fn issue(&self, names: &ServerNames) -> anyhow::Result<IssuedCertificate> {
        let mut parameters = CertificateParams::new(names.dns()?)?;
        parameters.subject_alt_names.extend(names.addresses().into_iter().map(SanType::IpAddress));
        parameters.distinguished_name = subject(&names.node);
        parameters.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.with_new_key(parameters)
    }

    /// A new key for this process, and a certificate for it.
    fn with_new_key(&self, mut parameters: CertificateParams) -> anyhow::Result<IssuedCertificate> {
        let (key, roots) = (KeyPair::generate()?, self.roots());
        // Clients that know only a root which does not lead on are served by it for as long as it is trusted.
        let last_of_its_line = roots.others.iter().map(|it| &it.key).find(|it| !it.leads_on());
        let root = last_of_its_line.unwrap_or(&roots.signer.key);
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let until = OffsetDateTime::now_utc().saturating_add(serving_certificate::LIFE);
        (parameters.not_before, parameters.not_after) =
            (beginning()?, until.saturating_add(serving_certificate::GRACE));
        let mut chain = vec![parameters.signed_by(&key, &root.issuer()?)?.der().clone()];
        chain.extend(root.lineage()?);
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let certified = Arc::new(CertifiedKey::new(chain, any_ecdsa_type(&key)?));
        Ok(IssuedCertificate { certified, until, by: roots })
    }

    /// Whether what it has issued for this process need not be renewed.
    fn is_fresh(&self, issued: &IssuedCertificate) -> bool {
        Arc::ptr_eq(&issued.by, &self.roots())
            && !Renewal::of(serving_certificate::LIFE)
                .is_due(issued.until, OffsetDateTime::now_utc())
    }
}

fn bundle(roots: &Roots) -> String {
    roots.entries().map(|it| it.key.certificate.as_str()).collect()
}

/// As the API's authorizer knows a node.
fn subject(node: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, format!("{}{node}", authentication::NODE_PREFIX));
    subject.push(DnType::OrganizationName, authentication::NODES);
    subject
}

/// Earlier than any machine of the cluster was made.
fn beginning() -> anyhow::Result<OffsetDateTime> {
    Ok(Date::from_calendar_date(2020, Month::January, 1)?.midnight().assume_utc())
}

/// RFC 5280, 4.1.2.5: no date at which it is over.
fn never() -> anyhow::Result<OffsetDateTime> {
    let day = Date::from_calendar_date(9999, Month::December, 31)?;
    Ok(day.with_hms(23, 59, 59)?.assume_utc())
}

#[cfg(test)]
impl CertificateAuthority {
    /// One that no store has.
    fn make(purpose: CaPurpose) -> anyhow::Result<Self> {
        let roots = Roots::alone(RootCa::make(purpose, None)?, None);
        Ok(Self { purpose, roots: watch::Sender::new(Arc::new(roots)) })
    }

    /// The certificate of the root that signs.
    pub(crate) fn der(&self) -> anyhow::Result<rustls::pki_types::CertificateDer<'static>> {
        self.roots().signer.key.der()
    }
}

#[cfg(test)]
mod tests;
