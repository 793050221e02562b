//! ACME orders, placed by `instant-acme` through the node's HTTP client.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, Limited};
use instant_acme::{
    Account, AccountBuilder, AuthorizationStatus, BodyWrapper, BytesResponse,
    CertificateIdentifier, ChallengeType, Error, HttpClient, Identifier, NewOrder, Order,
    OrderStatus, RetryPolicy,
};
use podium_gateway::table::Certificate;
use podium_node_common::http_client;
use podium_tls::TrustStore;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};

use super::dns::ChallengeRecord;

/// The response size limit, far above the size of a certificate chain.
const RESPONSE_BYTES_MAX: usize = 256 * 1024;
/// The time that the server gets for validation, and again for issuance.
const POLLING: RetryPolicy = RetryPolicy::new().timeout(Duration::from_secs(120));

/// Receives the `Retry-After` header of a refusal.
pub(super) type RetryAfter = Arc<OnceLock<String>>;

pub(super) fn account_builder(
    trust: TrustStore,
    retry_after: RetryAfter,
) -> anyhow::Result<AccountBuilder> {
    let transport = Transport { client: http_client::client(trust)?, retry_after };
    Ok(Account::builder_with_http(Box::new(transport)))
}

/// Creates an order for `hosts`. It is marked as the renewal of `replaced`, if the server accepts that.
pub(super) async fn create(
    account: &Account,
    hosts: &BTreeSet<String>,
    replaced: Option<CertificateIdentifier<'_>>,
) -> Result<Order, Error> {
    let identifiers: Vec<_> = hosts.iter().cloned().map(Identifier::Dns).collect();
    if let Some(replaced) = replaced {
        match account.new_order(&NewOrder::new(&identifiers).replaces(replaced)).await {
            // The certificate may have been replaced already, or belong to an earlier account.
            Err(Error::Api(problem)) if matches!(problem.status, Some(400..=409)) => {}
            Err(Error::Unsupported(_)) => {}
            result => return result,
        }
    }
    account.new_order(&NewOrder::new(&identifiers)).await
}

/// Returns the TXT records that the order needs. `zones` has the zone of each host that uses DNS-01.
pub(super) async fn list_records(
    order: &mut Order,
    zones: &BTreeMap<&str, &str>,
) -> anyhow::Result<Vec<ChallengeRecord>> {
    let mut records = Vec::new();
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        let host = authorization.identifier().to_string();
        if let Some(zone) = zones.get(host.as_str())
            && authorization.status == AuthorizationStatus::Pending
        {
            let challenge = authorization
                .challenge(ChallengeType::Dns01)
                .context("the ACME server offers no DNS-01 challenge")?;
            let name = format!("_acme-challenge.{}", host.trim_start_matches("*."));
            records.push(ChallengeRecord {
                zone: (*zone).to_owned(),
                name,
                value: challenge.key_authorization().dns_value(),
            });
        }
    }
    Ok(records)
}

/// Gets a certificate for a new P-256 key, and returns the chain and the key in PEM. The responses to all challenges
/// must be in place.
pub(super) async fn complete(
    order: &mut Order,
    hosts: &BTreeSet<String>,
    zones: &BTreeMap<&str, &str>,
) -> anyhow::Result<(String, String)> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Pending {
            let uses_dns = zones.contains_key(authorization.identifier().to_string().as_str());
            let challenge = authorization.challenge(if uses_dns {
                ChallengeType::Dns01
            } else {
                ChallengeType::Http01
            });
            challenge.context("the ACME server offers no HTTP-01 challenge")?.set_ready().await?;
        }
    }
    if order.poll_ready(&POLLING).await? != OrderStatus::Ready {
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            let state = authorization.refresh().await?;
            if let Some(problem) =
                state.challenges.iter().find_map(|challenge| challenge.error.as_ref())
            {
                bail!("validation of {} failed: {problem}", state.identifier());
            }
        }
        bail!("the ACME server rejected the certificate order");
    }
    let key = KeyPair::generate()?;
    let mut parameters = CertificateParams::new(hosts.iter().cloned().collect::<Vec<_>>())?;
    parameters.distinguished_name = DistinguishedName::new();
    order.finalize_csr(parameters.serialize_request(&key)?.der()).await?;
    let chain = order.poll_certificate(&POLLING).await?;
    let key = key.serialize_pem();
    let certificate = Certificate { chain: chain.clone().into(), key: key.clone().into() };
    if let Err(error) = certificate.check() {
        bail!("the ACME server returned an unusable certificate: {error}");
    }
    Ok((chain, key))
}

struct Transport {
    client: reqwest::Client,
    retry_after: RetryAfter,
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let client = self.client.clone();
        let retry_after = Arc::clone(&self.retry_after);
        Box::pin(async move {
            let failed = |error: reqwest::Error| Error::Other(error.into());
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = http::Request::from_parts(head, body.to_bytes());
            let response = client.execute(request.try_into().map_err(failed)?).await;
            let response = http::Response::<reqwest::Body>::from(response.map_err(failed)?);
            let header = response
                .headers()
                .get(http::header::RETRY_AFTER)
                .and_then(|value| value.to_str().ok());
            if !response.status().is_success()
                && let Some(header) = header
            {
                retry_after.get_or_init(|| header.to_owned());
            }
            Ok(response.map(|body| Limited::new(body, RESPONSE_BYTES_MAX)).into())
        })
    }
}
