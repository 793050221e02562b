//! Response compression with gzip and zstd (RFC 9110, 8.4). Streams are never compressed.

use std::fmt;
use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE,
    ETAG, TRAILER, VARY,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode};
use hyper::body::{Body as _, Frame};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::body::{Body, Error};

/// A shorter body fits in one packet anyway.
const BYTES_MIN: u64 = 1024;
/// Both are fast levels, because the gateway compresses on the threads that serve requests.
const GZIP_LEVEL: u32 = 2;
const ZSTD_LEVEL: i32 = 1;
const ZSTD_WINDOW_BITS: u32 = 17;
/// The types that are compressed even without a length.
const DOCUMENT_TYPES: &str =
    "application/javascript application/xhtml+xml image/svg+xml text/css text/html text/javascript";
/// The types that need a length, because applications also stream them. So do those that end in `+json` or `+xml`.
const DATA_TYPES: &str = "application/json application/wasm application/xml font/otf font/ttf text/csv text/markdown text/plain text/xml";

/// Each encoder needs about half a MiB. Further responses are not compressed.
static ENCODERS: Semaphore = Semaphore::const_new(32);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Gzip,
    Zstd,
}

enum Encoder {
    Gzip(GzEncoder<Vec<u8>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
}

/// A body that is compressed as it arrives.
pub(crate) struct Compressor {
    source: Body,
    /// `None` after the end of the body.
    encoder: Option<Encoder>,
    is_flushed: bool,
    _permit: SemaphorePermit<'static>,
}

impl Encoding {
    /// Returns the encoding that the client prefers. In a tie, that is zstd.
    pub(crate) fn choose(request: &Parts) -> Option<Self> {
        if request.method == Method::HEAD {
            return None;
        }
        let weighted = iter_list(&request.headers, ACCEPT_ENCODING).filter_map(parse_preference);
        let accepted = weighted.filter(|(_, weight)| *weight > 0.0);
        let best = accepted.max_by(|(first, first_weight), (second, second_weight)| {
            let by_kind = (*first == Self::Zstd).cmp(&(*second == Self::Zstd));
            first_weight.total_cmp(second_weight).then(by_kind)
        });
        best.map(|(encoding, _)| encoding)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Zstd => "zstd",
        }
    }
}

/// Parses an item of `Accept-Encoding`, such as `gzip;q=0.5`.
fn parse_preference(item: &str) -> Option<(Encoding, f32)> {
    let (name, parameter) = item.split_once(';').unwrap_or((item, "q=1"));
    let encoding = [Encoding::Gzip, Encoding::Zstd]
        .into_iter()
        .find(|encoding| name.trim().eq_ignore_ascii_case(encoding.name()))?;
    let (_, weight) = parameter.split_once('=')?;
    Some((encoding, weight.trim().parse().ok()?))
}

fn iter_list(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

fn has_item(headers: &HeaderMap, name: HeaderName, item: &str) -> bool {
    iter_list(headers, name).any(|listed| listed.eq_ignore_ascii_case(item))
}

fn is_compressible(response: &Response<Body>) -> bool {
    let headers = response.headers();
    let is_excluded = response.status() == StatusCode::PARTIAL_CONTENT
        || response.status() == StatusCode::SWITCHING_PROTOCOLS
        || headers.contains_key(CONTENT_ENCODING)
        || headers.contains_key(TRAILER)
        || has_item(headers, CACHE_CONTROL, "no-transform")
        || has_item(headers, HeaderName::from_static("x-accel-buffering"), "no");
    if is_excluded {
        return false;
    }
    let Some(Ok(content_type)) = headers.get(CONTENT_TYPE).map(HeaderValue::to_str) else {
        return false;
    };
    let media_type = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let is_listed = |types: &str| types.split(' ').any(|listed| listed == media_type);
    let has_text_suffix = media_type.ends_with("+json") || media_type.ends_with("+xml");
    match response.body().size_hint().exact() {
        Some(bytes) if bytes < BYTES_MIN => false,
        Some(_) if media_type.starts_with("application/grpc") => false,
        Some(_) => is_listed(DOCUMENT_TYPES) || is_listed(DATA_TYPES) || has_text_suffix,
        None => is_listed(DOCUMENT_TYPES),
    }
}

/// Compresses a response if it is suitable, and the client accepts an `encoding`.
pub(crate) fn apply(response: &mut Response<Body>, encoding: Option<Encoding>) {
    if !is_compressible(response) {
        return;
    }
    let headers = response.headers_mut();
    if !has_item(headers, VARY, "accept-encoding") {
        headers.append(VARY, HeaderValue::from_static("Accept-Encoding"));
    }
    let Some(encoding) = encoding else { return };
    let Ok(permit) = ENCODERS.try_acquire() else { return };
    let Ok(encoder) = Encoder::new(encoding) else { return };
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static(encoding.name()));
    headers.remove(CONTENT_LENGTH);
    headers.remove(ACCEPT_RANGES);
    // A strong validator identifies the uncompressed bytes.
    if let Some(tag) = headers.get(ETAG)
        && !tag.as_bytes().starts_with(b"W/")
        && let Ok(weak_tag) = HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat())
    {
        headers.insert(ETAG, weak_tag);
    }
    let source = std::mem::replace(response.body_mut(), Body::EMPTY);
    let compressor =
        Compressor { source, encoder: Some(encoder), is_flushed: true, _permit: permit };
    *response.body_mut() = Body::Compressed(Box::new(compressor));
}

impl Encoder {
    fn new(encoding: Encoding) -> io::Result<Self> {
        match encoding {
            Encoding::Gzip => {
                Ok(Self::Gzip(GzEncoder::new(Vec::new(), Compression::new(GZIP_LEVEL))))
            }
            Encoding::Zstd => {
                let mut encoder = zstd::Encoder::new(Vec::new(), ZSTD_LEVEL)?;
                encoder.window_log(ZSTD_WINDOW_BITS)?;
                Ok(Self::Zstd(encoder))
            }
        }
    }

    fn as_writer(&mut self) -> &mut dyn Write {
        match self {
            Self::Gzip(encoder) => encoder,
            Self::Zstd(encoder) => encoder,
        }
    }

    fn take_output(&mut self) -> Vec<u8> {
        match self {
            Self::Gzip(encoder) => std::mem::take(encoder.get_mut()),
            Self::Zstd(encoder) => std::mem::take(encoder.get_mut()),
        }
    }

    fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => encoder.finish(),
            Self::Zstd(encoder) => encoder.finish(),
        }
    }
}

impl Compressor {
    pub(crate) fn is_finished(&self) -> bool {
        self.encoder.is_none()
    }

    /// Returns the next compressed bytes. Whenever the source waits, the client gets all that has arrived.
    pub(crate) fn poll_frame(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        while let Some(encoder) = &mut self.encoder {
            match Pin::new(&mut self.source).poll_frame(context) {
                Poll::Ready(Some(frame)) => {
                    encoder.as_writer().write_all(&frame?.into_data().unwrap_or_default())?;
                    self.is_flushed = false;
                }
                Poll::Ready(None) => break,
                Poll::Pending if self.is_flushed => return Poll::Pending,
                Poll::Pending => {
                    encoder.as_writer().flush()?;
                    self.is_flushed = true;
                }
            }
            let output = encoder.take_output();
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output.into()))));
            }
        }
        let last_output = self.encoder.take().map(Encoder::finish).transpose()?;
        Poll::Ready(last_output.map(|output| Ok(Frame::data(output.into()))))
    }
}

impl fmt::Debug for Compressor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Compressor").finish_non_exhaustive()
    }
}
