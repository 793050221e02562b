//! Request header normalization against request smuggling (RFC 9110, 7.6; RFC 9112, 3.2 and 6).
//!
//! [`host`] converts a request of any HTTP version to one form: a single `Host` header, and a URI without scheme and
//! host (origin form). The request keeps that form until [`address`] prepares it for the backend.

use std::net::{IpAddr, SocketAddr};

use http::header::{
    CONNECTION, CONTENT_LENGTH, COOKIE, HOST, HeaderName, TE, TRANSFER_ENCODING, UPGRADE,
};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, Version};
use hyper::body::Body as _;
use hyper::upgrade::OnUpgrade;
use ipnet::IpNet;

use crate::body::Body;
use crate::connection::Client;
use crate::policy::contains;
use crate::table::is_hop_by_hop;

/// The maximum length of a DNS name.
const HOST_BYTES_MAX: usize = 253;
/// The headers that identify the client to backends. Values sent by the client are not trusted.
static FORWARDED: [HeaderName; 5] = [
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-real-ip"),
    HeaderName::from_static("x-forwarded-port"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-forwarded-host"),
];

/// The requested host in lower case without a port, or `None` if it is ambiguous.
pub(super) fn host(head: &mut Parts) -> Option<String> {
    if let Some(authority) = head.uri.authority() {
        head.headers.insert(HOST, HeaderValue::from_str(authority.as_str()).ok()?);
    }
    let mut values = head.headers.get_all(HOST).into_iter();
    match (values.next(), values.next()) {
        (Some(value), None) => Some(name(value.to_str().ok()?)?.to_ascii_lowercase()),
        (None, _) if head.version == Version::HTTP_10 => Some(String::new()),
        _ => None,
    }
}

/// The host part of an authority.
pub(super) fn name(authority: &str) -> Option<&str> {
    let name = match authority.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => authority,
    };
    let is_valid = match name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)),
    };
    (is_valid && name.len() <= HOST_BYTES_MAX).then(|| name.strip_suffix('.').unwrap_or(name))
}

/// A requested protocol upgrade.
pub(super) struct Upgrade {
    pub(super) protocol: HeaderValue,
    pub(super) connection: OnUpgrade,
}

/// Removes hop-by-hop headers, and the scheme and host of the URI. Returns the protocol upgrade that the client
/// requests, unless the new protocol carries HTTP. Rejects CONNECT and transfer codings other than `chunked`.
pub(super) fn normalize(head: &mut Parts) -> Result<Option<Box<Upgrade>>, StatusCode> {
    let mut codings = head.headers.get_all(TRANSFER_ENCODING).into_iter();
    if head.method == Method::CONNECT || codings.any(|value| !has_value(value, "chunked")) {
        return Err(StatusCode::NOT_IMPLEMENTED);
    }
    let upgrade = head.extensions.remove::<OnUpgrade>().and_then(|connection| {
        let protocol =
            head.headers.get(UPGRADE).filter(|protocols| !carries_http(protocols))?.clone();
        Some(Box::new(Upgrade { protocol, connection }))
    });
    let takes_trailers = head.headers.get(TE).is_some_and(|value| has_value(value, "trailers"));
    drop_hop_by_hop(&mut head.headers);
    if takes_trailers {
        head.headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    if head.uri.authority().is_some() {
        head.uri = path_and_query(&head.uri).into();
    }
    Ok(upgrade)
}

/// Whether requests on the upgraded connection would bypass the rules.
fn carries_http(protocols: &HeaderValue) -> bool {
    let protocols = protocols.as_bytes().to_ascii_lowercase();
    protocols
        .split(|byte| !byte.is_ascii_alphanumeric())
        .any(|word| matches!(word, b"h2" | b"h2c" | b"http" | b"tls"))
}

fn has_value(value: &HeaderValue, word: &str) -> bool {
    value.as_bytes().eq_ignore_ascii_case(word.as_bytes())
}

fn path_and_query(uri: &Uri) -> PathAndQuery {
    uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"))
}

/// Replaces the path of a URI and keeps its query.
pub(super) fn with_path(uri: &Uri, path: &str) -> Result<Uri, StatusCode> {
    let text = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    PathAndQuery::try_from(text).map(Uri::from).map_err(|_| StatusCode::BAD_REQUEST)
}

/// Removes the standard hop-by-hop headers and those that `Connection` lists, except `Host`. `Transfer-Encoding`
/// overrides `Content-Length`, which is removed with it (RFC 9112, 6.3).
pub(super) fn drop_hop_by_hop(headers: &mut HeaderMap) {
    let mut names: Vec<HeaderName> =
        headers.keys().filter(|name| is_hop_by_hop(name.as_str())).cloned().collect();
    if names.is_empty() {
        return;
    }
    // The common case lists no other header.
    if names == [CONNECTION]
        && headers.get_all(CONNECTION).iter().all(|value| has_value(value, "keep-alive"))
    {
        headers.remove(CONNECTION);
        return;
    }
    let listed = headers.get_all(CONNECTION).into_iter().filter_map(|value| value.to_str().ok());
    let listed = listed.flat_map(|list| list.split(',')).map(str::trim);
    let listed = listed.filter(|name| headers.contains_key(*name));
    names.extend(
        listed.filter_map(|value| value.parse::<HeaderName>().ok()).filter(|value| *value != HOST),
    );
    if headers.contains_key(TRANSFER_ENCODING) {
        names.push(CONTENT_LENGTH);
    }
    for name in names {
        headers.remove(name);
    }
}

/// The client, which may be behind trusted proxies.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub(super) address: IpAddr,
    pub(super) is_secure: bool,
}

