//! HTTP GET client for probes and lifecycle hooks. Like the kubelet's prober, it follows redirects only to the same
//! host.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::rt::TokioIo;
use podium_tls::TrustStore;
use podium_types::k8s::api::core::v1::{Container, HTTPGetAction};
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::{InvalidDnsNameError, ServerName};
use url::{Position, Url};

use crate::probes::dial::{DialError, Endpoint};

/// A chain of redirects fails after this many requests, as in the kubelet.
const REQUESTS_MAX: usize = 10;

/// Maximum size of a redirect's body that is reported in an Event.
const BODY_BYTES_MAX: usize = 900;

/// A failure to build or send a request, in the kubelet's wording.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    #[error("cannot resolve the httpGet port")]
    UnknownPort,
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("tls: {0}")]
    ServerName(#[from] InvalidDnsNameError),
    #[error("tls: {0}")]
    Handshake(#[source] io::Error),
    /// The path or a header is not valid in HTTP.
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    #[error(transparent)]
    Protocol(#[from] hyper::Error),
    #[error("stopped after {} redirects", REQUESTS_MAX)]
    TooManyRedirects,
    #[error("context deadline exceeded (Client.Timeout exceeded while awaiting headers)")]
    Timeout,
}

/// A request that got no final response.
#[derive(Debug, thiserror::Error)]
#[error("Get \"{url}\": {source}")]
pub(crate) struct GetError {
    url: String,
    source: HttpError,
}

/// The parts of a response that probes and hooks use.
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The response body. It is read only for 3xx responses, and is empty otherwise.
    pub(crate) body: String,
    location: Option<String>,
}

/// A request that is ready to be sent.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    tls: bool,
    endpoint: Endpoint,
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
    ) -> Result<Self, HttpError> {
        let port = port_number(&action.port, container).ok_or(HttpError::UnknownPort)?;
        let endpoint = Endpoint::select(action.host.as_deref(), pod_address, port)?;
        let path = action.path.as_deref().filter(|path| !path.is_empty()).unwrap_or("/");
        let headers: Vec<_> = action
            .http_headers
            .iter()
            .flatten()
            .map(|header| (header.name.to_lowercase(), header.value.clone()))
            .collect();
        let host = headers.iter().find(|(name, _)| name == "host").map(|(_, value)| value.clone());
        Ok(Self {
            tls: action.scheme.as_deref() == Some("HTTPS"),
            path: if path.starts_with('/') { path.to_owned() } else { format!("/{path}") },
            host: host.unwrap_or_else(|| endpoint.to_string()),
            endpoint,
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
        let endpoint = Endpoint { port: url.port_or_known_default()?, ..self.endpoint.clone() };
        Some(Self {
            tls: url.scheme() == "https",
            path: url[Position::BeforePath..Position::AfterQuery].to_owned(),
            host: if endpoint == self.endpoint { self.host.clone() } else { endpoint.to_string() },
            endpoint,
            headers: self.headers.clone(),
        })
    }

    fn url(&self) -> String {
        format!("{}://{}{}", if self.tls { "https" } else { "http" }, self.endpoint, self.path)
    }
}

/// Sends the request and returns the final response.
pub(crate) async fn get(request: &Request, limit: Duration) -> Result<Response, GetError> {
    let response = tokio::time::timeout(limit, follow_redirects(request.clone())).await;
    let response = response.unwrap_or(Err(HttpError::Timeout));
    response.map_err(|source| GetError { url: request.url(), source })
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

async fn follow_redirects(mut request: Request) -> Result<Response, HttpError> {
    for _ in 0..REQUESTS_MAX {
        let response = send(&request).await?;
        match response.location.as_deref().and_then(|location| request.redirected(location)) {
            Some(next) => request = next,
            None => return Ok(response),
        }
    }
    Err(HttpError::TooManyRedirects)
}

async fn send(request: &Request) -> Result<Response, HttpError> {
    let stream = request.endpoint.connect().await?;
    if request.tls {
        let name = ServerName::try_from(request.endpoint.host.clone())?;
        // As with the kubelet, probes do not verify the certificate.
        let connector = TlsConnector::from(Arc::new(TrustStore::skip_verify().client_config()));
        let stream = connector.connect(name, stream).await.map_err(HttpError::Handshake)?;
        exchange(request, stream).await
    } else {
        exchange(request, stream).await
    }
}

/// Sends one GET request over `stream`. Only the body of a 3xx response is read, because probes report it.
async fn exchange(
    request: &Request,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Response, HttpError> {
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await?;
    // Dropping the set closes the connection, also on a timeout.
    let mut connection_task = tokio::task::JoinSet::new();
    connection_task.spawn(connection);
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
    let message = builder.body(Empty::<Bytes>::new())?;
    let response = sender.send_request(message).await?;
    let status = response.status().as_u16();
    let location = match response.headers().get("location") {
        Some(value) if matches!(status, 301..=303 | 307 | 308) => {
            Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
        }
        Some(_) | None => None,
    };
    let body = if response.status().is_redirection() {
        let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
        String::from_utf8_lossy(&body.unwrap_or_default().to_bytes()).into_owned()
    } else {
        String::new()
    };
    Ok(Response { status, body, location })
}
