//! Streaming HTML link rewriter for the proxy. Buffers at most one tag.

use std::io::{self, Write as _};
use std::mem::take;
use std::ops::Range;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::{GzDecoder, GzEncoder};
use futures::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;

use super::link_rewrite::LinkRewriter;
use crate::http::response::Body;

/// Maximum length of an HTML tag that is rewritten. Longer tags hold inline images, not links, and pass through
/// unchanged.
const TAG_BYTES_MAX: usize = 16 * 1024;
/// Compressed bytes inflated per step. They can expand a thousandfold.
const PACKED_BYTES: usize = 256;
/// Limit on one chunk's decompressed size, since decompression blocks the thread. Normal pages expand tenfold, and
/// chunks are about 100 kB.
const UNPACKED_BYTES_MAX: usize = 8 << 20;
/// Attributes that hold a URL on any element.
const URL_ATTRIBUTES: [&str; 15] = [
    "action",
    "background",
    "cite",
    "classid",
    "codebase",
    "data",
    "formaction",
    "href",
    "icon",
    "longdesc",
    "manifest",
    "poster",
    "profile",
    "src",
    "usemap",
];
/// Terminators of comments and of raw text elements.
const COMMENT_END: &[u8] = b"-->";
const TEXT_ENDS: [&[u8]; 8] = [
    b"</iframe",
    b"</noembed",
    b"</noframes",
    b"</script",
    b"</style",
    b"</textarea",
    b"</title",
    b"</xmp",
];

/// The content encoding of a page.
pub(super) enum ContentEncoding {
    Plain,
    Gzip(Box<Gzip>),
}

/// A gzip decoder and encoder. Each buffers its output until it is taken.
pub(super) struct Gzip {
    decoder: GzDecoder<Vec<u8>>,
    encoder: GzEncoder<Vec<u8>>,
}

impl ContentEncoding {
    pub(super) fn gzip() -> Self {
        Self::Gzip(Box::new(Gzip {
            decoder: GzDecoder::new(Vec::new()),
            encoder: GzEncoder::new(Vec::new(), Compression::fast()),
        }))
    }
}

/// Wraps an HTML body to rewrite its links.
pub(super) fn rewritten(body: Body, links: LinkRewriter, coding: ContentEncoding) -> Body {
    let page = HtmlRewriter { links, pending: Vec::new(), terminator: None };
    let state = Some((body, RewriteStream { page, coding }));
    let chunks = stream::unfold(state, |state| async move {
        let (mut body, mut rewriter) = state?;
        loop {
            tokio::task::yield_now().await;
            let chunk = match body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => rewriter.rewrite_chunk(&data),
                    Err(trailers) => return Some((Ok(trailers), Some((body, rewriter)))),
                },
                Some(Err(error)) => return Some((Err(error), None)),
                None => return Some((rewriter.end().map(into_frame), None)),
            };
            match chunk {
                Ok(chunk) if chunk.is_empty() => {}
                Ok(chunk) => return Some((Ok(into_frame(chunk)), Some((body, rewriter)))),
                Err(error) => return Some((Err(error), None)),
            }
        }
    });
    StreamBody::new(chunks).boxed_unsync()
}

fn into_frame(chunk: Vec<u8>) -> Frame<Bytes> {
    Frame::data(chunk.into())
}

struct RewriteStream {
    page: HtmlRewriter,
    coding: ContentEncoding,
}

impl RewriteStream {
    /// Rewrites a chunk, decompressing and compressing it again if the page is gzipped. Returns the output that is
    /// ready.
    fn rewrite_chunk(&mut self, chunk: &[u8]) -> io::Result<Vec<u8>> {
        let ContentEncoding::Gzip(coding) = &mut self.coding else {
            return Ok(self.page.rewrite_chunk(chunk));
        };
        let Gzip { decoder, encoder } = &mut **coding;
        let mut unpacked_bytes = 0;
        for part in chunk.chunks(PACKED_BYTES) {
            decoder.write_all(part)?;
            decoder.flush()?;
            unpacked_bytes += decoder.get_ref().len();
            if unpacked_bytes > UNPACKED_BYTES_MAX {
                return Err(io::Error::other("the decompressed page is too large"));
            }
            encoder.write_all(&self.page.rewrite_chunk(&take(decoder.get_mut())))?;
        }
        Ok(take(encoder.get_mut()))
    }

    fn end(self) -> io::Result<Vec<u8>> {
        let Self { mut page, coding } = self;
        let ContentEncoding::Gzip(coding) = coding else { return Ok(page.pending) };
        let Gzip { decoder, mut encoder } = *coding;
        let last = page.rewrite_chunk(&decoder.finish()?);
        encoder.write_all(&last)?;
        encoder.write_all(&page.pending)?;
        encoder.finish()
    }
}

