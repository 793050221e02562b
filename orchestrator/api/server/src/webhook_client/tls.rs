//! TLS for calls to webhooks, aggregated API servers and OIDC providers.

use std::sync::Arc;

use podium_tls::TrustStore;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use tokio_rustls::{TlsConnector, rustls};

use super::{CallError, TlsOptions, unreachable};
use crate::streams::Connection;

/// Builds a TLS connector that trusts `authorities` or, if that is empty, the system's CAs and `extra_authorities`.
/// Both are PEM bundles.
pub(crate) fn connector(
    authorities: &[u8],
    extra_authorities: &str,
    options: &TlsOptions,
) -> Result<TlsConnector, CallError> {
    let trust = match authorities {
        _ if options.insecure_skip_verify => TrustStore::skip_verify(),
        [] => TrustStore::system().and(extra_authorities),
        pem => TrustStore::only(pem).map_err(|_| {
            unreachable("unable to load root certificates: unable to parse bytes as PEM block")
        })?,
    };
    let config = trust.builder();
    let config = match options.certificate.clone() {
        Some(certificate) => {
            config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(certificate)))
        }
        None => config.with_no_client_auth(),
    };
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Performs a TLS handshake and verifies that the server is `host`.
pub(super) async fn secure(
    connector: &TlsConnector,
    host: &str,
    connection: Connection,
) -> Result<Connection, CallError> {
    let name = ServerName::try_from(host.to_owned()).map_err(unreachable)?;
    let stream = tokio::io::join(connection.reader, connection.writer);
    let secured = connector.connect(name, stream).await;
    let secured = secured.map_err(|error| unreachable(format!("tls: {error}")))?;
    let (reader, writer) = tokio::io::split(secured);
    Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
}
