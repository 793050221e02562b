//! Gzip compression of large responses, as in kube-apiserver. A long list shrinks to a tenth.

use std::io::{self, Write as _};
use std::mem::take;

use flate2::Compression;
use flate2::write::GzEncoder;
use futures::stream;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, VARY};
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Bytes, Frame};

use crate::http::connection::clients::MemoryPermit;
use crate::http::response::{Body, Reply};

/// Minimum size of a compressed response, as in Kubernetes. Smaller responses are faster to send than to compress.
pub(in crate::http) const THRESHOLD_BYTES: usize = 128 * 1024;
/// Memory used by a compressor or decompressor: its window and match tables.
pub(in crate::http) const COMPRESSOR_BYTES: usize = 320 * 1024;

/// Marks a large streamed response for compression. Open-ended streams are not marked, because compression would delay
/// their events.
#[derive(Debug, Clone, Copy)]
pub(in crate::http) struct LargeResponse;

/// Compresses a response if it is large, the client accepts gzip, and memory is available.
pub(in crate::http) fn maybe_compress(
    reply: Reply,
    headers: &HeaderMap,
    memory: &MemoryPermit,
) -> Reply {
    let exact_bytes = reply.body().size_hint().exact();
    let is_large = reply.extensions().get::<LargeResponse>().is_some()
        || exact_bytes.is_some_and(|bytes| bytes >= THRESHOLD_BYTES as u64);
    let is_encoded = reply.headers().contains_key(CONTENT_ENCODING);
    if !is_large || is_encoded || !accepts_gzip(headers) || !memory.grow(COMPRESSOR_BYTES) {
        return reply;
    }
    let (mut parts, body) = reply.into_parts();
    parts.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    parts.headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    Response::from_parts(parts, compress_body(body))
}

/// Returns true if `Accept-Encoding` lists gzip with a non-zero quality.
pub(in crate::http) fn accepts_gzip(headers: &HeaderMap) -> bool {
    let texts = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    texts.flat_map(|text| text.split(',')).any(|entry| {
        let (name, weight) = entry.split_once(';').unwrap_or((entry, ""));
        let weight = weight.trim().strip_prefix("q=").map(str::parse::<f32>);
        name.trim().eq_ignore_ascii_case("gzip") && weight != Some(Ok(0.0))
    })
}

/// Wraps a body in a gzip encoder. The stream ends after the first error.
fn compress_body(body: Body) -> Body {
    // Use the fastest level, as Kubernetes does. Higher levels gain little on JSON.
    let encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let frames = stream::unfold(Some((body, encoder)), |state| async move {
        let (mut body, mut encoder) = state?;
        loop {
            let chunk = match body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => encoder.write_all(&data).map(|()| take(encoder.get_mut())),
                    Err(trailers) => return Some((Ok(trailers), Some((body, encoder)))),
                },
                Some(Err(error)) => return Some((Err(error), None)),
                None => return Some((encoder.finish().map(into_frame), None)),
            };
            match chunk {
                Ok(chunk) if chunk.is_empty() => {}
                Ok(chunk) => return Some((Ok(into_frame(chunk)), Some((body, encoder)))),
                Err(error) => return Some((Err::<_, io::Error>(error), None)),
            }
        }
    });
    StreamBody::new(frames).boxed_unsync()
}

fn into_frame(piece: Vec<u8>) -> Frame<Bytes> {
    Frame::data(piece.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gzip_is_accepted_only_if_accept_encoding_lists_it_with_nonzero_quality() {
        for (said, expected) in [
            ("gzip", true),
            ("deflate, GZIP;q=0.5", true),
            ("gzip;q=0, identity", false),
            ("gzip; q=0.0", false),
            ("deflate, br", false),
            ("", false),
        ] {
            let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, said.parse().expect("a value"))]);
            assert_eq!(accepts_gzip(&headers), expected, "{said}");
        }
        assert!(!accepts_gzip(&HeaderMap::new()));
    }
}
