//! BGP message encoding and decoding (RFC 4271, section 4).

use std::net::IpAddr;

use super::{PathAttributes, Peer};

const MARKER: [u8; 16] = [0xff; 16];
const HEADER_BYTES: usize = 19;
const MESSAGE_BYTES_MAX: usize = 4096;
const VERSION: u8 = 4;
/// The placeholder for a 4-byte ASN in the 2-byte field.
const AS_TRANS: u16 = 23_456;
const UNICAST: u8 = 1;

const OPEN: u8 = 1;
const UPDATE: u8 = 2;
const NOTIFICATION: u8 = 3;
const KEEPALIVE: u8 = 4;
const ROUTE_REFRESH: u8 = 5;

const CAPABILITIES: u8 = 2;
const MULTIPROTOCOL: u8 = 1;
const FOUR_BYTE_ASN: u8 = 65;

/// The flags and type codes of BGP path attributes.
mod attribute {
    pub(super) const ORIGIN: [u8; 2] = [0x40, 1];
    pub(super) const AS_PATH: [u8; 2] = [0x40, 2];
    pub(super) const NEXT_HOP: [u8; 2] = [0x40, 3];
    pub(super) const LOCAL_PREF: [u8; 2] = [0x40, 5];
    pub(super) const COMMUNITIES: [u8; 2] = [0xc0, 8];
    pub(super) const MP_REACH: [u8; 2] = [0x80, 14];
    pub(super) const MP_UNREACH: [u8; 2] = [0x80, 15];
    pub(super) const EXTENDED_LENGTH: u8 = 0x10;
}

/// A message received from the router.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PeerMessage {
    Open(Open),
    Keepalive,
    /// An UPDATE, or a ROUTE-REFRESH, which is accepted even though this speaker does not advertise that capability.
    Other,
    /// The error code and subcode.
    Notification([u8; 2]),
}

/// The router's OPEN message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Open {
    /// The router's ASN from its 4-byte ASN capability; `None` if the router lacks that capability.
    pub(super) asn: Option<u32>,
    pub(super) hold_seconds: u16,
    /// The router's address families: AFI and SAFI values, encoded as by [`family`].
    pub(super) families: Vec<[u8; 3]>,
}

/// The NOTIFICATION code and subcode that report a malformed message.
pub(super) type Malformed = [u8; 2];

// Error codes and subcodes (RFC 4271, section 4.5).
const NOT_SYNCHRONIZED: Malformed = [1, 1];
const BAD_MESSAGE_LENGTH: Malformed = [1, 2];
const BAD_MESSAGE_TYPE: Malformed = [1, 3];
const MALFORMED_OPEN: Malformed = [2, 0];
const UNSUPPORTED_VERSION: Malformed = [2, 1];

/// Parses the first message and returns it with its length, or `None` if it is incomplete.
pub(super) fn read(bytes: &[u8]) -> Result<Option<(PeerMessage, usize)>, Malformed> {
    let Some(&[ref marker @ .., high, low, kind]) = bytes.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    if *marker != MARKER {
        return Err(NOT_SYNCHRONIZED);
    }
    let length = usize::from(u16::from_be_bytes([high, low]));
    if !(HEADER_BYTES..=MESSAGE_BYTES_MAX).contains(&length) {
        return Err(BAD_MESSAGE_LENGTH);
    }
    let Some(body) = bytes.get(HEADER_BYTES..length) else { return Ok(None) };
    let message = match (kind, body) {
        (OPEN, [VERSION, rest @ ..]) => PeerMessage::Open(read_open(rest).ok_or(MALFORMED_OPEN)?),
        (OPEN, [_, ..]) => return Err(UNSUPPORTED_VERSION),
        (KEEPALIVE, []) => PeerMessage::Keepalive,
        (NOTIFICATION, &[code, subcode, ..]) => PeerMessage::Notification([code, subcode]),
        (UPDATE | ROUTE_REFRESH, _) => PeerMessage::Other,
        (OPEN | KEEPALIVE | NOTIFICATION, _) => return Err(BAD_MESSAGE_LENGTH),
        _ => return Err(BAD_MESSAGE_TYPE),
    };
    Ok(Some((message, length)))
}

fn read_open(body: &[u8]) -> Option<Open> {
    // After the version: a 2-byte ASN, the hold time, the BGP identifier and the length of the parameters.
    let (&[_, _, high, low, _, _, _, _, length], parameters) = body.split_first_chunk::<9>()?;
    let mut open = Open { hold_seconds: u16::from_be_bytes([high, low]), ..Open::default() };
    if parameters.len() != usize::from(length) {
        return None;
    }
    let parameters = read_options(parameters)?;
    for (_, capabilities) in parameters.into_iter().filter(|(kind, _)| *kind == CAPABILITIES) {
        for capability in read_options(capabilities)? {
            match capability {
                (MULTIPROTOCOL, &[high, low, _, kind]) => open.families.push([high, low, kind]),
                (FOUR_BYTE_ASN, asn) => open.asn = Some(u32::from_be_bytes(asn.try_into().ok()?)),
                _ => {}
            }
        }
    }
    Some(open)
}