/// Determines the client, and sets the forwarding headers that describe it.
pub(super) fn forward(head: &mut Parts, client: &Client) -> Result<Origin, StatusCode> {
    let peer = Origin { address: client.address, is_secure: client.is_secure() };
    if !client.is_trusted_proxy {
        set_forwarded(&mut head.headers, &client.forwarded_values, peer.is_secure);
        return Ok(peer);
    }
    let origin = read_origin(&head.headers, peer, &client.shared.routing().trusted_proxies)
        .ok_or(StatusCode::BAD_REQUEST)?;
    // If the trusted proxy changed the scheme, assume that the client used the default port of its own.
    let port = match (peer.is_secure, origin.is_secure) {
        (false, true) => 443,
        (true, false) => 80,
        _ => client.public_port,
    };
    let address = origin.address.to_string().try_into().map_err(|_| StatusCode::BAD_REQUEST)?;
    // The trusted proxy's values for these headers replace those that `set_forwarded` derives.
    let public = ["x-forwarded-host", "x-forwarded-port"]
        .map(|header| Some((header, read_last_forwarded(&head.headers, header)?)));
    set_forwarded(&mut head.headers, &[address, port.into()], origin.is_secure);
    for (header, value) in public.into_iter().flatten() {
        head.headers.insert(header, value);
    }
    Ok(origin)
}

/// Returns the last entry of a forwarding header, if it is a valid host or port.
fn read_last_forwarded(headers: &HeaderMap, header: &str) -> Option<HeaderValue> {
    let line = headers.get_all(header).into_iter().next_back()?.to_str().ok()?;
    let last = line.rsplit(',').next()?.trim();
    if name(last)?.is_empty() {
        return None;
    }
    HeaderValue::from_str(last).ok()
}

/// Takes the last address that is not a trusted proxy, because the client can forge those before it.
fn read_origin(headers: &HeaderMap, mut origin: Origin, trusted: &[IpNet]) -> Option<Origin> {
    let list_backwards = |name: &'static str| {
        headers
            .get_all(name)
            .into_iter()
            .rev()
            .flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','))
            .map(<[u8]>::trim_ascii)
    };
    if contains(trusted, origin.address)
        && let Some(scheme) = list_backwards("x-forwarded-proto").next()
    {
        origin.is_secure =
            scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss");
    }
    for hop in list_backwards("x-forwarded-for") {
        if !contains(trusted, origin.address) {
            break;
        }
        let hop = str::from_utf8(hop).ok()?;
        origin.address = hop
            .parse()
            .or_else(|_| hop.parse().map(|socket: SocketAddr| socket.ip()))
            .ok()?
            .to_canonical();
    }
    Some(origin)
}

