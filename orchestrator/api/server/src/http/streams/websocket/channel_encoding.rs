//! Messages that begin with the number of a channel: in bytes, or for those who cannot read these in letters.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tokio_tungstenite::tungstenite::Message;

/// How bytes of a channel become a message, and the other way round.
#[derive(Debug, Clone, Copy)]
pub(in crate::http) enum ChannelEncoding {
    Binary,
    /// The channel is a digit (or a letter that comes after them), and what follows it is in base64.
    Base64,
}

impl ChannelEncoding {
    /// As a protocol wants them: `v4.base64.channel.k8s.io`.
    pub(in crate::http) fn of(protocol: &str) -> Self {
        if protocol.contains("base64") { Self::Base64 } else { Self::Binary }
    }

    /// A message of bytes that begin with their channel.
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

    /// The channel of a message, and what is said there; `None` for what is empty or makes no sense.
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
    fn messages_are_bytes_or_letters() {
        let foo = || Bytes::from_static(b"\x01foo\n");
        assert_eq!(ChannelEncoding::Binary.write(foo()), Message::Binary(foo()));
        assert_eq!(ChannelEncoding::Base64.write(foo()), Message::text("1Zm9vCg=="));
        let read = |letters: ChannelEncoding, message: &'static [u8]| letters.read(&message.into());
        assert_eq!(read(ChannelEncoding::Binary, b"\0foo"), Some((0, "foo".into())));
        assert_eq!(read(ChannelEncoding::Base64, b"0Zm9vCg=="), Some((0, "foo\n".into())));
        for nonsense in [&b""[..], b"0Zm9", b"\x00Zm9v"] {
            assert_eq!(read(ChannelEncoding::Base64, nonsense), None, "{nonsense:?}");
        }
        assert_eq!(read(ChannelEncoding::Binary, b""), None);
    }
}
