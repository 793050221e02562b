//! Reverse proxy to pods.
//!
//! Bodies and upgraded connections are streamed in both directions. Hop-by-hop headers (RFC 9110, 7.6.1) and the
//! client's credentials are removed.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use http::header::{
    AUTHORIZATION, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, EXPECT,
    HOST, LOCATION, SEC_WEBSOCKET_PROTOCOL, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Uri, Version};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use podium_types::object::str_at;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::time::timeout;

use crate::authentication::bearer_token::TOKEN_PROTOCOL;
use crate::http::connection::clients::MemoryPermit;
use crate::http::content::compress::COMPRESSOR_BYTES;
use crate::http::response::Reply;
use crate::http::streams::websocket::has_word;
use crate::status::Status;
use crate::streams::{Connection, PodStreams};

use super::link_rewrite::LinkRewriter;
use super::{PodPort, html_rewrite, tls};

/// TLS handshake timeout for in-cluster pods.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// Hop-by-hop headers, in addition to those listed in `Connection`.
const HOP_BY_HOP: [HeaderName; 8] = [
    CONNECTION,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-authorization"),
    HeaderName::from_static("proxy-connection"),
    TE,
    TRAILER,
    TRANSFER_ENCODING,
    UPGRADE,
];
/// CORS headers removed from responses, because pod content is served from the API's origin.
const CORS_HEADERS: [&str; 4] = [
    "access-control-allow-credentials",
    "access-control-allow-headers",
    "access-control-allow-methods",
    "access-control-allow-origin",
];
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// The path and client of a proxied request.
pub(in crate::http) struct ProxyRoute<'a> {
    /// The API path prefix, up to `proxy`.
    pub(in crate::http) prefix: String,
    /// The backend path.
    pub(in crate::http) rest: &'a str,
    /// The client's address.
    pub(in crate::http) client: Option<IpAddr>,
    pub(in crate::http) memory: &'a MemoryPermit,
}

/// Returns true for a protocol upgrade request.
pub(super) fn upgrades(headers: &HeaderMap) -> bool {
    headers.contains_key(UPGRADE) && has_word(headers, CONNECTION, "upgrade")
}

/// Proxies a request to a pod.
pub(super) async fn proxy_to_pod(
    streams: &dyn PodStreams,
    endpoint: PodPort,
    route: ProxyRoute<'_>,
    mut request: Request<Incoming>,
) -> Result<Reply, Status> {
    let reached = streams.connect_to_pod_ip(&endpoint.pod, endpoint.port).await;
    let connection = reached.map_err(|status| unreachable(&status.message))?;
    let client_upgrade = upgrades(request.headers()).then(|| hyper::upgrade::on(&mut request));
    let request = build_backend_request(request, &route, client_upgrade.is_some())?;
    let links =
        LinkRewriter::new(route.prefix, [own_name(request.headers()), own_address(&endpoint)]);
    let stream = tokio::io::join(connection.reader, connection.writer);
    let result = if endpoint.tls {
        let secured = timeout(HANDSHAKE_LIMIT, tls::connect(stream)).await;
        let secured = secured.map_err(|_| unreachable("the TLS handshake timed out"))?;
        exchange(secured.map_err(unreachable)?, request).await
    } else {
        exchange(stream, request).await
    };
    let response = result.map_err(unreachable)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(build_client_response(response, links, route.memory));
    }
    complete_upgrade(client_upgrade, response)
}

/// Proxies a request to a connected API server. `edit_headers` edits the request headers; the response is unmodified.
pub(in crate::http) async fn relay(
    connection: Connection,
    route: &ProxyRoute<'_>,
    mut request: Request<Incoming>,
    edit_headers: impl FnOnce(&mut HeaderMap) -> Result<(), Status>,
) -> Result<Reply, Status> {
    let client_upgrade = upgrades(request.headers()).then(|| hyper::upgrade::on(&mut request));
    let mut request = build_backend_request(request, route, client_upgrade.is_some())?;
    edit_headers(request.headers_mut())?;
    let stream = tokio::io::join(connection.reader, connection.writer);
    let mut response = exchange(stream, request).await.map_err(unreachable)?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return complete_upgrade(client_upgrade, response);
    }
    strip_hop_by_hop(response.headers_mut());
    Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()))
}

