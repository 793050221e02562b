//! HTTP GET client for probes and lifecycle hooks. Like the kubelet's prober, it follows redirects only to the same host.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use podium_tls::TrustStore;
use podium_types::k8s::api::core::v1::{Container, HTTPGetAction};
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use url::{Position, Url};

/// A chain of redirects fails after this many requests, as in the kubelet.
const REQUESTS_MAX: usize = 10;

/// A redirect's body is reported in an Event if it has at most this size.
const BODY_BYTES_MAX: usize = 900;

/// The parts of a response that probes and hooks use.
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The body is read only for 3xx responses.
    pub(crate) body: String,
    location: Option<String>,
}

/// A request that is ready to be sent.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    tls: bool,
    address: SocketAddr,
    path: String,
    host: String,
    headers: Vec<(String, String)>,
}

impl Request {
    /// Builds the request for an `httpGet` action.
    pub(crate) fn from_action(
        action: &HTTPGetAction,
        container: &Container,
        pod_address: Option<IpAddr>,
    ) -> Result<Self, String> {
        let port = port_number(&action.port, container).ok_or("cannot resolve the httpGet port")?;
        let named = action.host.as_deref().filter(|host| !host.is_empty());
        let address = match named {
            Some(host) => host.parse().map_err(|_| format!("host {host} is not an IP address"))?,
            None => pod_address.ok_or("the pod has no IP address")?,
        };
        let path = action.path.as_deref().filter(|path| !path.is_empty()).unwrap_or("/");
        let address = SocketAddr::new(address, port);
        let headers: Vec<_> = action
            .http_headers
            .iter()
            .flatten()
            .map(|header| (header.name.to_lowercase(), header.value.clone()))
            .collect();
        let host = headers.iter().find(|(name, _)| name == "host").map(|(_, value)| value.clone());
        Ok(Self {
            tls: action.scheme.as_deref() == Some("HTTPS"),
            address,
            path: if path.starts_with('/') { path.to_owned() } else { format!("/{path}") },
            host: host.unwrap_or_else(|| address.to_string()),
            headers: headers.into_iter().filter(|(name, _)| name != "host").collect(),
        })
    }

    /// Returns the request for a redirect's location, or `None` if that is on another host.
    fn redirected(&self, location: &str) -> Option<Self> {
        let base = Url::parse(&self.url()).ok()?;
        let url = base.join(location).ok()?;
        if url.host() != base.host() || !matches!(url.scheme(), "http" | "https") {
            return None;
        }
        let address = SocketAddr::new(self.address.ip(), url.port_or_known_default()?);
        Some(Self {
            tls: url.scheme() == "https",
            address,
            path: url[Position::BeforePath..Position::AfterQuery].to_owned(),
            host: if address == self.address { self.host.clone() } else { address.to_string() },
            headers: self.headers.clone(),
        })
    }

    fn url(&self) -> String {
        format!("{}://{}{}", if self.tls { "https" } else { "http" }, self.address, self.path)
    }
}

/// Sends the request and returns the final response. Errors use the kubelet's wording.
pub(crate) async fn get(request: &Request, limit: Duration) -> Result<Response, String> {
    let answer = tokio::time::timeout(limit, follow_redirects(request.clone())).await;
    let wrap = |cause: String| format!("Get \"{}\": {cause}", request.url());
    match answer {
        Ok(result) => result.map_err(wrap),
        Err(_) => Err(wrap(
            "context deadline exceeded (Client.Timeout exceeded while awaiting headers)".to_owned(),
        )),
    }
}

/// Resolves a port given by number or by container port name.
pub(crate) fn port_number(port: &IntOrString, container: &Container) -> Option<u16> {
    match port {
        IntOrString::Int(number) => u16::try_from(*number).ok(),
        IntOrString::String(name) => container
            .ports
            .iter()
            .flatten()
            .find(|port| port.name.as_ref() == Some(name))
            .and_then(|port| u16::try_from(port.container_port).ok())
            .or_else(|| name.parse().ok()),
    }
}

/// Formats a connection error as Go does.
pub(crate) fn dial_error(address: SocketAddr, error: &std::io::Error) -> String {
    let cause = match error.kind() {
        std::io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        std::io::ErrorKind::ConnectionReset => "connection reset by peer".to_owned(),
        std::io::ErrorKind::HostUnreachable => "no route to host".to_owned(),
        std::io::ErrorKind::NetworkUnreachable => "network is unreachable".to_owned(),
        _ => error.to_string(),
    };
    format!("dial tcp {address}: connect: {cause}")
}

async fn follow_redirects(mut request: Request) -> Result<Response, String> {
    for _ in 0..REQUESTS_MAX {
        let response = send(&request).await?;
        match response.location.as_deref().and_then(|location| request.redirected(location)) {
            Some(next) => request = next,
            None => return Ok(response),
        }
    }
    Err(format!("stopped after {REQUESTS_MAX} redirects"))
}

async fn send(request: &Request) -> Result<Response, String> {
    let stream = TcpStream::connect(request.address)
        .await
        .map_err(|error| dial_error(request.address, &error))?;
    if request.tls {
        let name = ServerName::IpAddress(request.address.ip().into());
        // As with the kubelet, probes do not verify the certificate.
        let connector = TlsConnector::from(Arc::new(TrustStore::skip_verify().client_config()));
        let stream =
            connector.connect(name, stream).await.map_err(|error| format!("tls: {error}"))?;
        exchange(request, stream).await
    } else {
        exchange(request, stream).await
    }
}

async fn exchange(
    request: &Request,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Response, String> {
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(|error| error.to_string())?;
    // Dropping the set closes the connection, also on a timeout.
    let mut driver = tokio::task::JoinSet::new();
    driver.spawn(connection);
    let mut builder = hyper::Request::get(&request.path)
        .header("host", &request.host)
        .header("connection", "close")
        .header("accept", "*/*");
    if !request.headers.iter().any(|(name, _)| name == "user-agent") {
        builder = builder.header("user-agent", "kube-probe/1.37");
    }
    for (name, value) in &request.headers {
        builder = builder.header(name, value);
    }
    let message = builder.body(Empty::<Bytes>::new()).map_err(|error| error.to_string())?;
    let response = sender.send_request(message).await.map_err(|error| error.to_string())?;
    let status = response.status().as_u16();
    let location = (response.headers().get("location"))
        .filter(|_| matches!(status, 301..=303 | 307 | 308))
        .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    let body = if response.status().is_redirection() {
        let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
        String::from_utf8_lossy(&body.unwrap_or_default().to_bytes()).into_owned()
    } else {
        String::new()
    };
    Ok(Response { status, body, location })
}
