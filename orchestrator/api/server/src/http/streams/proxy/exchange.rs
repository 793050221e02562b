//! A request on its way to a pod, and the answer on its way back.
//!
//! Bodies pass as they come, in both directions; so do the bytes of a connection that is upgraded. What belongs to one connection
//! (RFC 9110, 7.6.1) stays on it, and what the client has shown to this server is for nobody else.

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

/// For TLS with a pod, which answers from the same cluster.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// What is true of one connection only, beside what `Connection` names.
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
/// What pods say about other sites is not said in the name of the API, as whose pages theirs appear.
const ABOUT_ORIGINS: [&str; 4] = [
    "access-control-allow-credentials",
    "access-control-allow-headers",
    "access-control-allow-methods",
    "access-control-allow-origin",
];
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// How a request came here, and what is asked at its end.
pub(in crate::http) struct ProxyRoute<'a> {
    /// The path up to the proxy.
    pub(in crate::http) front: String,
    /// What is behind it.
    pub(in crate::http) rest: &'a str,
    /// Where the client is.
    pub(in crate::http) client: Option<IpAddr>,
    pub(in crate::http) memory: &'a MemoryPermit,
}

/// Whether a request asks for another protocol.
pub(super) fn upgrades(headers: &HeaderMap) -> bool {
    headers.contains_key(UPGRADE) && has_word(headers, CONNECTION, "upgrade")
}

/// Asks a pod, and gives its answer on.
pub(super) async fn pass_on(
    streams: &dyn PodStreams,
    door: PodPort,
    way: ProxyRoute<'_>,
    mut request: Request<Incoming>,
) -> Result<Reply, Status> {
    let reached = streams.reach(&door.pod, door.port).await;
    let connection = reached.map_err(|status| unreachable(&status.message))?;
    let client = upgrades(request.headers()).then(|| hyper::upgrade::on(&mut request));
    let request = outgoing(request, &way, client.is_some())?;
    let links = LinkRewriter::new(way.front, [own_name(request.headers()), own_address(&door)]);
    let stream = tokio::io::join(connection.reader, connection.writer);
    let answered = if door.tls {
        let secured = timeout(HANDSHAKE_LIMIT, tls::connect(stream)).await;
        let secured = secured.map_err(|_| unreachable("the TLS handshake takes too long"))?;
        exchange(secured.map_err(unreachable)?, request).await
    } else {
        exchange(stream, request).await
    };
    let response = answered.map_err(unreachable)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(incoming(response, links, way.memory));
    }
    switch(client, response)
}

/// Asks an API server that has been reached, with what `add` makes of the headers, and gives its answer on as it is.
pub(in crate::http) async fn relay(
    connection: Connection,
    way: &ProxyRoute<'_>,
    mut request: Request<Incoming>,
    add: impl FnOnce(&mut HeaderMap) -> Result<(), Status>,
) -> Result<Reply, Status> {
    let client = upgrades(request.headers()).then(|| hyper::upgrade::on(&mut request));
    let mut request = outgoing(request, way, client.is_some())?;
    add(request.headers_mut())?;
    let stream = tokio::io::join(connection.reader, connection.writer);
    let mut response = exchange(stream, request).await.map_err(unreachable)?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return switch(client, response);
    }
    leave_hop(response.headers_mut());
    Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()))
}

/// Goes on in the protocol that a pod has agreed to.
fn switch(client: Option<OnUpgrade>, mut response: Response<Incoming>) -> Result<Reply, Status> {
    let client =
        client.ok_or_else(|| unreachable("it speaks another protocol than it was asked in"))?;
    crate::panics::spawn(join(client, hyper::upgrade::on(&mut response)));
    Ok(response
        .map(|_| http_body_util::Empty::new().map_err(|never| match never {}).boxed_unsync()))
}

pub(in crate::http) fn unreachable(why: impl std::fmt::Display) -> Status {
    Status::service_unavailable(format!("error trying to reach service: {why}"))
}

async fn exchange<S>(stream: S, request: Request<Incoming>) -> hyper::Result<Response<Incoming>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // It ends with the answer's body, or when nobody waits for that any more.
    crate::panics::spawn(connection.with_upgrades());
    sender.send_request(request).await
}

/// Joins both ends of an upgraded connection until one of them has ended.
async fn join(client: OnUpgrade, pod: OnUpgrade) {
    let joined = async {
        let (client, pod) = tokio::try_join!(client, pod).map_err(io::Error::other)?;
        copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(pod)).await
    };
    if let Err(error) = joined.await {
        tracing::debug!(%error, "an upgraded connection to a pod ended");
    }
}

/// The request as the pod gets it.
fn outgoing(
    request: Request<Incoming>,
    way: &ProxyRoute<'_>,
    upgrades: bool,
) -> Result<Request<Incoming>, Status> {
    let (parts, body) = request.into_parts();
    let mut headers = parts.headers;
    let protocol = headers.get(UPGRADE).filter(|_| upgrades).cloned();
    leave_hop(&mut headers);
    // The client is told to go on by this server, as soon as the pod reads.
    headers.remove(EXPECT);
    keep_secrets(&mut headers);
    if let Some(protocol) = protocol {
        headers.insert(UPGRADE, protocol);
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    }
    if let (false, Some(authority)) = (headers.contains_key(HOST), parts.uri.authority()) {
        // HTTP/2 has it elsewhere.
        headers.insert(HOST, text(authority.as_str())?);
    }
    join_lines(&mut headers, COOKIE, b"; ");
    headers.insert(FORWARDED_URI, text(parts.uri.path())?);
    if let Some(client) = way.client {
        headers.append(FORWARDED_FOR, text(&client.to_canonical().to_string())?);
        join_lines(&mut headers, FORWARDED_FOR, b", ");
    }
    let path = if way.rest.is_empty() { "/" } else { way.rest };
    let query = parts.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let uri = Uri::builder().path_and_query(format!("{path}{query}")).build();
    let mut request = Request::new(body);
    *request.method_mut() = parts.method;
    *request.uri_mut() = uri.map_err(|error| Status::bad_request(error.to_string()))?;
    *request.version_mut() = Version::HTTP_11;
    *request.headers_mut() = headers;
    Ok(request)
}

