//! HTTP response builders.

use std::io;

use bytes::Bytes;
use futures::Stream;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, IF_NONE_MATCH, RETRY_AFTER};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::audit::annotations::note;
use crate::status::Status;

use super::content::negotiate::Encoding;

/// The body type of all responses.
pub(super) type Body = UnsyncBoxBody<Bytes, io::Error>;
/// An HTTP response.
pub type Reply = Response<Body>;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
const YAML: HeaderValue = HeaderValue::from_static("application/yaml");
const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

fn whole(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

fn new(code: u16, content_type: HeaderValue, body: Body) -> Reply {
    let mut reply = Response::new(body);
    *reply.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = reply.headers_mut();
    headers.insert(CONTENT_TYPE, content_type);
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    reply
}

/// Builds a JSON response with status 200.
pub(super) fn json(value: &Value) -> Reply {
    new(200, JSON, whole(value.to_string()))
}

/// Builds a response from bytes and a content type.
pub(super) fn bytes(content_type: HeaderValue, bytes: impl Into<Bytes>) -> Reply {
    encoded(200, content_type, bytes)
}

/// Builds a response with any status code.
pub(super) fn encoded(code: u16, content_type: HeaderValue, bytes: impl Into<Bytes>) -> Reply {
    new(code, content_type, whole(bytes))
}

/// Builds a response with the value in YAML if that was negotiated, and otherwise in JSON.
pub(super) fn value(code: u16, encoding: Encoding, value: &Value) -> Reply {
    match encoding {
        Encoding::Json | Encoding::Protobuf => new(code, JSON, whole(value.to_string())),
        Encoding::Yaml => match serde_saphyr::to_string(value) {
            Ok(yaml) => new(code, YAML, whole(yaml)),
            Err(error) => status(&Status::internal(error)),
        },
    }
}

/// Builds a response from already serialized JSON.
pub(super) fn json_bytes(code: u16, bytes: Bytes) -> Reply {
    new(code, JSON, whole(bytes))
}

/// Builds a streamed response. An error in the stream aborts the connection.
pub(super) fn stream(
    content_type: &'static str,
    chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> Reply {
    new(200, HeaderValue::from_static(content_type), streamed(chunks))
}

/// Builds a streamed text response. An error in the stream aborts the connection.
pub(super) fn text_stream(chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Reply {
    new(200, TEXT, streamed(chunks))
}

/// Builds a streamed binary response. An error in the stream aborts the connection.
pub(super) fn byte_stream(chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Reply {
    new(200, HeaderValue::from_static("application/octet-stream"), streamed(chunks))
}

fn streamed(chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Body {
    StreamBody::new(futures::TryStreamExt::map_ok(chunks, Frame::data)).boxed_unsync()
}

pub(super) fn text(code: u16, text: impl Into<Bytes>) -> Reply {
    new(code, TEXT, whole(text))
}

/// The 404 response for an unknown path.
pub(super) fn not_found() -> Reply {
    text(404, "404 page not found\n")
}

/// A response without a body.
pub(super) fn empty(code: u16) -> Reply {
    let mut reply = Response::new(whole(Bytes::new()));
    *reply.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    reply
}

/// An error Status as JSON.
pub(super) fn status(status: &Status) -> Reply {
    refusal(status, Encoding::Json)
}

/// An error Status in the negotiated encoding.
pub(super) fn refusal(status: &Status, encoding: Encoding) -> Reply {
    if status.code >= 500 {
        tracing::warn!(code = status.code, message = status.message, "request failed");
    }
    note(|notes| notes.refused(status));
    let mut reply = value(status.code, encoding, &status.to_json());
    if let Some(seconds) = status.details.retry_after_seconds {
        reply.headers_mut().insert(RETRY_AFTER, seconds.into());
    }
    warn(&mut reply, &status.warnings);
    reply
}

/// Returns the ETag of `content`.
pub(super) fn tag(content: &[u8]) -> HeaderValue {
    quoted(&hash(content))
}

/// Returns the SHA-256 of `content` in hex.
pub(super) fn hash(content: &[u8]) -> String {
    Sha256::digest(content).iter().map(|byte| format!("{byte:02X}")).collect()
}

/// Quotes an alphanumeric hash as an ETag. Such a hash is always a valid header value.
pub(super) fn quoted(hash: &str) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{hash}\"")).unwrap_or(HeaderValue::from_static("\"\""))
}

/// Returns true if `If-None-Match` matches the ETag.
pub(super) fn matches_etag(headers: &HeaderMap, tag: &HeaderValue) -> bool {
    let tag = tag.to_str().unwrap_or_default();
    let texts = headers.get_all(IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
    let mut candidate = texts.flat_map(|text| text.split(',')).map(str::trim);
    // A compressing proxy turns the ETag into a weak one.
    candidate.any(|candidate| {
        candidate == "*" || candidate.strip_prefix("W/").unwrap_or(candidate) == tag
    })
}

/// Adds `Warning` headers.
pub(super) fn warn(reply: &mut Reply, warnings: &[String]) {
    /// Limit on the total size of `Warning` headers. Some clients reject headers larger than twice this size.
    const WARNING_BYTES_MAX: usize = 32 * 1024;
    let mut bytes = 0;
    for warning in warnings {
        bytes += warning.len();
        if bytes > WARNING_BYTES_MAX {
            break;
        }
        let text: String = warning.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
        let quoted = text.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()) {
            reply.headers_mut().append(http::header::WARNING, value);
        }
    }
}
