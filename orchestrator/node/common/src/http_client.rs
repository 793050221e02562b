//! The node's HTTP client for machine configs, cloud metadata, OS images and S3.

use std::time::Duration;

use anyhow::ensure;
use podium_tls::{Proxy, TrustStore};

/// Connect timeout and read timeout.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Trusts the public CAs and the PEM bundle from `machine.certificates`.
pub fn trust(certificates: Option<&str>) -> TrustStore {
    TrustStore::system().and(certificates.unwrap_or_default())
}

/// A client that uses the proxy of the active machine config.
pub fn client(trust: TrustStore) -> anyhow::Result<reqwest::Client> {
    client_with_proxy(trust, &Proxy::from_env())
}

/// A client without a read timeout, which would also end a long upload. Its user detects stalls.
pub fn upload_client(trust: TrustStore) -> anyhow::Result<reqwest::Client> {
    Ok(podium_tls::http_client(trust, &Proxy::from_env()).connect_timeout(TIMEOUT).build()?)
}

/// A client with an explicit proxy, for a config that is not active yet.
pub fn client_with_proxy(trust: TrustStore, proxy: &Proxy) -> anyhow::Result<reqwest::Client> {
    let client = podium_tls::http_client(trust, proxy);
    Ok(client.connect_timeout(TIMEOUT).read_timeout(TIMEOUT).build()?)
}

/// Fetches a response body up to a size limit. Returns `None` on HTTP 404.
pub async fn body(
    request: reqwest::RequestBuilder,
    max_bytes: usize,
) -> anyhow::Result<Option<Vec<u8>>> {
    let response = request.send().await.map_err(reqwest::Error::without_url)?;
    if response.status() == reqwest::StatusCode::NOT_FOUND {
        return Ok(None);
    }
    let response = response.error_for_status().map_err(reqwest::Error::without_url)?;
    read_body(response, max_bytes).await.map(Some)
}

/// Reads the body of a response with any status.
pub async fn read_body(
    mut response: reqwest::Response,
    max_bytes: usize,
) -> anyhow::Result<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(part) = response.chunk().await? {
        ensure!(
            body.len() + part.len() <= max_bytes,
            "the response has more than {max_bytes} bytes"
        );
        body.extend_from_slice(&part);
    }
    Ok(body)
}
