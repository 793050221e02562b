//! Serves the kubelet API for connections to port 10250 of any node. The node forwards each connection to an API
//! server, which handles it like a request to `nodes/NAME/proxy`.
//!
//! ```text
//!  client ── TLS ──► node:10250 ── preamble, then the TLS bytes ──► API server ──► nodes/NAME/proxy
//! ```
//!
//! A worker has no serving certificate and must not see clients' tokens, so it forwards the TLS bytes without
//! decrypting them. It first sends a preamble with the node's name. The preamble needs no authentication, because each
//! request is authorized as if the client had put that name in the path.

use std::io;
use std::time::Duration;

use http::Uri;
use http::uri::PathAndQuery;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;

/// The port that nodes listen on and advertise.
pub const PORT: u16 = podium_types::ports::KUBELET;
/// How often kubelet API connections are checked and closed if idle. A scraper connects once per node and job, and
/// would otherwise exhaust its connection limit.
pub(super) const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The start of the line that precedes a forwarded kubelet API connection. Its first byte cannot be mistaken for the
/// start of a TLS record.
const PREFIX: &str = "podium-kubelet/1 ";
const PREAMBLE_BYTES_MAX: usize = PREFIX.len() + 253;

/// Returns the line that a node sends to the API server, before the client's own bytes, when it forwards a kubelet API
/// connection.
#[must_use]
pub fn preamble(node: &str) -> String {
    format!("{PREFIX}{node}\n")
}

/// Consumes the preamble, if the connection has one, and returns the node name.
pub(super) async fn read_preamble(stream: &mut TcpStream) -> io::Result<Option<String>> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    if !PREFIX.as_bytes().starts_with(&first) {
        return Ok(None);
    }
    let mut line = String::new();
    while !line.ends_with('\n') && line.len() <= PREAMBLE_BYTES_MAX {
        line.push(stream.read_u8().await?.into());
    }
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
    match line.strip_prefix(PREFIX).and_then(|rest| rest.strip_suffix('\n')) {
        Some(node) if !node.is_empty() && node.bytes().all(is_valid) => Ok(Some(node.to_owned())),
        _ => Err(io::Error::other("malformed kubelet preamble")),
    }
}

/// Maps a kubelet URI to the node's proxy subresource. Returns `None` if the result is not a valid URI.
pub(super) fn proxy_uri(node: &str, uri: &Uri) -> Option<Uri> {
    let path = uri.path_and_query().map(PathAndQuery::as_str)?.strip_prefix('/')?;
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("/api/v1/nodes/{node}/proxy/{path}").parse().ok()?);
    Uri::from_parts(parts).ok()
}
