//! TLS client for requests that the API server proxies to pods. It does not verify certificates: pods' certificates are
//! usually self-signed, and the pod's node has already made sure that the connection goes to the right pod.

use std::io;
use std::net::Ipv4Addr;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::webhook_client::{TlsOptions, connector};

/// Wraps a connection in TLS without verifying the server, which protects only against eavesdropping.
pub(super) async fn connect<S>(stream: S) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let options = TlsOptions { certificate: None, insecure_skip_verify: true };
    let connector = connector(&[], "", &options).map_err(io::Error::other)?;
    // An IP address as the server name suppresses SNI.
    let no_sni = ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into());
    connector.connect(no_sni, stream).await
}
