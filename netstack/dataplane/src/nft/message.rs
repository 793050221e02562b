//! Netlink encoding of nf_tables headers, attributes and messages.

/// The netlink subsystem ID of nf_tables (`NFNL_SUBSYS_NFTABLES`).
const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 0x10;
const BATCH_END: u16 = 0x11;
const REQUEST: u16 = 0x01;
pub(crate) const ACK: u16 = 0x04;
pub(crate) const DUMP: u16 = 0x300;
pub(crate) const CREATE: u16 = 0x400;
const APPEND: u16 = 0x800;
/// The flag of a nested attribute (`NLA_F_NESTED`).
const NESTED: u16 = 0x8000;
/// The netfilter family number of IPv4 (`NFPROTO_IPV4`).
pub(crate) const FAMILY_IPV4: u8 = 2;
/// The netfilter family number of IPv6 (`NFPROTO_IPV6`).
pub(crate) const FAMILY_IPV6: u8 = 10;

/// An nf_tables message type (`nf_tables_msg_types`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub(crate) enum Kind {
    NewTable = 0,
    GetTable = 1,
    DeleteTable = 2,
    NewChain = 3,
    GetChain = 4,
    DeleteChain = 5,
    NewRule = 6,
    DeleteRule = 8,
    NewSet = 9,
    GetSet = 10,
    DeleteSet = 11,
    NewElement = 12,
    GetElement = 13,
    DeleteElement = 14,
}

/// A builder for netlink attributes. Nested attributes are written in place.
#[derive(Debug, Default)]
pub(crate) struct Attributes(Vec<u8>);

impl Attributes {
    pub(crate) fn bytes(&mut self, kind: u16, value: &[u8]) -> &mut Self {
        // No attribute approaches 64 KiB: the largest are element lists, which are split.
        let length = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
        self.0.extend_from_slice(&length.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    /// Appends a NUL-terminated string, as `nla_strscpy` expects.
    pub(crate) fn string(&mut self, kind: u16, value: &str) -> &mut Self {
        self.bytes(kind, &[value.as_bytes(), &[0]].concat())
    }

    /// Appends a number in network byte order, as nf_tables expects.
    pub(crate) fn number(&mut self, kind: u16, value: u32) -> &mut Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(crate) fn nest(&mut self, kind: u16, fill: impl FnOnce(&mut Self)) -> &mut Self {
        let mut inner = Self::default();
        fill(&mut inner);
        self.nested(kind, &inner.0)
    }

    /// Appends a value in the nested form that nf_tables uses for keys and constants (`NFTA_DATA_VALUE`).
    pub(crate) fn data(&mut self, kind: u16, value: &[u8]) -> &mut Self {
        self.nest(kind, |data| {
            data.bytes(1, value);
        })
    }

    /// Appends already encoded attributes as a nested attribute.
    pub(crate) fn nested(&mut self, kind: u16, attributes: &[u8]) -> &mut Self {
        self.bytes(kind | NESTED, attributes)
    }
}

/// A builder for the messages of one nf_tables transaction.
#[derive(Debug)]
pub(crate) struct Batch {
    bytes: Vec<u8>,
    sequence: u32,
    last_message_offset: Option<usize>,
    /// The protocol family of the affected tables.
    family: u8,
}

impl Batch {
    pub(crate) fn new(family: u8) -> Self {
        let mut batch = Self { bytes: Vec::new(), sequence: 0, last_message_offset: None, family };
        batch.header(BATCH_BEGIN, REQUEST, 0, SUBSYSTEM, &[]);
        batch
    }

    /// Creates an object unless it exists.
    pub(crate) fn create(&mut self, kind: Kind, fill: impl FnOnce(&mut Attributes)) {
        self.message(kind, CREATE, fill);
    }

    /// Adds a rule at its chain's end.
    pub(crate) fn append(&mut self, kind: Kind, fill: impl FnOnce(&mut Attributes)) {
        self.message(kind, CREATE | APPEND, fill);
    }

    /// Deletes an object, which must exist.
    pub(crate) fn delete(&mut self, kind: Kind, fill: impl FnOnce(&mut Attributes)) {
        self.message(kind, 0, fill);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.last_message_offset.is_none()
    }

    /// Returns the encoded batch and the sequence number of its last message, the only one acknowledged on success.
    pub(crate) fn finish(mut self) -> (Vec<u8>, u32) {
        let last_sequence = self.sequence;
        if let Some(flags) =
            self.last_message_offset.and_then(|offset| self.bytes.get_mut(offset + 6..offset + 8))
        {
            flags.copy_from_slice(&(u16::from_ne_bytes([flags[0], flags[1]]) | ACK).to_ne_bytes());
        }
        self.header(BATCH_END, REQUEST, 0, SUBSYSTEM, &[]);
        (self.bytes, last_sequence)
    }

    fn message(&mut self, kind: Kind, flags: u16, fill: impl FnOnce(&mut Attributes)) {
        let mut attributes = Attributes::default();
        fill(&mut attributes);
        self.last_message_offset = Some(self.bytes.len());
        self.header((SUBSYSTEM << 8) | kind as u16, REQUEST | flags, self.family, 0, &attributes.0);
    }

    fn header(&mut self, kind: u16, flags: u16, family: u8, resource: u16, attributes: &[u8]) {
        self.sequence += 1;
        write(&mut self.bytes, kind, flags, self.sequence, (family, resource), attributes);
    }
}

/// Builds a dump request for all objects of a kind.
pub(crate) fn dump(family: u8, kind: Kind, fill: impl FnOnce(&mut Attributes)) -> Vec<u8> {
    request(family, (SUBSYSTEM << 8) | kind as u16, DUMP, fill)
}

/// Builds a request outside a transaction. The high byte of `kind` is the netfilter subsystem.
pub(crate) fn request(
    family: u8,
    kind: u16,
    flags: u16,
    fill: impl FnOnce(&mut Attributes),
) -> Vec<u8> {
    let mut attributes = Attributes::default();
    fill(&mut attributes);
    let mut bytes = Vec::new();
    write(&mut bytes, kind, REQUEST | flags, 1, (family, 0), &attributes.0);
    bytes
}

fn write(
    bytes: &mut Vec<u8>,
    kind: u16,
    flags: u16,
    sequence: u32,
    (family, resource): (u8, u16),
    attributes: &[u8],
) {
    // nlmsghdr (16 bytes), nfgenmsg (4 bytes), attributes. No message here reaches 4 GiB.
    let length = u32::try_from(20 + attributes.len()).unwrap_or(u32::MAX);
    bytes.extend_from_slice(&length.to_ne_bytes());
    bytes.extend_from_slice(&kind.to_ne_bytes());
    bytes.extend_from_slice(&flags.to_ne_bytes());
    bytes.extend_from_slice(&sequence.to_ne_bytes());
    bytes.extend_from_slice(&0u32.to_ne_bytes());
    bytes.extend_from_slice(&[family, 0]);
    bytes.extend_from_slice(&resource.to_be_bytes());
    bytes.extend_from_slice(attributes);
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReceivedMessage<'a> {
    pub(crate) kind: u16,
    pub(crate) sequence: u32,
    /// The bytes after the nlmsghdr.
    pub(crate) payload: &'a [u8],
}

impl ReceivedMessage<'_> {
    /// The status of an `NLMSG_ERROR` message: a negative errno, or 0 for an acknowledgement. The kernel always sends
    /// one.
    pub(crate) fn error_code(&self) -> i32 {
        self.payload.first_chunk().copied().map_or(0, i32::from_ne_bytes)
    }
}

/// Iterates over the messages of a datagram, stopping at the first malformed one.
pub(crate) fn received(mut bytes: &[u8]) -> impl Iterator<Item = ReceivedMessage<'_>> {
    std::iter::from_fn(move || {
        let length = usize::try_from(u32::from_ne_bytes(*bytes.first_chunk()?)).ok()?;
        let message = bytes.get(..length).filter(|message| message.len() >= 16)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(ReceivedMessage {
            kind: u16::from_ne_bytes(message[4..6].try_into().ok()?),
            sequence: u32::from_ne_bytes(message[8..12].try_into().ok()?),
            payload: &message[16..],
        })
    })
}