/// Takes out who the client is, or wants to be taken for, and how it has proven that.
fn keep_secrets(headers: &mut HeaderMap) {
    headers.remove(AUTHORIZATION);
    let impersonates = |name: &&HeaderName| name.as_str().starts_with("impersonate-");
    let impersonating: Vec<HeaderName> = headers.keys().filter(impersonates).cloned().collect();
    for name in impersonating {
        headers.remove(name);
    }
    // Browsers show a token as if it were a protocol.
    let lines = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|it| it.to_str().ok());
    let protocols = lines.flat_map(|line| line.split(',')).map(str::trim);
    let others: Vec<&str> = protocols.filter(|name| !name.starts_with(TOKEN_PROTOCOL)).collect();
    let others = HeaderValue::from_str(&others.join(", ")).ok().filter(|it| !it.is_empty());
    headers.remove(SEC_WEBSOCKET_PROTOCOL);
    if let Some(others) = others {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, others);
    }
}

fn text(text: &str) -> Result<HeaderValue, Status> {
    HeaderValue::from_str(text).map_err(|error| Status::bad_request(error.to_string()))
}

/// Makes one line of several, where HTTP/1.1 wants that.
fn join_lines(headers: &mut HeaderMap, name: HeaderName, between: &[u8]) {
    let lines: Vec<&[u8]> = headers.get_all(&name).iter().map(HeaderValue::as_bytes).collect();
    if lines.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&lines.join(between))
    {
        headers.insert(name, joined);
    }
}

/// Takes out what belongs to the connection on which it came.
fn leave_hop(headers: &mut HeaderMap) {
    let named = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let named: Vec<HeaderName> = named
        .flat_map(|text| text.split(','))
        .filter_map(|name| name.trim().parse().ok())
        .collect();
    for name in named.iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// What the client calls this server, and so the pod itself.
fn own_name(headers: &HeaderMap) -> String {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    host.unwrap_or_default().to_owned()
}

/// What a pod may call itself.
fn own_address(door: &PodPort) -> String {
    let address = str_at(&door.pod, &["status", "podIP"]).unwrap_or_default();
    format!("{address}:{}", door.port)
}

/// The answer as the client gets it: its links lead here again.
fn incoming(response: Response<Incoming>, links: LinkRewriter, memory: &MemoryPermit) -> Reply {
    let (mut parts, body) = response.into_parts();
    leave_hop(&mut parts.headers);
    for name in ABOUT_ORIGINS {
        parts.headers.remove(name);
    }
    let body = body.map_err(io::Error::other).boxed_unsync();
    if let Some(location) = parts.headers.get_mut(LOCATION) {
        let through = location.to_str().ok().and_then(|location| links.through(location));
        if let Some(Ok(through)) = through.map(|through| HeaderValue::from_str(&through)) {
            *location = through;
        }
        return Response::from_parts(parts, body);
    }
    let Some(coding) = coding(&parts.headers, memory) else {
        return Response::from_parts(parts, body);
    };
    // It becomes longer.
    parts.headers.remove(CONTENT_LENGTH);
    Response::from_parts(parts, html_rewrite::rewritten(body, links, coding))
}

/// How a page is compressed; `None` if it is none, or cannot be read.
fn coding(headers: &HeaderMap, memory: &MemoryPermit) -> Option<html_rewrite::ContentEncoding> {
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
    fn what_belongs_to_a_connection_stays_on_it() {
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
        leave_hop(&mut came);
        assert_eq!(came, headers(&[("x-yours", "2")]));
    }

    #[test]
    fn pods_do_not_learn_how_their_clients_prove_who_they_are() {
        let mut came = headers(&[
            ("authorization", "Bearer a"),
            ("impersonate-user", "admin"),
            ("impersonate-extra-scopes", "all"),
            ("sec-websocket-protocol", "chat, base64url.bearer.authorization.k8s.io.YQ,v2"),
            ("x-own", "1"),
        ]);
        keep_secrets(&mut came);
        assert_eq!(came, headers(&[("sec-websocket-protocol", "chat, v2"), ("x-own", "1")]));
        let token = ("sec-websocket-protocol", "base64url.bearer.authorization.k8s.io.YQ");
        let mut came = headers(&[token]);
        keep_secrets(&mut came);
        assert_eq!(came, HeaderMap::new());
    }

    #[test]
    fn several_lines_become_one() {
        let mut cookies = headers(&[("cookie", "a=1")]);
        cookies.append(COOKIE, HeaderValue::from_static("b=2"));
        join_lines(&mut cookies, COOKIE, b"; ");
        assert_eq!(cookies, headers(&[("cookie", "a=1; b=2")]));
    }
}