/// Completes a protocol upgrade that the pod accepted.
fn complete_upgrade(
    client: Option<OnUpgrade>,
    mut response: Response<Incoming>,
) -> Result<Reply, Status> {
    let client = client
        .ok_or_else(|| unreachable("the backend switched protocols without an upgrade request"))?;
    crate::panics::spawn(join(client, hyper::upgrade::on(&mut response)));
    Ok(response
        .map(|_| http_body_util::Empty::new().map_err(|never| match never {}).boxed_unsync()))
}

pub(in crate::http) fn unreachable(reason: impl std::fmt::Display) -> Status {
    Status::service_unavailable(format!("error trying to reach service: {reason}"))
}

async fn exchange<S>(stream: S, request: Request<Incoming>) -> hyper::Result<Response<Incoming>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // The task exits when the response body completes or is dropped.
    crate::panics::spawn(connection.with_upgrades());
    sender.send_request(request).await
}

/// Copies between both sides of an upgraded connection until one closes.
async fn join(client: OnUpgrade, pod: OnUpgrade) {
    let joined = async {
        let (client, pod) = tokio::try_join!(client, pod).map_err(io::Error::other)?;
        copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(pod)).await
    };
    if let Err(error) = joined.await {
        tracing::debug!(%error, "an upgraded connection to a pod ended");
    }
}

/// Builds the request to the pod.
fn build_backend_request(
    request: Request<Incoming>,
    route: &ProxyRoute<'_>,
    upgrades: bool,
) -> Result<Request<Incoming>, Status> {
    let (parts, body) = request.into_parts();
    let mut headers = parts.headers;
    let protocol = if upgrades { headers.get(UPGRADE).cloned() } else { None };
    strip_hop_by_hop(&mut headers);
    // This server sends `100 Continue` itself once the pod reads the body.
    headers.remove(EXPECT);
    strip_credentials(&mut headers);
    if let Some(protocol) = protocol {
        headers.insert(UPGRADE, protocol);
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    }
    if !headers.contains_key(HOST)
        && let Some(authority) = parts.uri.authority()
    {
        // HTTP/2 carries the host in `:authority`.
        headers.insert(HOST, parse_header_value(authority.as_str())?);
    }
    join_lines(&mut headers, COOKIE, b"; ");
    headers.insert(FORWARDED_URI, parse_header_value(parts.uri.path())?);
    if let Some(client) = route.client {
        headers.append(FORWARDED_FOR, parse_header_value(&client.to_canonical().to_string())?);
        join_lines(&mut headers, FORWARDED_FOR, b", ");
    }
    let path = if route.rest.is_empty() { "/" } else { route.rest };
    let query = parts.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let uri = Uri::builder().path_and_query(format!("{path}{query}")).build();
    let mut request = Request::new(body);
    *request.method_mut() = parts.method;
    *request.uri_mut() = uri.map_err(|error| Status::bad_request(error.to_string()))?;
    *request.version_mut() = Version::HTTP_11;
    *request.headers_mut() = headers;
    Ok(request)
}

/// Removes the client's credentials and impersonation headers.
fn strip_credentials(headers: &mut HeaderMap) {
    headers.remove(AUTHORIZATION);
    let impersonates = |name: &&HeaderName| name.as_str().starts_with("impersonate-");
    let impersonating: Vec<HeaderName> = headers.keys().filter(impersonates).cloned().collect();
    for name in impersonating {
        headers.remove(name);
    }
    // Browsers send tokens as a WebSocket subprotocol.
    let lines =
        headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    let protocols = lines.flat_map(|line| line.split(',')).map(str::trim);
    let others: Vec<&str> = protocols.filter(|name| !name.starts_with(TOKEN_PROTOCOL)).collect();
    let others = HeaderValue::from_str(&others.join(", ")).ok().filter(|value| !value.is_empty());
    headers.remove(SEC_WEBSOCKET_PROTOCOL);
    if let Some(others) = others {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, others);
    }
}

fn parse_header_value(text: &str) -> Result<HeaderValue, Status> {
    HeaderValue::from_str(text).map_err(|error| Status::bad_request(error.to_string()))
}

/// Merges repeated headers into one, where HTTP/1.1 requires it.
fn join_lines(headers: &mut HeaderMap, name: HeaderName, between: &[u8]) {
    let lines: Vec<&[u8]> = headers.get_all(&name).iter().map(HeaderValue::as_bytes).collect();
    if lines.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&lines.join(between))
    {
        headers.insert(name, joined);
    }
}

