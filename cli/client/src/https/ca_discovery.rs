//! Token-authenticated discovery of the cluster CA from a node (see `podium_init::ca_discovery`).

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use podium_init::ca_discovery;
use ring::{digest, hmac};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use serde_json::Value;

use super::{HttpsClient, config_builder, describe_timeout};

/// Fetches the cluster CA certificate in PEM from the node at `address`. Fails unless the node proves that it holds
/// `token`.
pub fn cluster_authority(address: SocketAddr, token: &[u8]) -> anyhow::Result<String> {
    let config = config_builder()?
        .dangerous()
        .with_custom_certificate_verifier(any_server())
        .with_no_client_auth();
    let https = HttpsClient::with_config(address, "podium", config)?;
    let mut nonce = [0; ca_discovery::NONCE_BYTES];
    getrandom::fill(&mut nonce)?;
    let path = format!(
        "{}?{}={}",
        ca_discovery::PATH,
        ca_discovery::NONCE_PARAMETER,
        URL_SAFE_NO_PAD.encode(nonce)
    );
    let mut session = https.connect()?;
    let response = session.request("GET", &path, &Value::Null).map_err(describe_timeout)?.json()?;
    let server_certificate =
        session.server_certificate().context("the server presented no certificate")?;
    let pem = require_field(&response, ca_discovery::CERTIFICATE_FIELD)?;
    let certificate =
        CertificateDer::from_pem_slice(pem.as_bytes()).context("parse the CA certificate")?;
    let proof = URL_SAFE_NO_PAD
        .decode(require_field(&response, ca_discovery::PROOF_FIELD)?)
        .context("decode the CA discovery proof")?;
    let statement =
        ca_discovery::statement(&nonce, &sha256(server_certificate)?, &sha256(&certificate)?);
    if hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, token), &statement, &proof).is_err() {
        bail!(
            "{address} does not hold this cluster's token: the token has been rotated, the machine belongs to another \
             cluster, or the connection is being intercepted"
        );
    }
    Ok(pem.to_owned())
}

fn require_field<'a>(response: &'a Value, name: &str) -> anyhow::Result<&'a str> {
    response[name]
        .as_str()
        .with_context(|| format!("the CA discovery response has no field {name}"))
}

/// Returns a verifier that accepts any certificate whose private key the server holds.
#[must_use]
fn any_server() -> Arc<dyn ServerCertVerifier> {
    Arc::new(UnverifiedServer(Arc::new(rustls::crypto::ring::default_provider())))
}

fn sha256(bytes: &[u8]) -> anyhow::Result<[u8; 32]> {
    Ok(digest::digest(&digest::SHA256, bytes).as_ref().try_into()?)
}

/// Verifier that accepts any certificate whose private key the server holds. The token proof authenticates the server
/// afterwards.
#[derive(Debug)]
struct UnverifiedServer(Arc<CryptoProvider>);

impl ServerCertVerifier for UnverifiedServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    podium_tls::verify_signatures_with!(0.signature_verification_algorithms);
}
