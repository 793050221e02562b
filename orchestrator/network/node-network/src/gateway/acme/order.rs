//! ACME orders with HTTP-01 challenges, placed by `instant-acme` through the node's HTTP client.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, Limited};
use instant_acme::{
    Account, AccountBuilder, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, Error,
    HttpClient, Identifier, NewOrder, OrderStatus, RetryPolicy,
};
use podium_gateway::table::Certificate;
use podium_node_common::http_client;
use podium_tls::TrustStore;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};

/// The response size limit, far above the size of a certificate chain.
const RESPONSE_BYTES_MAX: usize = 256 * 1024;
/// The time that the server gets for validation, and again for issuance.
const POLLING: RetryPolicy = RetryPolicy::new().timeout(Duration::from_secs(120));

pub(super) fn account_builder(trust: TrustStore) -> anyhow::Result<AccountBuilder> {
    Ok(Account::builder_with_http(Box::new(Transport(http_client::client(trust)?))))
}

/// Orders a certificate for a new P-256 key, and returns the chain and the key in PEM. The gateway must already answer challenges.
pub(super) async fn place(
    account: &Account,
    hosts: &BTreeSet<String>,
) -> anyhow::Result<(String, String)> {
    let identifiers: Vec<_> = hosts.iter().cloned().map(Identifier::Dns).collect();
    let mut order = account.new_order(&NewOrder::new(&identifiers)).await?;
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose()? {
        if authorization.status == AuthorizationStatus::Pending {
            let challenge = authorization.challenge(ChallengeType::Http01);
            challenge.context("the ACME server offers no HTTP-01 challenge")?.set_ready().await?;
        }
    }
    if order.poll_ready(&POLLING).await? != OrderStatus::Ready {
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            let state = authorization.refresh().await?;
            if let Some(problem) = state.challenges.iter().find_map(|it| it.error.as_ref()) {
                bail!("validation of {} failed: {problem}", state.identifier());
            }
        }
        bail!("the ACME server rejected the certificate order");
    }
    let key = KeyPair::generate()?;
    let mut parameters = CertificateParams::new(hosts.iter().cloned().collect::<Vec<_>>())?;
    parameters.distinguished_name = DistinguishedName::new();
    order.finalize_csr(parameters.serialize_request(&key)?.der()).await?;
    let (chain, key) = (order.poll_certificate(&POLLING).await?, key.serialize_pem());
    let certificate = Certificate { chain: chain.clone().into(), key: key.clone().into() };
    if let Err(why) = certificate.check() {
        bail!("the ACME server returned an unusable certificate: {why}");
    }
    Ok((chain, key))
}

struct Transport(reqwest::Client);

impl HttpClient for Transport {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        let client = self.0.clone();
        Box::pin(async move {
            let failed = |error: reqwest::Error| Error::Other(error.into());
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await;
            let request = http::Request::from_parts(head, body.to_bytes());
            let response = client.execute(request.try_into().map_err(failed)?).await;
            let response = http::Response::<reqwest::Body>::from(response.map_err(failed)?);
            Ok(response.map(|body| Limited::new(body, RESPONSE_BYTES_MAX)).into())
        })
    }
}
