//! The relay with hand-built frames and a simulated clock. Stand-ins keep all traffic on loopback.

use std::net::{TcpListener, UdpSocket};

use super::*;
use crate::gateway::MAC;

const DNS: &str = "10.77.0.1:53";
const REMOTE: &str = "203.0.113.7:7";
const TIMEOUT: Duration = Duration::from_secs(60);

fn relay(outbound: Outbound) -> Relay {
    let stand_ins = Some(outbound.stand_ins.clone().unwrap_or_default());
    let config = SwitchConfig {
        gateway: Ipv4Addr::new(10, 77, 0, 1),
        ports: Vec::new(),
        routing: crate::Routing { ipv6: true, ..Default::default() },
        outside: Vec::new(),
        names: Vec::new(),
        outbound: Some(Outbound { stand_ins, ..outbound }),
        seed: 1,
    };
    Relay::new(&config).expect("online")
}

fn relay_to(destination: &str, stand_in: SocketAddr) -> Relay {
    let stand_ins = Some([(destination.parse().expect("an address"), stand_in)].into());
    relay(Outbound { stand_ins, ..Outbound::default() })
}

fn server() -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("bind");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let address = socket.local_addr().expect("bound");
    (socket, address)
}

/// A packet whose replies are frames from a VM's `port` to `destination`.
fn towards(destination: &str, port: u16) -> Packet {
    Packet {
        protocol: IpProtocol::Udp,
        source: destination.parse().expect("an address"),
        destination: SocketAddrV4::new(Ipv4Addr::new(10, 77, 0, 10), port),
        previous_hop: MAC,
        frame: Vec::new(),
    }
}

fn send(relay: &mut Relay, frames: Vec<Vec<u8>>) {
    for frame in frames {
        relay.receive(Instant::ZERO, &frame, true);
    }
}

fn replies(relay: &mut Relay) -> Vec<Vec<u8>> {
    let (started, mut frames) = (std::time::Instant::now(), Vec::new());
    while frames.is_empty() {
        assert!(started.elapsed() < TIMEOUT, "no reply");
        relay.turn(Instant::ZERO, &mut frames);
        std::thread::yield_now();
    }
    frames
}

fn datagram(relay: &mut Relay) -> Vec<u8> {
    let (frames, mut reassembly) = (replies(relay), Reassembly::default());
    assert!(frames.iter().all(|frame| frame.len() <= 1514));
    frames.iter().find_map(|it| reassembly.receive(it)).expect("a datagram").udp_payload().to_vec()
}

#[test]
fn udp_carries_datagrams_of_any_size_and_expires_when_idle() {
    let (server, address) = server();
    let mut relay = relay_to(REMOTE, address);
    for length in [0, 1472, 1473, packet::UDP_PAYLOAD_BYTES_MAX] {
        let sent: Vec<u8> = (0..length).map(|index| (index % 251) as u8).collect();
        send(&mut relay, towards(REMOTE, 4000).udp_reply(&sent));
        let mut buffer = vec![0; 1 << 16];
        let (received, client) = server.recv_from(&mut buffer).expect("a datagram");
        server.send_to(&buffer[..received], client).expect("echo");
        assert!(datagram(&mut relay) == sent, "{length} bytes");
    }
    assert_eq!(relay.idle_for(Instant::from_secs(119)), Some(Duration::from_secs(1)));
    relay.turn(Instant::from_secs(120), &mut Vec::new());
    assert_eq!(relay.interests().count(), 0);
}

#[test]
fn udp_flows_are_bounded() {
    let (_server, address) = server();
    let mut relay = relay_to(REMOTE, address);
    for port in (4000..).take(UDP_FLOWS_MAX + 9) {
        send(&mut relay, towards(REMOTE, port).udp_reply(b""));
    }
    assert_eq!(relay.interests().count(), UDP_FLOWS_MAX);
}

#[test]
fn metadata_flows_are_rejected_without_opening_a_socket() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let metadata = "169.254.169.254:80";
    let mut relay = relay_to(metadata, listener.local_addr().expect("bound"));
    let syn = [15, 160, 0, 80, 0, 0, 0, 1, 0, 0, 0, 0, 0x50, 0x02, 255, 255, 0, 0, 0, 0];
    send(&mut relay, towards(metadata, 4000).reply(IpProtocol::Tcp, &syn));
    send(&mut relay, towards(metadata, 4000).udp_reply(b"hello"));
    assert_eq!(relay.interests().count(), 0);
    let frames = replies(&mut relay);
    assert_eq!(frames[0][34 + 13], 0x14, "RST and ACK");
    assert_eq!(frames[1][34..36], [3, 3], "ICMP port unreachable");
}

#[test]
fn dns_fails_over_past_silent_and_failing_servers() {
    let [silent, failing, working] = [server(), server(), server()];
    let nameservers = vec![failing.1, silent.1, working.1];
    let mut relay = relay(Outbound { nameservers, ..Outbound::default() });
    let query = dns::tests::query("example.test", dns::TYPE_A);
    send(&mut relay, towards(DNS, 4000).udp_reply(&query));
    let response = |code| dns::response(&query, code, &[]).expect("a query");
    for (socket, code) in [(failing.0, dns::REFUSED), (working.0, dns::NO_SUCH_NAME)] {
        let (_, client) = socket.recv_from(&mut [0; 512]).expect("a query");
        socket.send_to(&response(code), client).expect("send");
    }
    assert_eq!(datagram(&mut relay), response(dns::NO_SUCH_NAME));
    assert_eq!(relay.interests().count(), 0);
}

#[test]
fn dns_answers_host_resolved_names_and_aaaa_without_the_upstream() {
    let (_silent, address) = server();
    // getaddrinfo resolves a literal without any traffic.
    let host_resolved = vec!["127.0.0.1".to_owned()];
    let mut relay = relay(Outbound { nameservers: vec![address], host_resolved, stand_ins: None });
    for (name, kind, addresses) in
        [("127.0.0.1", dns::TYPE_A, &[HOST_ADDRESS][..]), ("example.test", dns::TYPE_AAAA, &[])]
    {
        let query = dns::tests::query(name, kind);
        send(&mut relay, towards(DNS, 4000).udp_reply(&query));
        assert_eq!(Some(datagram(&mut relay)), dns::response(&query, dns::NO_ERROR, addresses));
    }
}

proptest::proptest! {
    #[test]
    fn corrupt_frames_open_nothing(
        is_tcp: bool,
        changes in proptest::collection::vec((14..54_usize, 0_u8..), 0..6),
    ) {
        let mut frame = towards(REMOTE, 4000).udp_reply(&[0x52; 12]).remove(0);
        frame[23] = if is_tcp { 6 } else { 17 };
        for (index, byte) in changes {
            frame[index] = byte;
        }
        let mut relay = relay(Outbound::default());
        relay.receive(Instant::ZERO, &frame, false);
        assert_eq!(relay.interests().count(), 0);
    }
}
