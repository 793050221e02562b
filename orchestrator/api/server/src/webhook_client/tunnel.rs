//! Connections to hosts outside the cluster: direct, or through an HTTP proxy's `CONNECT` tunnel (RFC 9110, 9.3.6).

use bytes::Bytes;
use http::Request;
use http::header::{HOST, PROXY_AUTHORIZATION};
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use podium_tls::{Proxy, Url};
use tokio::net::TcpStream;

use super::{CallError, TlsOptions, tls, unreachable};
use crate::streams::Connection;

pub(super) async fn direct(host: &str, port: u16) -> Result<Connection, CallError> {
    let stream = TcpStream::connect((host, port)).await;
    let stream = stream.map_err(|error| unreachable(format!("{host}: {error}")))?;
    stream.set_nodelay(true).map_err(unreachable)?;
    let (reader, writer) = stream.into_split();
    Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
}

/// Connects through an HTTP proxy. For an `https` proxy, `certificates` (PEM) are trusted in addition to the system's
/// CAs.
pub(super) async fn through_proxy(
    proxy: &Proxy,
    certificates: &str,
    destination: &Url,
) -> Result<Connection, CallError> {
    let proxy = proxy
        .intercept(destination)
        .ok_or_else(|| unreachable("no HTTP proxy is configured for this host"))?;
    let uri = proxy.uri();
    let is_tls = proxy.uri().scheme_str() == Some("https");
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let mut connection =
        direct(host, uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 })).await?;
    if is_tls {
        let connector = tls::connector(&[], certificates, &TlsOptions::default())?;
        connection = tls::secure(&connector, host, connection).await?;
    }
    let port = destination.port().unwrap_or(443);
    let target = format!("{}:{port}", destination.host_str().unwrap_or_default());
    let mut request = Request::connect(&target).header(HOST, &target);
    if let Some(credentials) = proxy.basic_auth() {
        request = request.header(PROXY_AUTHORIZATION, credentials);
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(unreachable)?;
    let stream = TokioIo::new(tokio::io::join(connection.reader, connection.writer));
    let (mut sender, driver) =
        hyper::client::conn::http1::handshake(stream).await.map_err(unreachable)?;
    // The task ends with the upgrade, or when the request is dropped.
    podium_tasks::spawn(driver.with_upgrades());
    let response = sender.send_request(request).await.map_err(unreachable)?;
    if !response.status().is_success() {
        return Err(unreachable(format!("CONNECT {target} returned {}", response.status())));
    }
    let tunnel = hyper::upgrade::on(response).await.map_err(unreachable)?;
    let (reader, writer) = tokio::io::split(TokioIo::new(tunnel));
    Ok(Connection { reader: Box::pin(reader), writer: Box::pin(writer) })
}