/// Removes hop-by-hop headers.
fn strip_hop_by_hop(headers: &mut HeaderMap) {
    let named = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let named: Vec<HeaderName> = named
        .flat_map(|text| text.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in named.iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// Returns the Host header, which the pod sees as its own name.
fn own_name(headers: &HeaderMap) -> String {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    host.unwrap_or_default().to_owned()
}

/// Returns the pod's `IP:port`, which it may use in links.
fn own_address(endpoint: &PodPort) -> String {
    let address = str_at(&endpoint.pod, &["status", "podIP"]).unwrap_or_default();
    format!("{address}:{}", endpoint.port)
}

/// Builds the client's response, rewriting links to go through the proxy.
fn build_client_response(
    response: Response<Incoming>,
    links: LinkRewriter,
    memory: &MemoryPermit,
) -> Reply {
    let (mut parts, body) = response.into_parts();
    strip_hop_by_hop(&mut parts.headers);
    for name in CORS_HEADERS {
        parts.headers.remove(name);
    }
    let body = body.map_err(io::Error::other).boxed_unsync();
    if let Some(location) = parts.headers.get_mut(LOCATION) {
        let rewritten = location.to_str().ok().and_then(|location| links.rewrite(location));
        if let Some(Ok(rewritten)) = rewritten.map(|rewritten| HeaderValue::from_str(&rewritten)) {
            *location = rewritten;
        }
        return Response::from_parts(parts, body);
    }
    let Some(coding) = detect_html_encoding(&parts.headers, memory) else {
        return Response::from_parts(parts, body);
    };
    // Rewriting changes the length.
    parts.headers.remove(CONTENT_LENGTH);
    Response::from_parts(parts, html_rewrite::rewritten(body, links, coding))
}

/// Returns an HTML response's content encoding. `None` if it is not HTML or cannot be decoded.
fn detect_html_encoding(
    headers: &HeaderMap,
    memory: &MemoryPermit,
) -> Option<html_rewrite::ContentEncoding> {
    let text = |name| headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    let media_type = text(CONTENT_TYPE)?.split(';').next()?.trim();
    if !media_type.eq_ignore_ascii_case("text/html") {
        return None;
    }
    match text(CONTENT_ENCODING) {
        None | Some("identity") => Some(html_rewrite::ContentEncoding::Plain),
        Some("gzip") if memory.grow(COMPRESSOR_BYTES) => {
            Some(html_rewrite::ContentEncoding::gzip())
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&str, &str)]) -> HeaderMap {
        let line = |(name, value): &(&str, &str)| {
            let name: HeaderName = name.parse().expect("a name");
            (name, value.parse::<HeaderValue>().expect("a value"))
        };
        lines.iter().map(line).collect()
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let mut came = HeaderMap::new();
        for (name, value) in [
            ("connection", "close, X-Mine"),
            ("x-mine", "1"),
            ("x-yours", "2"),
            ("keep-alive", "timeout=5"),
            ("transfer-encoding", "chunked"),
            ("te", "gzip"),
            ("upgrade", "h2c"),
        ] {
            came.extend(headers(&[(name, value)]));
        }
        strip_hop_by_hop(&mut came);
        assert_eq!(came, headers(&[("x-yours", "2")]));
    }

    #[test]
    fn client_credentials_do_not_reach_pods() {
        let mut came = headers(&[
            ("authorization", "Bearer a"),
            ("impersonate-user", "admin"),
            ("impersonate-extra-scopes", "all"),
            ("sec-websocket-protocol", "chat, base64url.bearer.authorization.k8s.io.YQ,v2"),
            ("x-own", "1"),
        ]);
        strip_credentials(&mut came);
        assert_eq!(came, headers(&[("sec-websocket-protocol", "chat, v2"), ("x-own", "1")]));
        let token = ("sec-websocket-protocol", "base64url.bearer.authorization.k8s.io.YQ");
        let mut came = headers(&[token]);
        strip_credentials(&mut came);
        assert_eq!(came, HeaderMap::new());
    }

    #[test]
    fn repeated_headers_are_merged() {
        let mut cookies = headers(&[("cookie", "a=1")]);
        cookies.append(COOKIE, HeaderValue::from_static("b=2"));
        join_lines(&mut cookies, COOKIE, b"; ");
        assert_eq!(cookies, headers(&[("cookie", "a=1; b=2")]));
    }
}
