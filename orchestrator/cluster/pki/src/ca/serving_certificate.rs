//! The API server's TLS serving certificate, which covers all names and addresses of its machine.
//!
//! It is renewed during a TLS handshake if it is stale. There is no timer, so no clock jump can be missed.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::bail;
use podium_std_ext::MutexExt as _;
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use time::OffsetDateTime;
use tokio::sync::watch;

use super::{CertificateAuthority, Roots};

/// The nominal certificate lifetime, from which the renewal time is computed.
pub(super) const LIFETIME: time::Duration = time::Duration::days(365);
/// Validity before the issue, for a machine whose clock is ahead.
pub(super) const BACKDATING: time::Duration = time::Duration::days(180);
/// Validity beyond the nominal lifetime, for a machine whose clock is behind. Apple accepts 825 days in total.
pub(super) const GRACE: time::Duration = time::Duration::days(279);

/// A certificate with its key.
pub(super) struct IssuedCertificate {
    pub(super) certified: Arc<CertifiedKey>,
    pub(super) until: OffsetDateTime,
    /// The CA's root certificates at the time of issuance.
    pub(super) roots: Arc<Roots>,
}

/// Provides this node's current serving certificate.
#[derive(Clone)]
pub struct ServingCertificate {
    authority: Arc<CertificateAuthority>,
    state: Arc<Mutex<ServingState>>,
}

struct ServingState {
    issued: IssuedCertificate,
    names: watch::Receiver<ServerNames>,
}

impl std::fmt::Debug for ServingCertificate {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Shown")
    }
}

impl ServingCertificate {
    /// Issues the first certificate. It is reissued when it is due or when its names or the CA change.
    pub fn start(
        authority: Arc<CertificateAuthority>,
        mut names: watch::Receiver<ServerNames>,
    ) -> anyhow::Result<Self> {
        let issued = authority.issue(&names.borrow_and_update())?;
        Ok(Self { authority, state: Arc::new(Mutex::new(ServingState { issued, names })) })
    }

    /// Returns the most recently served leaf certificate.
    pub fn certificate(&self) -> CertificateDer<'static> {
        let leaf = self.lock().issued.certified.cert.first().cloned();
        leaf.unwrap_or_else(|| CertificateDer::from(Vec::new()))
    }

    fn renewed(&self) -> Arc<CertifiedKey> {
        let ServingState { issued, names } = &mut *self.lock();
        if names.has_changed().unwrap_or_default() || !self.authority.is_fresh(issued) {
            match self.authority.issue(&names.borrow_and_update()) {
                Ok(new) => *issued = new,
                Err(error) => tracing::error!("cannot renew the server's certificate: {error:#}"),
            }
        }
        Arc::clone(&issued.certified)
    }

    fn lock(&self) -> MutexGuard<'_, ServingState> {
        self.state.lock_unpoisoned()
    }
}

impl ResolvesServerCert for ServingCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.renewed())
    }
}

/// The names by which clients reach this node's API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerNames {
    /// The node's name.
    pub node: String,
    /// The machine's own addresses.
    pub machine: Vec<IpAddr>,
    /// Names of the cluster's other nodes and of any proxies that forward connections to this node.
    pub others: Vec<String>,
    /// The addresses of `others`.
    pub other_addresses: Vec<IpAddr>,
    /// The cluster IP of the Service `default/kubernetes`.
    pub service: Ipv4Addr,
}

impl ServerNames {
    pub(super) fn dns(&self) -> anyhow::Result<Vec<String>> {
        if self.node.is_empty() {
            bail!("cannot issue a serving certificate: the machine has no name");
        }
        let service_names = [
            "kubernetes",
            "kubernetes.default",
            "kubernetes.default.svc",
            "kubernetes.default.svc.cluster.local",
        ];
        let own_names =
            service_names.into_iter().chain(["localhost", &self.node]).map(str::to_owned);
        Ok(own_names.chain(self.others.iter().cloned()).collect())
    }

    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        let fixed = [IpAddr::V4(self.service), IpAddr::V4(Ipv4Addr::LOCALHOST)];
        self.machine.iter().chain(&self.other_addresses).copied().chain(fixed).collect()
    }
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

    use super::*;

    fn names() -> ServerNames {
        ServerNames {
            node: "n1".to_owned(),
            machine: vec![IpAddr::from([10, 77, 0, 10])],
            others: vec!["n2".to_owned()],
            other_addresses: vec![IpAddr::from([10, 77, 0, 11])],
            service: Ipv4Addr::new(10, 96, 0, 1),
        }
    }

    #[test]
    fn serving_certificate_covers_all_names_and_addresses() {
        let issued = CertificateAuthority::make(crate::ca::CLUSTER)
            .expect("made")
            .issue(&names())
            .expect("issued");
        let (_, certificate) = X509Certificate::from_der(&issued.certified.cert[0]).expect("it");
        let san = certificate.subject_alternative_name().expect("names").expect("names");
        let addresses = san.value.general_names.iter().filter_map(|name| match name {
            GeneralName::IPAddress(bytes) => Some(bytes.to_vec()),
            _ => None,
        });
        let addresses: Vec<Vec<u8>> = addresses.collect();
        for address in [[10, 77, 0, 10], [10, 77, 0, 11], [10, 96, 0, 1], [127, 0, 0, 1]] {
            assert!(addresses.contains(&address.to_vec()), "{address:?}");
        }
    }

    #[test]
    fn certificate_is_reissued_on_name_change_or_age() {
        let authority = Arc::new(CertificateAuthority::make(crate::ca::CLUSTER).expect("made"));
        let (sender, receiver) = watch::channel(names());
        let shown = ServingCertificate::start(authority, receiver).expect("issued");
        let is_renewed = || shown.certificate() != shown.renewed().cert[0];
        assert!(!is_renewed());
        sender.send_modify(|names| names.others.push("n3".to_owned()));
        assert!(is_renewed() && !is_renewed());
        shown.lock().issued.until -= LIFETIME;
        assert!(is_renewed() && !is_renewed());
    }
}
