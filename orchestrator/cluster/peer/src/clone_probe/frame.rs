//! The Ethernet frames by which two machines with one key and one IP address find each other, which they cannot do over
//! IP.
//!
//! After the Ethernet header come the kind (1 byte), the prober's nonce (16), its uptime in seconds (4, big-endian),
//! and an HMAC-SHA256 of those and the IP address.

use std::net::IpAddr;

use ring::hmac;

use crate::NodeKey;

/// Local Experimental EtherType 1 (IEEE 802).
pub const ETHER_TYPE: u16 = 0x88b5;
const HEADER_BYTES: usize = 14;
const BODY_BYTES: usize = 21;
const TAG_BYTES: usize = 32;
/// Uptimes that differ by no more than this count as equal, because each machine reads its own later than the other's.
const UPTIME_MARGIN_SECONDS: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A probe from a machine that is out of service until it has the result.
    Waiting = 0,
    /// A probe from a machine that has just entered service.
    Started = 1,
    /// Tells the prober with this nonce that it must stop.
    Answer = 2,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message {
    pub kind: Kind,
    /// Identifies the probing process.
    pub nonce: [u8; 16],
    pub uptime_seconds: u32,
}

impl Message {
    /// Returns a broadcast frame from the NIC `source`, which has this IP address.
    #[must_use]
    pub fn encode(&self, key: &NodeKey, address: IpAddr, source: [u8; 6]) -> Vec<u8> {
        let body =
            [&[self.kind as u8], &self.nonce[..], &self.uptime_seconds.to_be_bytes()].concat();
        let tag = hmac::sign(&key.clone_secret, &append_address(&body, address));
        [&[0xff; 6], &source, &ETHER_TYPE.to_be_bytes()[..], &body, tag.as_ref()].concat()
    }

    /// Returns `None` unless the frame is from a machine with this key and address.
    #[must_use]
    pub fn decode(frame: &[u8], key: &NodeKey, address: IpAddr) -> Option<Self> {
        let (body, rest) = frame.get(HEADER_BYTES..)?.split_at_checked(BODY_BYTES)?;
        let tag = rest.get(..TAG_BYTES)?;
        hmac::verify(&key.clone_secret, &append_address(body, address), tag).ok()?;
        let (kind, fields) = body.split_first()?;
        let (nonce, uptime) = fields.split_first_chunk()?;
        let kinds = [Kind::Waiting, Kind::Started, Kind::Answer];
        Some(Self {
            kind: kinds.into_iter().find(|candidate| *candidate as u8 == *kind)?,
            nonce: *nonce,
            uptime_seconds: u32::from_be_bytes(uptime.try_into().ok()?),
        })
    }

    /// Decides whether a machine in service, whose own probe would be `self`, tells the sender of `probe` to stop.
    #[must_use]
    pub fn outranks(&self, probe: &Self) -> bool {
        let is_tie = self.uptime_seconds.abs_diff(probe.uptime_seconds) <= UPTIME_MARGIN_SECONDS;
        match probe.kind {
            _ if probe.nonce == self.nonce => false,
            Kind::Answer => false,
            Kind::Waiting => true,
            Kind::Started if is_tie => self.nonce < probe.nonce,
            Kind::Started => self.uptime_seconds > probe.uptime_seconds,
        }
    }
}

fn append_address(body: &[u8], address: IpAddr) -> Vec<u8> {
    [body, address.to_string().as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn started(nonce: u8, uptime_seconds: u32) -> Message {
        Message { kind: Kind::Started, nonce: [nonce; 16], uptime_seconds }
    }

    #[test]
    fn frame_is_accepted_only_with_the_same_key_and_address() {
        let [key, other] =
            [(); 2].map(|()| NodeKey::from_pkcs8(&NodeKey::generate().unwrap()).unwrap());
        let address = IpAddr::from([192, 0, 2, 1]);
        let frame = started(1, 0x0102).encode(&key, address, [2; 6]);
        let expected =
            [&[0xff; 6][..], &[2; 6], &[0x88, 0xb5, 1], &[1; 16], &[0, 0, 1, 2]].concat();
        assert_eq!(frame[..35], expected);
        assert_eq!(Message::decode(&frame, &key, address), Some(started(1, 0x0102)));
        assert_eq!(Message::decode(&frame, &other, address), None);
        assert_eq!(Message::decode(&frame, &key, [192, 0, 2, 2].into()), None);
        assert!(
            (0..frame.len()).all(|end| Message::decode(&frame[..end], &key, address).is_none())
        );
    }

    #[test]
    fn exactly_one_of_two_started_machines_stays() {
        for uptime in 0..10 {
            let (one, other) = (started(1, uptime), started(2, 5));
            assert_ne!(one.outranks(&other), other.outranks(&one), "{uptime}");
            assert!(!one.outranks(&one));
        }
        assert!(started(2, 60).outranks(&started(1, 5)));
        assert!(started(2, 5).outranks(&Message { kind: Kind::Waiting, ..started(1, 60) }));
    }

    /// A P-256 key in PKCS#8 that only this test uses.
    const FIXTURE_KEY: &str = "\
        308187020100301306072a8648ce3d020106082a8648ce3d030107046d306b02010104205cf3173e7ebfcd83edf9\
        d35afa77dd881d55eaed1ca629915793c543188ce7daa144034200041d7ddc6a886622ad8f740de91e0a98e7a09d\
        ef1acf84fa2cbf40dbfe5167462eb39aee5528dca785636614731085f78d068014cf9630f899057a273d9975b237";

    #[test]
    fn clone_probe_format_matches_its_fixtures() {
        let key = NodeKey::from_pkcs8(&hex::decode(FIXTURE_KEY).unwrap()).unwrap();
        let encode = |kind, address: &str| {
            let message = Message { kind, ..started(1, 0x0102) };
            message.encode(&key, address.parse().unwrap(), [2; 6])
        };
        podium_formats::Format::new("clone-probe", 1)
            .bytes("waiting", encode(Kind::Waiting, "192.0.2.1"))
            .bytes("started", encode(Kind::Started, "192.0.2.1"))
            .bytes("answer", encode(Kind::Answer, "2001:db8::1"))
            .check();
    }
}
