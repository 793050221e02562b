use std::collections::{BTreeMap, BTreeSet};

use flate2::{Decompress, FlushDecompress};
use proptest::prelude::*;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::super::dictionary::DICTIONARY;
use super::super::headers::tests::HeaderWriter;
use super::*;

/// Client-side frame encoder.
#[derive(Default)]
pub(in crate::http) struct Encoder(HeaderWriter);

impl Encoder {
    pub(in crate::http) fn open(&mut self, stream: u32, headers: &[(&str, &str)]) -> Vec<u8> {
        let block = self.0.write(headers);
        let mut frame = control(SYN_STREAM, 10 + block.len());
        frame.put_u32(stream);
        frame.put_bytes(0, 6);
        frame.put_slice(&block);
        frame.to_vec()
    }
}

pub(in crate::http) fn reset(stream: u32) -> Vec<u8> {
    refuse(stream).to_vec()
}

/// Encodes a data frame, optionally with FIN.
pub(in crate::http) fn send(stream: u32, bytes: &[u8], last: bool) -> Vec<u8> {
    data(stream, bytes, last).to_vec()
}

/// Collects server output until every stream in `ends` has finished.
pub(in crate::http) async fn read_streams(
    connection: &mut (impl AsyncRead + Unpin),
    ends: &[u32],
) -> BTreeMap<u32, String> {
    let (mut heard, mut open) = (BTreeMap::<u32, String>::new(), BTreeSet::from_iter(ends));
    while !open.is_empty() {
        let mut head = [0; 8];
        connection.read_exact(&mut head).await.expect("a frame");
        let [a, b, c, d, flags, x, y, z] = head;
        let (word, length) =
            (u32::from_be_bytes([a, b, c, d]), u32::from_be_bytes([0, x, y, z]) as usize);
        let mut body = vec![0; length];
        connection.read_exact(&mut body).await.expect("a whole frame");
        if word & CONTROL == 0 {
            heard.entry(word).or_default().push_str(std::str::from_utf8(&body).expect("text"));
            if flags & FIN != 0 {
                open.remove(&word);
            }
        }
    }
    heard
}

/// Decodes frames, merging consecutive data parts.
fn decode_all(decoder: &mut Decoder, frames: &mut Vec<Frame>) -> Result<(), SpdyError> {
    while let Some(frame) = decoder.next()? {
        let joined = match (frames.last_mut(), &frame) {
            (
                Some(Frame::Data { stream, part, last: last @ false }),
                Frame::Data { stream: next, part: more, last: ends },
            ) if stream == next => {
                *part = [&part[..], &more[..]].concat().into();
                *last = *ends;
                true
            }
            _ => false,
        };
        if !joined {
            frames.push(frame);
        }
    }
    Ok(())
}

#[derive(Debug, Clone)]
enum ClientFrame {
    Open(u32, String),
    Data(u32, Vec<u8>),
    Reset(u32),
    Ping(u32),
    Window,
}

fn frame_sequences() -> impl Strategy<Value = Vec<ClientFrame>> {
    let stream = 1u32..1000;
    let one = prop_oneof![
        (stream.clone(), "[a-z0-9]{0,30}")
            .prop_map(|(stream, value)| ClientFrame::Open(stream, value)),
        (stream.clone(), prop::collection::vec(any::<u8>(), 0..300))
            .prop_map(|(stream, bytes)| ClientFrame::Data(stream, bytes)),
        stream.clone().prop_map(ClientFrame::Reset),
        stream.prop_map(ClientFrame::Ping),
        Just(ClientFrame::Window),
    ];
    prop::collection::vec(one, 0..20)
}

fn encode(frame_sequences: &[ClientFrame]) -> (Vec<u8>, Vec<Frame>) {
    let (mut encoder, mut bytes, mut frames) = (Encoder::default(), Vec::new(), Vec::new());
    for say in frame_sequences {
        match say.clone() {
            ClientFrame::Open(stream, value) => {
                bytes.extend(encoder.open(stream, &[("port", &value)]));
                let headers = Headers::from([("port".to_owned(), value)]);
                frames.push(Frame::Open { stream, headers, last: false });
            }
            ClientFrame::Data(stream, part) => {
                bytes.extend(data(stream, &part, true));
                frames.push(Frame::Data { stream, part: part.into(), last: true });
            }
            ClientFrame::Reset(stream) => {
                bytes.extend(reset(stream));
                frames.push(Frame::Reset { stream });
            }
            ClientFrame::Ping(id) => {
                bytes.extend(ping(id));
                frames.push(Frame::Ping(id));
            }
            ClientFrame::Window => {
                bytes.extend([0x80, 3, 0, 9, 0, 0, 0, 8, 0, 0, 0, 1, 0, 0, 1, 0]);
            }
        }
    }
    (bytes, frames)
}

proptest! {
    #[test]
    fn decoding_is_independent_of_chunking(sayings in frame_sequences(), piece in 1usize..400) {
        let (bytes, expected) = encode(&sayings);
        let (mut decoder, mut frames) = (Decoder::default(), Vec::new());
        for piece in bytes.chunks(piece) {
            decoder.bytes.extend_from_slice(piece);
            prop_assert_eq!(decode_all(&mut decoder, &mut frames), Ok(()));
        }
        prop_assert_eq!(frames, expected);
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        let mut decoder = Decoder::default();
        decoder.bytes.extend_from_slice(&bytes);
        let _ = decode_all(&mut decoder, &mut Vec::new());
    }

    #[test]
    fn corrupted_byte_does_not_panic_the_decoder(
        sayings in frame_sequences(), at in any::<prop::sample::Index>(), byte in any::<u8>(),
    ) {
        let (mut bytes, _) = encode(&sayings);
        if !bytes.is_empty() {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        let mut decoder = Decoder::default();
        decoder.bytes.extend_from_slice(&bytes);
        let _ = decode_all(&mut decoder, &mut Vec::new());
    }
}

#[test]
fn replies_are_one_zlib_stream_with_the_dictionary() {
    let mut decompress = Decompress::new(true);
    for (stream, first) in [(1, true), (3, false), (5, false)] {
        let frame = reply(stream, first);
        let mut block = &frame[12..];
        let mut plain = Vec::with_capacity(64);
        if first {
            let error = decompress.decompress_vec(block, &mut plain, FlushDecompress::Sync);
            assert!(error.expect_err("no dictionary yet").needs_dictionary().is_some());
            decompress.set_dictionary(DICTIONARY).expect("the right one");
            block = &block[6..];
        }
        decompress.decompress_vec(block, &mut plain, FlushDecompress::Sync).expect("zlib");
        assert_eq!(plain, [0; 4], "{stream}");
    }
}

#[test]
fn oversized_control_frame_is_rejected() {
    let mut decoder = Decoder::default();
    decoder.bytes.extend_from_slice(&[0x80, 3, 0, 1, 0, 1, 0, 0]);
    assert_eq!(decoder.next(), Err(SpdyError::TooLarge));
}
