//! One attempt to obtain and store a certificate.
//!
//! CAs limit the number of certificates. So nothing is ordered unless a dry run can write the Secret, and if the real
//! write still fails, later attempts repeat only that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use instant_acme::{Account, CertificateIdentifier};
use podium_gateway_routes::acme::{CertificateRequest, Issuer, THUMBPRINT};
use podium_node_common::http_client;
use podium_types::gateway::SECRET_TYPE;
use podium_types::kind::resources::SECRETS;
use podium_types::{ObjectKey, Step, namespace};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::dns::{ChallengeRecord, Change, Provider};
use super::order::{self, RetryAfter};
use super::{AcmeController, SELF_CHECK_TIMEOUT, is_from, secret_data};

/// The Secret in `kube-system` with the credentials for DNS updates.
const DNS_SECRET: &str = "gateway-acme-dns";
/// The time limit for validation and issuance. Other certificates wait meanwhile.
const ORDER_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) type Unstored = BTreeMap<ObjectKey, Issued>;

pub(super) struct Issued {
    directory: String,
    hosts: BTreeSet<String>,
    chain: String,
    private_key: String,
}

impl AcmeController {
    /// Orders a certificate and writes it to the Secret `key`. If the write fails, the certificate is kept in
    /// `unstored`, so that the next attempt does not order another.
    pub(super) async fn obtain(
        &self,
        issuer: &Issuer,
        key: &ObjectKey,
        request: &CertificateRequest,
        unstored: &mut Unstored,
        retry_after: &RetryAfter,
    ) -> anyhow::Result<()> {
        let is_current =
            |issued: &Issued| issued.directory == issuer.directory && issued.hosts == request.hosts;
        let issued = match unstored.remove(key).filter(is_current) {
            Some(issued) => issued,
            None => self.issue(issuer, key, request, retry_after).await?,
        };
        let data = [("tls.crt", issued.chain.as_str()), ("tls.key", issued.private_key.as_str())];
        let result = self.write_secret(issuer, key, SECRET_TYPE, &data, false).await;
        if result.is_err() {
            unstored.insert(key.clone(), issued);
        }
        result
    }

    /// Orders a certificate, after a dry run has shown that its Secret can be written.
    async fn issue(
        &self,
        issuer: &Issuer,
        key: &ObjectKey,
        request: &CertificateRequest,
        retry_after: &RetryAfter,
    ) -> anyhow::Result<Issued> {
        let hosts: Vec<String> = request.hosts.iter().cloned().collect();
        let sample = rcgen::generate_simple_self_signed(hosts)?;
        let sample_chain = sample.cert.pem();
        let sample_key = sample.signing_key.serialize_pem();
        let data = [("tls.crt", sample_chain.as_str()), ("tls.key", sample_key.as_str())];
        self.write_secret(issuer, key, SECRET_TYPE, &data, true).await?;

        let account = self.account(issuer, retry_after.clone()).await;
        let account = account
            .with_context(|| format!("cannot use the ACME account at {}", issuer.directory))?;
        let (chain, private_key) = self.place_order(issuer, &account, key, request).await?;
        Ok(Issued {
            directory: issuer.directory.clone(),
            hosts: request.hosts.clone(),
            chain,
            private_key,
        })
    }