/// HTML scanner state.
struct HtmlRewriter {
    links: LinkRewriter,
    /// An incomplete token from the previous chunk.
    pending: Vec<u8>,
    /// Terminator of the current comment or raw text element.
    terminator: Option<&'static [u8]>,
}

impl HtmlRewriter {
    /// Consumes a chunk and returns the output that is ready.
    fn rewrite_chunk(&mut self, chunk: &[u8]) -> Vec<u8> {
        self.pending.extend_from_slice(chunk);
        let bytes = take(&mut self.pending);
        let mut out = Vec::with_capacity(bytes.len());
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let length = self.write_token(rest, &mut out);
            if length == 0 {
                break;
            }
            rest = &rest[length..];
        }
        self.pending = rest.to_vec();
        out
    }

    /// Writes the next HTML token and returns its length, or 0 if it is incomplete. Inside a comment or a raw text
    /// element such as `script`, input is copied unchanged up to `self.terminator`.
    fn write_token(&mut self, rest: &[u8], out: &mut Vec<u8>) -> usize {
        let write = |out: &mut Vec<u8>, length: usize| {
            out.extend_from_slice(&rest[..length]);
            length
        };
        if let Some(end) = self.terminator {
            let position = rest.windows(end.len()).position(|part| part.eq_ignore_ascii_case(end));
            if position.is_some() {
                self.terminator = None;
            }
            // The chunk may end with part of the terminator.
            let length = position.unwrap_or((rest.len() + 1).saturating_sub(end.len()));
            return match (length, position) {
                // A comment includes its terminator. An element's end tag is parsed normally.
                (_, Some(at)) if end == COMMENT_END => write(out, at + end.len()),
                (0, Some(_)) => self.write_token(rest, out),
                _ => write(out, length),
            };
        }
        if rest[0] != b'<' {
            let text = rest.iter().position(|byte| *byte == b'<');
            return write(out, text.unwrap_or(rest.len()));
        }
        if rest.starts_with(b"<!--") {
            self.terminator = Some(COMMENT_END);
            return write(out, 4);
        }
        if b"<!--".starts_with(rest) {
            return 0;
        }
        if !rest[1].is_ascii_alphabetic() {
            return write(out, 1);
        }
        match Tag::read(rest) {
            Some(tag) => {
                // Each terminator is `</` and the name of a raw text element.
                self.terminator = TEXT_ENDS
                    .into_iter()
                    .find(|end| end[2..].eq_ignore_ascii_case(&rest[1..tag.name_end]));
                self.write_tag(&rest[..tag.end], &tag, out);
                tag.end
            }
            // Flush everything, because rescanning after each `<` would be quadratic.
            None if rest.len() > TAG_BYTES_MAX => write(out, rest.len()),
            None => 0,
        }
    }

    /// Writes a tag with the links in its URL attributes rewritten.
    fn write_tag(&self, bytes: &[u8], tag: &Tag, out: &mut Vec<u8>) {
        let mut written = 0;
        for (name, value) in &tag.attributes {
            let name = &bytes[name.clone()];
            if !URL_ATTRIBUTES
                .iter()
                .any(|attribute| name.eq_ignore_ascii_case(attribute.as_bytes()))
            {
                continue;
            }
            let link = std::str::from_utf8(&bytes[value.clone()]).ok();
            if let Some(rewritten) = link.and_then(|link| self.links.rewrite(link)) {
                out.extend_from_slice(&bytes[written..value.start]);
                out.extend_from_slice(rewritten.as_bytes());
                written = value.end;
            }
        }
        out.extend_from_slice(&bytes[written..]);
    }
}

/// Rewrites a page in chunks, for the fuzzer.
pub(in crate::http) fn pass(chunks: &[&[u8]]) {
    let links = LinkRewriter::new("/folder".to_owned(), ["site".to_owned(), String::new()]);
    let mut page = HtmlRewriter { links, pending: Vec::new(), terminator: None };
    for chunk in chunks {
        page.rewrite_chunk(chunk);
    }
}

/// Byte offsets within a tag.
struct Tag {
    name_end: usize,
    /// The byte ranges of each attribute's name and value.
    attributes: Vec<(Range<usize>, Range<usize>)>,
    /// Offset after the closing `>`.
    end: usize,
}

