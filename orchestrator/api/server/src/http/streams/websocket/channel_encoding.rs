//! Framing of WebSocket channel messages, in binary or base64 text.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tokio_tungstenite::tungstenite::Message;

/// The encoding of channel messages.
#[derive(Debug, Clone, Copy)]
pub(in crate::http) enum ChannelEncoding {
    Binary,
    /// The channel is one ASCII character, counted from `0`, and the payload is base64.
    Base64,
}

impl ChannelEncoding {
    /// Returns the encoding of a subprotocol such as `v4.base64.channel.k8s.io`.
    pub(in crate::http) fn for_protocol(protocol: &str) -> Self {
        if protocol.contains("base64") { Self::Base64 } else { Self::Binary }
    }

    /// Encodes a message. The first byte is the channel.
    pub(in crate::http) fn write(self, bytes: impl Into<Bytes>) -> Message {
        let bytes = bytes.into();
        match (self, bytes.split_first()) {
            (Self::Base64, Some((channel, bytes))) => {
                let channel = char::from(channel.wrapping_add(b'0'));
                Message::text(format!("{channel}{}", STANDARD.encode(bytes)))
            }
            _ => Message::Binary(bytes),
        }
    }

    /// Returns a message's channel and payload, or `None` if it is empty or malformed.
    pub(in crate::http) fn read(self, message: &Bytes) -> Option<(u8, Bytes)> {
        let channel = *message.first()?;
        let bytes = message.slice(1..);
        match self {
            Self::Binary => Some((channel, bytes)),
            Self::Base64 => Some((channel.checked_sub(b'0')?, STANDARD.decode(bytes).ok()?.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_encode_as_binary_or_base64() {
        let foo = || Bytes::from_static(b"\x01foo\n");
        assert_eq!(ChannelEncoding::Binary.write(foo()), Message::Binary(foo()));
        assert_eq!(ChannelEncoding::Base64.write(foo()), Message::text("1Zm9vCg=="));
        let read =
            |encoding: ChannelEncoding, message: &'static [u8]| encoding.read(&message.into());
        assert_eq!(read(ChannelEncoding::Binary, b"\0foo"), Some((0, "foo".into())));
        assert_eq!(read(ChannelEncoding::Base64, b"0Zm9vCg=="), Some((0, "foo\n".into())));
        for nonsense in [&b""[..], b"0Zm9", b"\x00Zm9v"] {
            assert_eq!(read(ChannelEncoding::Base64, nonsense), None, "{nonsense:?}");
        }
        assert_eq!(read(ChannelEncoding::Binary, b""), None);
    }
}
