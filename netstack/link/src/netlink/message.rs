//! The rtnetlink messages that the client sends and receives. The codec of [`RouteNetlinkMessage`] would link that of
//! every other family, such as traffic control, into `init`.

use netlink_packet_core::{
    DecodeError, Emitable, NetlinkDeserializable, NetlinkHeader, NetlinkSerializable,
    Parseable as _,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::AddressMessage;
use netlink_packet_route::link::LinkMessage;
use netlink_packet_route::neighbour::NeighbourMessage;
use netlink_packet_route::route::RouteMessage;

const RTM_NEWLINK: u16 = 16;
const RTM_NEWADDR: u16 = 20;
const RTM_NEWROUTE: u16 = 24;
const RTM_NEWNEIGH: u16 = 28;

pub(super) struct Request<'a> {
    message_type: u16,
    body: &'a dyn Emitable,
}

impl<'a> Request<'a> {
    /// Returns `None` for a family that is not listed here.
    pub(super) fn new(message: &'a RouteNetlinkMessage) -> Option<Self> {
        use RouteNetlinkMessage as Message;
        let body: &dyn Emitable = match message {
            Message::NewLink(body)
            | Message::DelLink(body)
            | Message::GetLink(body)
            | Message::SetLink(body) => body,
            Message::NewAddress(body) | Message::DelAddress(body) | Message::GetAddress(body) => {
                body
            }
            Message::NewRoute(body) | Message::DelRoute(body) | Message::GetRoute(body) => body,
            Message::NewNeighbour(body)
            | Message::DelNeighbour(body)
            | Message::GetNeighbour(body) => body,
            Message::NewRule(body) | Message::DelRule(body) => body,
            _ => return None,
        };
        Some(Self { message_type: message.message_type(), body })
    }
}

impl NetlinkSerializable for Request<'_> {
    fn message_type(&self) -> u16 {
        self.message_type
    }

    fn buffer_len(&self) -> usize {
        self.body.buffer_len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        self.body.emit(buffer);
    }
}

/// `None` for a type that answers none of the requests.
pub(super) struct Reply(pub(super) Option<RouteNetlinkMessage>);

impl NetlinkDeserializable for Reply {
    type Error = DecodeError;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self(Some(match header.message_type {
            RTM_NEWLINK => RouteNetlinkMessage::NewLink(LinkMessage::parse(payload)?),
            RTM_NEWADDR => RouteNetlinkMessage::NewAddress(AddressMessage::parse(payload)?),
            RTM_NEWROUTE => RouteNetlinkMessage::NewRoute(RouteMessage::parse(payload)?),
            RTM_NEWNEIGH => RouteNetlinkMessage::NewNeighbour(NeighbourMessage::parse(payload)?),
            _ => return Ok(Self(None)),
        })))
    }
}
