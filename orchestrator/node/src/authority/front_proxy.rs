//! The authority by which API servers of others know this cluster's, and the certificate that a voter shows them.
//!
//! It is not the cluster's authority: who has a certificate of this one can be anybody to those servers, so nobody can ask for one.

use std::sync::{Arc, Mutex, PoisonError};

use podium_api::http::{Aggregator, FRONT_PROXY, FrontProxy};
use podium_store::StoreHandle;
use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose};
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;

use super::renewal::Renewal;
use super::server::{Issued, LIFE};
use super::{Authority, Purpose};

const PURPOSE: Purpose = Purpose { key: "/podium/front-proxy", name: "podium-front-proxy" };

struct Front {
    authority: Authority,
    clients: Arc<Authority>,
    /// Made when it is needed, and again when it has aged.
    issued: Mutex<Option<Issued>>,
}

/// Runs the aggregator, as soon as the cluster has this authority: one that was made by an earlier version gets it now.
pub(crate) async fn aggregate(
    aggregator: Arc<Aggregator>,
    store: Arc<dyn StoreHandle>,
    clients: Arc<Authority>,
) {
    match Authority::obtain_for(PURPOSE, &*store).await {
        Ok(authority) => {
            aggregator.run(Arc::new(Front { authority, clients, issued: Mutex::default() })).await;
        }
        Err(error) => tracing::error!("no other API server can be reached: {error:#}"),
    }
}

impl FrontProxy for Front {
    fn authority_pem(&self) -> &str {
        self.authority.pem()
    }

    fn clients_pem(&self) -> &str {
        self.clients.pem()
    }

    fn certificate(&self) -> Result<Arc<CertifiedKey>, String> {
        let mut held = self.issued.lock().unwrap_or_else(PoisonError::into_inner);
        let is_good = |it: &Issued| !Renewal::of(LIFE).is_due(it.until, OffsetDateTime::now_utc());
        let issued = match held.take().filter(is_good) {
            Some(issued) => issued,
            None => {
                let mut parameters = CertificateParams::default();
                parameters.distinguished_name = DistinguishedName::new();
                parameters.distinguished_name.push(DnType::CommonName, FRONT_PROXY);
                parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
                self.authority.with_new_key(parameters).map_err(|error| format!("{error:#}"))?
            }
        };
        Ok(Arc::clone(&held.insert(issued).certified))
    }
}

#[cfg(test)]
mod tests {
    use podium_store::EphemeralStore;
    use rustls::RootCertStore;
    use rustls::pki_types::UnixTime;
    use rustls::server::WebPkiClientVerifier;

    use super::*;

    #[tokio::test]
    async fn the_front_proxy_has_an_authority_of_its_own_and_renews_its_certificate() {
        let store = EphemeralStore::default();
        let clients = Arc::new(Authority::obtain(&store).await.expect("an authority"));
        let authority = Authority::obtain_for(PURPOSE, &store).await.expect("another");
        let front = Front { authority, clients, issued: Mutex::default() };
        let shown = || front.certificate().expect("issued").cert[0].clone();
        let first = shown();
        let vouches = |authority: &Authority| {
            let mut roots = RootCertStore::empty();
            roots.add(authority.der().expect("a certificate")).expect("an authority");
            let provider = Arc::new(rustls::crypto::ring::default_provider());
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            let verifier = verifier.build().expect("a verifier");
            verifier.verify_client_cert(&first, &[], UnixTime::now()).is_ok()
        };
        assert!(vouches(&front.authority) && !vouches(&front.clients));
        assert_eq!(shown(), first);
        front.issued.lock().expect("no panic").as_mut().expect("issued").until -= LIFE;
        assert_ne!(shown(), first);
    }
}
