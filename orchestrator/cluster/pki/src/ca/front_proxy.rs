//! Front-proxy CA and client certificate, with which the API server authenticates to aggregated API servers.
//!
//! This CA is separate from the cluster CA and issues no certificates on request, because the holder of such a
//! certificate can impersonate any user to those servers.

use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use podium_api::http::{Aggregator, FRONT_PROXY, FRONT_PROXY_AUTHORITY, FrontProxy};
use podium_std_ext::MutexExt as _;
use podium_store::StoreHandle;
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose};
use rustls::sign::CertifiedKey;

use super::serving_certificate::IssuedCertificate;
use super::{CaPurpose, CertificateAuthority};

pub(super) const PURPOSE: CaPurpose =
    CaPurpose { key: FRONT_PROXY_AUTHORITY, name: "podium-front-proxy" };

struct FrontProxyCa {
    store: Arc<dyn StoreHandle>,
    authority: Arc<CertificateAuthority>,
    clients: Arc<CertificateAuthority>,
    /// The front proxy's client certificate, issued on first use and renewed when due.
    issued: Mutex<Option<IssuedCertificate>>,
}

/// Runs the API aggregator once the front-proxy CA exists. Creates that CA in a cluster from an earlier version, which
/// lacks it.
pub fn aggregate(
    aggregator: Arc<Aggregator>,
    store: Arc<dyn StoreHandle>,
    clients: Arc<CertificateAuthority>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        match CertificateAuthority::obtain_for(PURPOSE, &*store).await {
            Ok(authority) => {
                let authority = Arc::new(authority);
                tokio::spawn(Arc::clone(&authority).follow(Arc::clone(&store)));
                let front = FrontProxyCa { store, authority, clients, issued: Mutex::default() };
                aggregator.run(Arc::new(front)).await;
            }
            Err(error) => tracing::error!(
                "cannot load the front-proxy CA, so aggregated API servers are unavailable: {error:#}"
            ),
        }
    })
}

/// Each getter reloads its CA from the store, because the caller may have seen a change before this type did.
impl FrontProxy for FrontProxyCa {
    fn authority_pem(&self) -> String {
        self.authority.reload(&*self.store);
        self.authority.pem()
    }

    fn clients_pem(&self) -> String {
        self.clients.reload(&*self.store);
        self.clients.pem()
    }

    fn certificate(&self) -> Result<Arc<CertifiedKey>, Box<dyn std::error::Error + Send + Sync>> {
        let mut cached = self.issued.lock_unpoisoned();
        let issued = match cached.take().filter(|issued| self.authority.is_fresh(issued)) {
            Some(issued) => issued,
            None => {
                let mut parameters = CertificateParams::default();
                parameters.distinguished_name = DistinguishedName::new();
                parameters.distinguished_name.push(DnType::CommonName, FRONT_PROXY);
                parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
                self.authority.with_new_key(parameters)?
            }
        };
        Ok(Arc::clone(&cached.insert(issued).certified))
    }
}

#[cfg(test)]
mod tests {
    use podium_store::EphemeralStore;
    use rustls::RootCertStore;
    use rustls::pki_types::UnixTime;
    use rustls::server::WebPkiClientVerifier;

    use super::*;
    use crate::ca::serving_certificate::LIFETIME;

    #[tokio::test]
    async fn front_proxy_has_separate_ca_and_renews_its_certificate() {
        let store = EphemeralStore::default();
        let clients = Arc::new(CertificateAuthority::obtain(&store).await.expect("an authority"));
        let authority =
            Arc::new(CertificateAuthority::obtain_for(PURPOSE, &store).await.expect("another"));
        let front =
            FrontProxyCa { store: Arc::new(store), authority, clients, issued: Mutex::default() };
        let shown = || front.certificate().expect("issued").cert[0].clone();
        let first = shown();
        let vouches = |authority: &CertificateAuthority| {
            let mut roots = RootCertStore::empty();
            roots.add(authority.der().expect("a certificate")).expect("an authority");
            let provider = Arc::new(rustls::crypto::ring::default_provider());
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            let verifier = verifier.build().expect("a verifier");
            verifier.verify_client_cert(&first, &[], UnixTime::now()).is_ok()
        };
        assert!(vouches(&front.authority) && !vouches(&front.clients));
        assert_eq!(shown(), first);
        front.issued.lock().expect("no panic").as_mut().expect("issued").until -= LIFETIME;
        assert_ne!(shown(), first);
    }
}
