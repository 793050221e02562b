//! SPDY/3.1 server, for Kubernetes clients that still need it: `kubectl port-forward`, which tunnels SPDY through a
//! WebSocket, and kubectl up to 1.30, which uses plain SPDY for exec, attach and port-forward.
//!
//! ```text
//!  connection ── session ──► frame::Decoder ──► one Stream for each that the client opens
//!                    ▲           └── headers (compressed with a dictionary)    │
//!                    └──────────── frames ◄────────────────────────────────────┘
//! ```
//!
//! All input is untrusted. [`frame`] and [`headers`] do no I/O, use bounded memory, and close the connection on
//! malformed input. Features that these clients do not use are omitted: server-initiated streams, priorities and flow
//! control windows.
//!
//! It is implemented here because the only published crate is new and serves one project, and these few hundred lines
//! must withstand arbitrary input.

mod dictionary;
mod frame;
mod headers;
mod session;

use http::header::{CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;

use crate::http::response::{self, Reply};
use crate::status::Status;

use super::websocket::has_word;

#[cfg(test)]
pub(super) use frame::tests as client;
pub(super) use session::{Stream, serve};

const PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

/// Decodes all chunks, for the fuzzer.
pub(in crate::http) fn read_all(pieces: &[&[u8]]) {
    let mut decoder = frame::Decoder::default();
    for piece in pieces {
        decoder.bytes.extend_from_slice(piece);
        while let Ok(Some(_)) = decoder.next() {}
    }
}

/// Whether a request asks for SPDY.
pub(in crate::http) fn is_requested(headers: &HeaderMap) -> bool {
    has_word(headers, UPGRADE, "SPDY/3.1") && has_word(headers, CONNECTION, "upgrade")
}

/// Upgrades to SPDY with the first supported subprotocol that the client offers. Returns the response, the subprotocol
/// and a future of the connection.
///
/// # Errors
/// 400 if no offered subprotocol is supported.
pub(in crate::http) fn upgrade(
    mut request: Request<Incoming>,
    supported: &[&'static str],
) -> Result<
    (Reply, &'static str, impl Future<Output = hyper::Result<TokioIo<Upgraded>>> + Send + use<>),
    Status,
> {
    // One header line for each protocol, or one for all.
    let lines = request.headers().get_all(PROTOCOL).iter().filter_map(|line| line.to_str().ok());
    let offered: Vec<&str> = lines.flat_map(|line| line.split(',')).map(str::trim).collect();
    let find_supported = |offered: &&str| supported.iter().find(|name| *name == offered).copied();
    let Some(protocol) = offered.iter().find_map(find_supported) else {
        let message =
            format!("none of the stream protocols {offered:?} is supported, only {supported:?}");
        return Err(Status::bad_request(message));
    };
    let mut reply = response::empty(StatusCode::SWITCHING_PROTOCOLS.as_u16());
    let reply_headers = reply.headers_mut();
    reply_headers.insert(UPGRADE, HeaderValue::from_static("SPDY/3.1"));
    reply_headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    reply_headers.insert(PROTOCOL, HeaderValue::from_static(protocol));
    let upgrade = hyper::upgrade::on(&mut request);
    Ok((reply, protocol, async move { Ok(TokioIo::new(upgrade.await?)) }))
}