/// Iterates over the type and payload of each netlink attribute in `bytes`. Flag bits are removed from the type.
pub(crate) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(*bytes.first_chunk()?));
        let attribute = bytes.get(..length).filter(|attribute| attribute.len() >= 4)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        let kind = u16::from_ne_bytes(attribute[2..4].try_into().ok()?) & 0x3fff;
        Some((kind, &attribute[4..]))
    })
}

/// Returns the payload of the first attribute of type `kind`.
pub(crate) fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(attribute_kind, _)| *attribute_kind == kind).map(|(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_round_trips() {
        let mut batch = Batch::new(FAMILY_IPV4);
        batch.create(Kind::NewTable, |it| {
            it.string(1, "podium").nest(2, |it| {
                it.number(7, 0x0102_0304);
            });
        });
        let (bytes, answered) = batch.finish();
        let messages: Vec<_> = received(&bytes).collect();
        assert_eq!(messages.len(), 3);
        assert_eq!((messages[1].kind, messages[1].sequence), (0x0a00, answered));
        let body = &messages[1].payload[4..];
        assert_eq!(attribute(body, 1), Some(&b"podium\0"[..]));
        let nest = attribute(body, 2).expect("the nest");
        assert_eq!(attribute(nest, 7), Some(&[1, 2, 3, 4][..]));
    }

    proptest::proptest! {
        #[test]
        fn parser_never_panics(bytes in proptest::collection::vec(0u8.., 0..100)) {
            for message in received(&bytes) {
                let _ = attributes(message.payload).count();
            }
            let _ = attributes(&bytes).count();
        }
    }
}
