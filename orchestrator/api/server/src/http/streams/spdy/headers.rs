//! SPDY header blocks: name-value pairs, compressed as one zlib stream per connection.

use std::collections::BTreeMap;

use flate2::{Decompress, FlushDecompress};

use super::dictionary::DICTIONARY;
use super::frame::SpdyError;

/// Limit on decompressed size. A stream has three short headers, but compression can expand input a thousandfold.
const HEADER_BYTES_MAX: usize = 8 * 1024;

/// Header values by lowercase name.
pub(in super::super) type Headers = BTreeMap<String, String>;

/// Decompression state shared by a connection's header blocks.
#[derive(Debug)]
pub(super) struct HeaderReader(Decompress);

impl Default for HeaderReader {
    fn default() -> Self {
        Self(Decompress::new(true))
    }
}

impl HeaderReader {
    /// Decodes the next block. Errors are fatal.
    pub(super) fn read(&mut self, mut block: &[u8]) -> Result<Headers, SpdyError> {
        let mut plain = Vec::with_capacity(HEADER_BYTES_MAX);
        while !block.is_empty() {
            let before = self.0.total_in();
            let result = self.0.decompress_vec(block, &mut plain, FlushDecompress::Sync);
            let consumed_bytes =
                usize::try_from(self.0.total_in().saturating_sub(before)).unwrap_or(usize::MAX);
            block = block.get(consumed_bytes..).unwrap_or_default();
            match result {
                Err(error) if error.needs_dictionary().is_some() => {
                    self.0.set_dictionary(DICTIONARY).map_err(|_| SpdyError::Headers)?;
                }
                Err(_) => return Err(SpdyError::Headers),
                Ok(_) if plain.len() >= HEADER_BYTES_MAX => return Err(SpdyError::TooLarge),
                Ok(_) if consumed_bytes == 0 => return Err(SpdyError::Headers),
                Ok(_) => {}
            }
        }
        parse(&plain).ok_or(SpdyError::Headers)
    }
}

/// Parses a pair count followed by length-prefixed names and values.
fn parse(mut plain: &[u8]) -> Option<Headers> {
    let mut headers = Headers::new();
    for _ in 0..read_u32(&mut plain)? {
        let name = read_string(&mut plain)?;
        headers.insert(name, read_string(&mut plain)?);
    }
    Some(headers)
}

fn read_u32(plain: &mut &[u8]) -> Option<u32> {
    let (bytes, rest) = plain.split_first_chunk::<4>()?;
    *plain = rest;
    Some(u32::from_be_bytes(*bytes))
}

fn read_string(plain: &mut &[u8]) -> Option<String> {
    let length = read_u32(plain)? as usize;
    let (bytes, rest) = plain.split_at_checked(length)?;
    *plain = rest;
    std::str::from_utf8(bytes).ok().map(str::to_owned)
}

#[cfg(test)]
pub(super) mod tests {
    use flate2::{Compress, Compression, FlushCompress};

    use super::*;

    /// Client-side header encoder.
    pub(in super::super) struct HeaderWriter(Compress);

    impl Default for HeaderWriter {
        fn default() -> Self {
            let mut compress = Compress::new(Compression::best(), true);
            compress.set_dictionary(DICTIONARY).expect("a dictionary");
            Self(compress)
        }
    }

    impl HeaderWriter {
        pub(in super::super) fn write(&mut self, headers: &[(&str, &str)]) -> Vec<u8> {
            let mut plain = (headers.len() as u32).to_be_bytes().to_vec();
            for text in headers.iter().flat_map(|(name, value)| [name, value]) {
                plain.extend((text.len() as u32).to_be_bytes());
                plain.extend(text.as_bytes());
            }
            self.compress(&plain)
        }

        pub(in super::super) fn compress(&mut self, plain: &[u8]) -> Vec<u8> {
            let mut block = Vec::with_capacity(plain.len() + 1024);
            self.0.compress_vec(plain, &mut block, FlushCompress::Sync).expect("compressed");
            block
        }
    }

    #[test]
    fn blocks_share_compression_state() {
        let (mut writer, mut reader) = (HeaderWriter::default(), HeaderReader::default());
        for request in ["0", "1", "2"] {
            let headers = [("port", "8080"), ("requestid", request), ("streamtype", "error")];
            let expected = headers.map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert_eq!(reader.read(&writer.write(&headers)), Ok(Headers::from(expected)));
        }
    }

    #[test]
    fn decompression_bomb_is_rejected_early() {
        let bomb = HeaderWriter::default().compress(&vec![0; 10_000_000]);
        assert!(bomb.len() < 16 * 1024, "{}", bomb.len());
        assert_eq!(HeaderReader::default().read(&bomb), Err(SpdyError::TooLarge));
    }

    #[test]
    fn invalid_lengths_are_rejected() {
        for plain in [
            &[][..],
            &[0, 0, 0, 1],
            &[0xff; 4],
            &[0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff, b'a'],
            &[0, 0, 0, 1, 0, 0, 0, 1, 0xff, 0, 0, 0, 0],
        ] {
            let block = HeaderWriter::default().compress(plain);
            assert_eq!(HeaderReader::default().read(&block), Err(SpdyError::Headers), "{plain:?}");
        }
    }
}