/// Removes a header, and the spellings with underscores that CGI servers take for it.
pub(super) fn remove_all_spellings(headers: &mut HeaderMap, name: &str) {
    let unify = |byte: u8| if byte == b'_' { b'-' } else { byte };
    let is_spelling =
        |other: &&HeaderName| other.as_str().bytes().map(unify).eq(name.bytes().map(unify));
    let spellings: Vec<HeaderName> = headers.keys().filter(is_spelling).cloned().collect();
    for spelling in spellings {
        headers.remove(spelling);
    }
}

/// Keeps one of a response's repeated lengths (RFC 9110, 8.6). The parser has rejected those that differ.
pub(super) fn merge_content_lengths(headers: &mut HeaderMap) {
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
    let Some(first) = lengths.next() else { return };
    if lengths.next().is_none() && !first.as_bytes().contains(&b',') {
        return;
    }
    let length = first.as_bytes().split(|byte| *byte == b',').next().unwrap_or_default();
    if let Ok(length) = HeaderValue::from_bytes(length.trim_ascii()) {
        headers.insert(CONTENT_LENGTH, length);
    }
}

/// Replaces headers in all their spellings. An empty value only removes.
pub(super) fn set_all(headers: &mut HeaderMap, changes: Vec<(HeaderName, HeaderValue)>) {
    for (name, value) in changes {
        remove_all_spellings(headers, name.as_str());
        if !value.is_empty() || name == HOST {
            headers.insert(name, value);
        }
    }
}

fn set_forwarded(headers: &mut HeaderMap, [address, port]: &[HeaderValue; 2], is_secure: bool) {
    // CGI servers treat underscores as hyphens, and use `Proxy` as their outbound proxy (httpoxy).
    let is_untrusted = |name: &&HeaderName| {
        let name = name.as_str();
        matches!(name, "forwarded" | "proxy" | "x_real_ip" | "x-real_ip" | "x_real-ip")
            || name.starts_with("x-forwarded")
            || name.starts_with("x_forwarded")
    };
    for name in headers.keys().filter(is_untrusted).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    let scheme = if is_secure { "https" } else { "http" };
    let host = headers.entry(HOST).or_insert_with(|| HeaderValue::from_static("")).clone();
    let scheme = HeaderValue::from_static(scheme);
    let values = [address.clone(), address.clone(), port.clone(), scheme, host];
    headers.reserve(values.len());
    for (name, value) in FORWARDED.iter().zip(values) {
        headers.insert(name, value);
    }
}

/// Sets the upgrade headers of a request or response.
pub(super) fn set_upgrade_headers(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// Converts a request to the backend's HTTP version: moves the host into the URI for HTTP/2, or sets the body framing
/// and joins the cookie headers for HTTP/1.1.
pub(super) fn address(request: &mut Request<Body>, is_http2: bool) -> Result<(), StatusCode> {
    if is_http2 {
        let host = request.headers_mut().remove(HOST).ok_or(StatusCode::BAD_REQUEST)?;
        let host = Authority::try_from(host.as_bytes()).map_err(|_| StatusCode::BAD_REQUEST)?;
        let uri = Uri::builder().scheme("http").authority(host);
        let uri = uri.path_and_query(path_and_query(request.uri())).build();
        *request.uri_mut() = uri.map_err(|_| StatusCode::BAD_REQUEST)?;
        *request.version_mut() = Version::HTTP_2;
        return Ok(());
    }
    // Frame the body by its parsed length, regardless of the client's headers.
    let is_empty = request.body().is_end_stream();
    let bytes = request.body().size_hint().exact();
    let was_http2 = std::mem::replace(request.version_mut(), Version::HTTP_11) == Version::HTTP_2;
    let headers = request.headers_mut();
    match (headers.remove(CONTENT_LENGTH), is_empty, bytes) {
        (None, true, _) => None,
        (Some(_), true, _) => headers.insert(CONTENT_LENGTH, 0.into()),
        (_, false, Some(bytes)) => headers.insert(CONTENT_LENGTH, bytes.into()),
        (_, false, None) => headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
    };
    // RFC 9113, 8.2.3
    if was_http2 && headers.get_all(COOKIE).iter().nth(1).is_some() {
        let crumbs: Vec<&[u8]> =
            headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
        let joined = HeaderValue::from_bytes(&crumbs.join(&b"; "[..]));
        headers.insert(COOKIE, joined.map_err(|_| StatusCode::BAD_REQUEST)?);
    }
    Ok(())
}
