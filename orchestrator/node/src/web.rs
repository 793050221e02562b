//! The node as a client of HTTP, for what is no image of a container.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

const PUBLIC: &str = "/etc/ssl/certs/ca-certificates.crt";
/// For a connection, and between two parts of an answer.
const PATIENCE: Duration = Duration::from_secs(20);

/// The public authorities and these, in PEM.
pub(crate) fn authorities(own: Option<&str>) -> String {
    format!("{}\n{}", std::fs::read_to_string(PUBLIC).unwrap_or_default(), own.unwrap_or_default())
}

/// One that trusts these authorities, and goes by the machine's proxy.
pub(crate) fn client(authorities: &str) -> anyhow::Result<reqwest::Client> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(
        CertificateDer::pem_slice_iter(authorities.as_bytes()).flatten(),
    );
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let client = reqwest::Client::builder().tls_backend_preconfigured(tls);
    Ok(client.connect_timeout(PATIENCE).read_timeout(PATIENCE).build()?)
}

/// The body of an answer, of at most so many bytes; none if the server says that there is nothing.
pub(crate) async fn body(
    request: reqwest::RequestBuilder,
    most: usize,
) -> anyhow::Result<Option<Vec<u8>>> {
    let answer = request.send().await.map_err(reqwest::Error::without_url)?;
    if answer.status() == reqwest::StatusCode::NOT_FOUND {
        return Ok(None);
    }
    let mut answer = answer.error_for_status().map_err(reqwest::Error::without_url)?;
    let mut body = Vec::new();
    while let Some(part) = answer.chunk().await? {
        ensure!(body.len() + part.len() <= most, "the answer has more than {most} bytes");
        body.extend_from_slice(&part);
    }
    Ok(Some(body))
}
