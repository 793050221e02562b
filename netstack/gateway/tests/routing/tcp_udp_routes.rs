//! TCPRoute and UDPRoute tests.

use serde_json::json;
use tokio::net::UdpSocket;

use crate::cluster::key;
use crate::fixture::{Fixture, conditions, with_timeout};

#[tokio::test]
async fn oldest_tcp_route_receives_unmodified_connections() {
    let mut rig = Fixture::new().await;
    rig.gateway("gate", "{name: tcp, port: 9300, protocol: TCP}");
    rig.route("TCPRoute", "older", "", "rules: [{=> v1}]");
    rig.route("TCPRoute", "newer", "", "rules: [{=> v2}]");
    assert_eq!(rig.route_conditions("TCPRoute", "newer"), "fine");
    let text = rig.ask("http://a.org:9300//x").await.expect("a response").text;
    assert_eq!(text, "GET //x HTTP/1.1\nhost: a.org:9300\n\n");
    rig.expect("http://a.org:9300/ -> v1").await;
    rig.delete("TCPRoute", "older");
    rig.expect("http://a.org:9300/ -> v2").await;
    rig.delete("Service", "v2");
    rig.expect("http://a.org:9300/ -> nobody").await;
}

#[tokio::test]
async fn oldest_gateway_owns_a_tcp_port_but_not_the_udp_port() {
    let mut rig = Fixture::new().await;
    rig.gateway("other/first", "{name: tcp, port: 9300, protocol: TCP}");
    rig.gateway(
        "gate",
        "{name: tcp, port: 9300, protocol: TCP}, {name: udp, port: 9300, protocol: UDP}",
    );
    rig.route("TCPRoute", "route", "", "rules: [{=> v1}]");
    assert_eq!(conditions(&rig.status("Gateway", "other/first")["listeners"][0]), "fine");
    assert_eq!(rig.listener(0), "Accepted:PortUnavailable Programmed:Invalid");
    assert_eq!(rig.listener(1), "fine");
    assert!(rig.proxy.is_unused());
}

/// Points the Service `v1` at a new UDP socket.
async fn udp_endpoint(rig: &mut Fixture) -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    let port = socket.local_addr().expect("an address").port();
    let slice = json!({"ports": [{"port": port}], "endpoints": [{"addresses": ["127.0.0.1"]}]});
    rig.objects.put(key("EndpointSlice", "v1"), slice);
    rig.apply("Service", "v1", "{spec: {ports: [{port: 8080, protocol: UDP}]}}");
    socket
}

#[tokio::test]
async fn udp_session_lasts_until_its_endpoint_is_removed() {
    let mut rig = Fixture::new().await;
    rig.gateway("gate", "{name: udp, port: 5300, protocol: UDP}");
    rig.route("UDPRoute", "route", "", "rules: [{=> v1}]");
    assert_eq!(rig.route_conditions("UDPRoute", "route"), "ResolvedRefs:BackendNotFound");
    let client = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
    client.connect((rig.address, 5300)).await.expect("connected");
    let exchange = async |endpoint: &UdpSocket, length: usize| {
        let (datagram, mut buffer) = (vec![7; length], vec![0; 65_536]);
        client.send(&datagram).await.expect("sent");
        let (received, session) =
            with_timeout(endpoint.recv_from(&mut buffer)).await.expect("a datagram");
        endpoint.send_to(&buffer[..received], session).await.expect("sent");
        let received = with_timeout(client.recv(&mut buffer)).await.expect("a reply");
        assert_eq!(buffer[..received], datagram);
        session
    };
    let first = udp_endpoint(&mut rig).await;
    let session = exchange(&first, 60_000).await;
    rig.settle();
    assert_eq!(exchange(&first, 0).await, session);
    assert_ne!(exchange(&udp_endpoint(&mut rig).await, 1).await, session);
}
