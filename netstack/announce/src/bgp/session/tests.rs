use proptest::prelude::*;

use super::*;
use crate::bgp::PathAttributes;

const fn second(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn peer(address: &str, asn: u32) -> Peer {
    let (address, id) = ((ip(address), 179).into(), Ipv4Addr::new(192, 0, 2, 10));
    Peer { address, asn, local_asn: 4_200_000_000, id, hold_seconds: 9 }
}

/// The router's OPEN and KEEPALIVE messages.
fn handshake(peer: Peer, hold_seconds: u16) -> Vec<u8> {
    let router = Peer { local_asn: peer.asn, hold_seconds, ..peer };
    [message::open(&router), message::keepalive()].concat()
}

fn established(peer: Peer, next_hop: &str) -> Session {
    let mut session = Session::new(peer, ip(next_hop), second(0));
    assert_eq!(session.receive(&handshake(peer, 90), second(0)), Ok(()));
    assert!(session.is_established());
    session.take_output();
    session
}

/// Takes the session's output as hexadecimal messages without marker and length.
fn sent_messages(session: &mut Session) -> Vec<String> {
    let (bytes, mut messages) = (session.take_output(), Vec::new());
    let mut rest = bytes.as_slice();
    while let Some((_, length)) = message::read(rest).expect("a message") {
        messages.push(rest[18..length].iter().map(|byte| format!("{byte:02x}")).collect());
        rest = &rest[length..];
    }
    messages
}

fn hex(spaced: &str) -> String {
    spaced.replace(' ', "")
}

#[test]
fn four_byte_asn_is_sent_as_capability() {
    let mut session = Session::new(peer("192.0.2.1", 64512), ip("192.0.2.10"), second(0));
    let open = "01 04 5ba0 0009 c000020a 0e 020c 0104 00010001 4104 fa56ea00";
    assert_eq!(sent_messages(&mut session), [hex(open)]);
}

#[test]
fn routes_of_session_family_are_advertised_once_and_withdrawn() {
    let mut session = established(peer("192.0.2.1", 64512), "192.0.2.10");
    let path = PathAttributes { communities: vec![0xfc00_0064], last_resort: false };
    let mut routes = Routes::from([(ip("198.51.100.7"), path.clone()), (ip("fd00::7"), path)]);
    let mut notification = |routes: &Routes| {
        assert_eq!(session.advance(routes, second(1)), Ok(()));
        sent_messages(&mut session)
    };
    let reach =
        "02 0000 001b 40010100 400206 0201fa56ea00 400304c000020a c00804fc000064 20c6336407";
    assert_eq!(notification(&routes), [hex(reach)]);
    assert_eq!(notification(&routes), [""; 0]);
    routes.values_mut().for_each(|path| path.last_resort = true);
    assert!(notification(&routes)[0].contains(&format!("0204{}", "fa56ea00".repeat(4))));
    assert_eq!(notification(&Routes::new()), [hex("02 0005 20c6336407 0000")]);
}

#[test]
fn ibgp_route_has_local_pref_and_empty_as_path() {
    let mut session = established(peer("fd00::1", 4_200_000_000), "fd00::a");
    let routes = Routes::from([(ip("fd01::7"), PathAttributes::default())]);
    let (hop, host) = (format!("fd00{:028x}", 10), format!("80fd01{:028x}", 7));
    assert_eq!(session.advance(&routes, second(1)), Ok(()));
    assert_eq!(session.advance(&Routes::new(), second(1)), Ok(()));
    let reach =
        format!("02 0000 0037 800e26 000201 10{hop} 00 {host} 40010100 400200 40050400000064");
    let withdrawal = format!("02 0000 0017 800f14 000201 {host}");
    assert_eq!(sent_messages(&mut session), [hex(&reach), hex(&withdrawal)]);
}

#[test]
fn keepalives_use_the_shorter_hold_time() {
    let peer = peer("192.0.2.1", 64512);
    let mut session = Session::new(peer, ip("192.0.2.10"), second(0));
    assert_eq!(session.receive(&handshake(peer, 3), second(0)), Ok(()));
    session.take_output();
    assert_eq!(session.next_wake(), Some(second(1)));
    assert_eq!(session.advance(&Routes::new(), second(1)), Ok(()));
    assert_eq!(sent_messages(&mut session), ["04"]);
    assert_eq!(session.receive(&message::keepalive(), second(2)), Ok(()));
    assert_eq!(session.advance(&Routes::new(), second(4)), Ok(()));
    assert_eq!(session.advance(&Routes::new(), second(5)), Err(CloseReason::HoldTimerExpired));
    assert_eq!(sent_messages(&mut session), ["04", "030400"]);
}

#[test]
fn incompatible_router_receives_a_notification() {
    let ours = peer("192.0.2.1", 64512);
    let family = CloseReason::MissingCapability("routes of the session's IP family");
    for (bytes, reason, notification) in [
        (handshake(Peer { asn: 7, ..ours }, 9), CloseReason::BadPeerAs(7), Some("030202")),
        (handshake(ours, 2), CloseReason::Malformed([2, 6]), Some("030206")),
        (handshake(peer("fd00::1", 64512), 9), family, Some("030207")),
        (message::keepalive(), CloseReason::Malformed([5, 1]), Some("030501")),
        (b"HTTP/1.1 400 Bad Request".to_vec(), CloseReason::Malformed([1, 1]), Some("030101")),
        (message::notification([2, 2]), CloseReason::Notification([2, 2]), None),
    ] {
        let mut session = Session::new(ours, ip("192.0.2.10"), second(0));
        session.take_output();
        assert_eq!(session.receive(&bytes, second(0)), Err(reason));
        assert_eq!(sent_messages(&mut session), Vec::from_iter(notification));
    }
}

proptest! {
    #[test]
    fn parsing_is_independent_of_read_boundaries(piece in 1..70_usize) {
        let peer = peer("192.0.2.1", 64512);
        let mut session = Session::new(peer, ip("192.0.2.10"), second(0));
        for bytes in [handshake(peer, 9), message::withdraw(ip("10.0.0.1"))].concat().chunks(piece) {
            prop_assert_eq!(session.receive(bytes, second(0)), Ok(()));
        }
        prop_assert!(session.is_established() && session.input.is_empty());
    }
}