/// Parses a list of type-length-value entries.
fn read_options(mut bytes: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let mut options = Vec::new();
    while !bytes.is_empty() {
        let (&[kind, length], rest) = bytes.split_first_chunk::<2>()?;
        let (value, rest) = rest.split_at_checked(length.into())?;
        options.push((kind, value));
        bytes = rest;
    }
    Some(options)
}

/// The AFI and SAFI for the IP family of `address`.
pub(super) fn family(address: IpAddr) -> [u8; 3] {
    [0, if address.is_ipv4() { 1 } else { 2 }, UNICAST]
}

pub(super) fn open(peer: &Peer) -> Vec<u8> {
    let [high, low, kind] = family(peer.address.ip());
    let two_byte_asn = u16::try_from(peer.local_asn).unwrap_or(AS_TRANS);
    let fixed =
        [&[VERSION][..], &two_byte_asn.to_be_bytes(), &peer.hold_seconds.to_be_bytes()].concat();
    let parameter = [14, CAPABILITIES, 12, MULTIPROTOCOL, 4, high, low, 0, kind, FOUR_BYTE_ASN, 4];
    frame_message(OPEN, &[&fixed, &peer.id.octets(), &parameter, &peer.local_asn.to_be_bytes()])
}

pub(super) fn keepalive() -> Vec<u8> {
    frame_message(KEEPALIVE, &[])
}

pub(super) fn notification(code: [u8; 2]) -> Vec<u8> {
    frame_message(NOTIFICATION, &[&code])
}

/// Builds an UPDATE that advertises `address` through `next_hop`, which must be of the same IP family. A route of last
/// resort gets a longer AS path for an external peer, and a lower local preference for an internal one.
pub(super) fn advertise(
    peer: &Peer,
    next_hop: IpAddr,
    address: IpAddr,
    path: &PathAttributes,
) -> Vec<u8> {
    let is_internal = peer.asn == peer.local_asn;
    let mut attributes = Vec::new();
    if address.is_ipv6() {
        // MP_REACH_NLRI must be the first attribute (RFC 7606, 5.1).
        let value = [&family(address)[..], &[16], &octets(next_hop), &[0], &prefix(address)];
        push_attribute(&mut attributes, attribute::MP_REACH, &value.concat());
    }
    push_attribute(&mut attributes, attribute::ORIGIN, &[0]);
    let hops: u8 = if path.last_resort { 4 } else { 1 };
    // Segment type 2 is AS_SEQUENCE.
    let sequence = [vec![2, hops], peer.local_asn.to_be_bytes().repeat(hops.into())].concat();
    push_attribute(&mut attributes, attribute::AS_PATH, if is_internal { &[] } else { &sequence });
    if address.is_ipv4() {
        push_attribute(&mut attributes, attribute::NEXT_HOP, &octets(next_hop));
    }
    if is_internal {
        let preference: u32 = if path.last_resort { 50 } else { 100 };
        push_attribute(&mut attributes, attribute::LOCAL_PREF, &preference.to_be_bytes());
    }
    if !path.communities.is_empty() {
        let communities: Vec<u8> =
            path.communities.iter().flat_map(|community| community.to_be_bytes()).collect();
        push_attribute(&mut attributes, attribute::COMMUNITIES, &communities);
    }
    // An IPv6 prefix is in MP_REACH_NLRI instead.
    let reachable = if address.is_ipv4() { prefix(address) } else { Vec::new() };
    update(&[], &attributes, &reachable)
}

pub(super) fn withdraw(address: IpAddr) -> Vec<u8> {
    if address.is_ipv4() {
        return update(&prefix(address), &[], &[]);
    }
    let mut attributes = Vec::new();
    push_attribute(
        &mut attributes,
        attribute::MP_UNREACH,
        &[&family(address)[..], &prefix(address)].concat(),
    );
    update(&[], &attributes, &[])
}

fn update(withdrawn: &[u8], attributes: &[u8], reachable: &[u8]) -> Vec<u8> {
    let lengths = [withdrawn.len(), attributes.len()].map(two_bytes);
    frame_message(UPDATE, &[&lengths[0], withdrawn, &lengths[1], attributes, reachable])
}

fn push_attribute(attributes: &mut Vec<u8>, [flags, kind]: [u8; 2], value: &[u8]) {
    match two_bytes(value.len()) {
        [0, length] => attributes.extend([flags, kind, length]),
        [high, low] => attributes.extend([flags | attribute::EXTENDED_LENGTH, kind, high, low]),
    }
    attributes.extend(value);
}

fn frame_message(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [&MARKER[..], &two_bytes(HEADER_BYTES + body.len()), &[kind], &body].concat()
}

fn two_bytes(length: usize) -> [u8; 2] {
    u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes()
}

/// Encodes a host prefix (/32 or /128).
fn prefix(address: IpAddr) -> Vec<u8> {
    [vec![if address.is_ipv4() { 32 } else { 128 }], octets(address)].concat()
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}