impl Tag {
    /// Parses a tag that starts with `<` and a letter. Returns `None` if it is incomplete.
    fn read(bytes: &[u8]) -> Option<Self> {
        let find = |from: usize, predicate: &dyn Fn(u8) -> bool| {
            let offset = bytes.get(from..)?.iter().position(|byte| predicate(*byte))?;
            Some(from + offset)
        };
        let is_space = |byte: u8| byte.is_ascii_whitespace();
        let name_end = find(1, &|byte| is_space(byte) || b"/>".contains(&byte))?;
        let mut at = name_end;
        let mut attributes = Vec::new();
        loop {
            at = find(at, &|byte| !is_space(byte) && byte != b'/')?;
            if bytes[at] == b'>' {
                return Some(Self { name_end, attributes, end: at + 1 });
            }
            // An equals sign is allowed only as a name's first character.
            let end = find(at + 1, &|byte| is_space(byte) || b"/>=".contains(&byte))?;
            let name = at..end;
            at = find(end, &|byte| !is_space(byte))?;
            if bytes[at] != b'=' {
                continue;
            }
            let start = find(at + 1, &|byte| !is_space(byte))?;
            let value = match bytes[start] {
                quote @ (b'"' | b'\'') => {
                    let end = find(start + 1, &|byte| byte == quote)?;
                    at = end + 1;
                    start + 1..end
                }
                _ => {
                    at = find(start, &|byte| is_space(byte) || byte == b'>')?;
                    start..at
                }
            };
            attributes.push((name, value));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flate2::read;
    use proptest::prelude::*;

    use super::*;

    fn page() -> HtmlRewriter {
        let links = LinkRewriter::new("/p".to_owned(), ["own".to_owned(), String::new()]);
        HtmlRewriter { links, pending: Vec::new(), terminator: None }
    }

    /// Rewrites a page in chunks of `size` bytes.
    fn cut(html: &str, size: usize, coding: ContentEncoding) -> Vec<u8> {
        let mut rewriter = RewriteStream { page: page(), coding };
        let mut out = Vec::new();
        for chunk in html.as_bytes().chunks(size) {
            out.extend(rewriter.rewrite_chunk(chunk).expect("written"));
        }
        out.extend(rewriter.end().expect("written"));
        out
    }

    const PAGE: &str = r##"<!DOCTYPE html><html><title><a href="/t"></title><!-- <a href="/c"> -- > -->
        <a href="/rewriteme">test</a> <A title='a > b' HREF = '/b?x=1&amp;y' >, <img/src=/i.png alt="/alt">
        <script src="/s.js">if (a < b) { say('<a href="/q">') }</script><a href=relative><a href="//other/x">
        <form action="http://own/f"><a =x href><br/> 1 < 2 <a href="#top">"##;
    const REWRITTEN: &str = r##"<!DOCTYPE html><html><title><a href="/t"></title><!-- <a href="/c"> -- > -->
        <a href="/p/rewriteme">test</a> <A title='a > b' HREF = '/p/b?x=1&amp;y' >, <img/src=/p/i.png alt="/alt">
        <script src="/p/s.js">if (a < b) { say('<a href="/q">') }</script><a href=relative><a href="//other/x">
        <form action="/p/f"><a =x href><br/> 1 < 2 <a href="#top">"##;

    #[test]
    fn links_are_rewritten_across_chunk_boundaries() {
        for size in 1..PAGE.len() + 1 {
            let passed = String::from_utf8(cut(PAGE, size, ContentEncoding::Plain)).expect("text");
            assert_eq!(passed, REWRITTEN, "{size}");
        }
    }

    #[test]
    fn compressed_page_stays_compressed() {
        let mut packed = Vec::new();
        read::GzEncoder::new(PAGE.as_bytes(), Compression::best())
            .read_to_end(&mut packed)
            .expect("packed");
        let mut rewriter = RewriteStream { page: page(), coding: ContentEncoding::gzip() };
        let mut out = Vec::new();
        for chunk in packed.chunks(50) {
            out.extend(rewriter.rewrite_chunk(chunk).expect("written"));
        }
        out.extend(rewriter.end().expect("written"));
        let mut unpacked = String::new();
        read::GzDecoder::new(&out[..]).read_to_string(&mut unpacked).expect("packed");
        assert_eq!(unpacked, REWRITTEN);
    }

    #[test]
    fn unterminated_markup_is_not_buffered_without_limit() {
        let mut page = page();
        let endless = format!("<a title=\"{}", "<a".repeat(TAG_BYTES_MAX));
        assert_eq!(page.rewrite_chunk(endless.as_bytes()), endless.as_bytes());
        assert_eq!(page.pending, b"");
    }

    proptest! {
        #[test]
        // These characters cannot form a URL attribute.
        fn pages_without_links_pass_unchanged(html in "[xyz<>!/= \"'-]{0,80}", size in 1usize..9) {
            prop_assert_eq!(cut(&html, size, ContentEncoding::Plain), html.as_bytes());
        }
    }
}
