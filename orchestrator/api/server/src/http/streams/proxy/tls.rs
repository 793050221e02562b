//! TLS with a pod. Who is there its node has made sure of, and pods sign their certificates themselves: these prove nothing here.

use std::io;
use std::net::Ipv4Addr;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::webhook_client::{TlsOptions, connector};

/// Secures a connection against listeners on the way.
pub(super) async fn connect<S>(stream: S) -> io::Result<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let manners = TlsOptions { certificate: None, trusts_anybody: true };
    let connector = connector(&[], "", &manners).map_err(io::Error::other)?;
    // An address is not sent: the pod is asked for no name in particular.
    let nobody = ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into());
    connector.connect(nobody, stream).await
}
