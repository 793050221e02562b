//! TLS to proxied pods, without certificate verification. The node has already identified the pod, and pod certificates are self-signed.

use std::io;
use std::net::Ipv4Addr;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::webhook_client::{TlsOptions, connector};

/// Encrypts a connection against eavesdropping.
pub(super) async fn connect<S>(stream: S) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let manners = TlsOptions { certificate: None, insecure_skip_verify: true };
    let connector = connector(&[], "", &manners).map_err(io::Error::other)?;
    // An IP address as the server name suppresses SNI.
    let no_sni = ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into());
    connector.connect(no_sni, stream).await
}