    /// Completes the challenges of an order, and returns the chain and the private key.
    async fn place_order(
        &self,
        issuer: &Issuer,
        account: &Account,
        key: &ObjectKey,
        request: &CertificateRequest,
    ) -> anyhow::Result<(String, String)> {
        let zones: BTreeMap<&str, &str> = request
            .hosts
            .iter()
            .filter_map(|host| Some((host.as_str(), issuer.dns.find_zone(&key.namespace, host)?)))
            .collect();
        let provider = (!zones.is_empty()).then(|| self.read_provider()).transpose();
        let provider =
            provider.with_context(|| format!("cannot use the Secret kube-system/{DNS_SECRET}"))?;
        let http_hosts: Vec<&str> = request
            .hosts
            .iter()
            .map(String::as_str)
            .filter(|host| !zones.contains_key(host))
            .collect();
        if !http_hosts.is_empty() {
            self.prepare_gateways(request, &http_hosts, account.key_thumbprint()).await?;
        }
        let mut order = order::create(account, &request.hosts, self.identify(issuer, key)).await?;
        let records = order::list_records(&mut order, &zones).await?;
        let update_records = |change| self.update_records(provider.as_ref(), &records, change);
        let validation = async {
            update_records(Change::Add).await?;
            if !records.is_empty() {
                // Behind NAT, the name servers that the cluster can ask are often not those that the CA asks.
                sleep(Duration::from_secs(issuer.dns.propagation_seconds)).await;
            }
            timeout(ORDER_TIMEOUT, order::complete(&mut order, &request.hosts, &zones))
                .await
                .context("the ACME certificate order timed out")?
        };
        let result = validation.await;
        if let Err(error) = update_records(Change::Remove).await {
            tracing::warn!("gateway: a challenge record is left over: {error:#}");
        }
        result
    }

    async fn update_records(
        &self,
        provider: Option<&Provider>,
        records: &[ChallengeRecord],
        change: Change,
    ) -> anyhow::Result<()> {
        let Some(provider) = provider else { return Ok(()) };
        for record in records {
            provider.apply(change, record, self.now_seconds().try_into()?).await?;
        }
        Ok(())
    }

    async fn prepare_gateways(
        &self,
        request: &CertificateRequest,
        hosts: &[&str],
        thumbprint: &str,
    ) -> anyhow::Result<()> {
        for requester in &request.requesters {
            let patch = json!({"metadata": {"uid": requester.uid, "annotations": {THUMBPRINT: thumbprint}}});
            self.write(Step::Patch { key: requester.key.clone(), subresource: None, patch })
                .await?;
        }
        timeout(SELF_CHECK_TIMEOUT, self.self_check(hosts, thumbprint)).await.unwrap_or(Ok(()))
    }

    fn read_provider(&self) -> anyhow::Result<Provider> {
        let secret = self
            .get(&ObjectKey::new(SECRETS, namespace::SYSTEM, DNS_SECRET))
            .context("it does not exist")?;
        Provider::from_secret(
            &secret,
            http_client::client(http_client::trust(Some(&self.extra_cas)))?,
        )
    }

    /// Identifies the stored certificate, if it is from this issuer.
    fn identify(&self, issuer: &Issuer, key: &ObjectKey) -> Option<CertificateIdentifier<'static>> {
        let secret = self.get(key).filter(|secret| is_from(secret, issuer))?;
        let leaf = CertificateDer::from_pem_slice(&secret_data(&secret, "tls.crt")).ok()?;
        CertificateIdentifier::try_from(&leaf).ok().map(CertificateIdentifier::into_owned)
    }

    /// Queries the ACME Renewal Information (ARI) of a certificate. Returns the start and end of the suggested window
    /// in Unix seconds, and the seconds until the next query. Returns `None` if there is no certificate, or the server
    /// does not support ARI.
    pub(super) async fn ask_renewal_window(
        &self,
        issuer: &Issuer,
        key: &ObjectKey,
    ) -> anyhow::Result<Option<([i64; 2], i64)>> {
        let Some(certificate) = self.identify(issuer, key) else { return Ok(None) };
        let account = self.account(issuer, RetryAfter::default()).await?;
        let (information, delay) = match account.renewal_info(&certificate).await {
            Err(instant_acme::Error::Unsupported(_)) => return Ok(None),
            result => result?,
        };
        let window = information.suggested_window;
        Ok(Some((
            [window.start.unix_timestamp(), window.end.unix_timestamp()],
            delay.as_secs().try_into()?,
        )))
    }
}
