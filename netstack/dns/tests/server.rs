//! DNS server tests over real sockets, with a resolver like a pod's.

#[path = "server/upstreams.rs"]
mod upstreams;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use hickory_resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_resolver::proto::op::ResponseCode;
use hickory_resolver::proto::rr::RecordType;
use hickory_resolver::{Resolver, TokioResolver};
use podium_dns::{DnsResolver, Server, Service, ServiceKind, Upstreams, Zone};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

fn zone(domain: &str, services: &[(&str, ServiceKind)]) -> DnsResolver {
    let mut zone = Zone::new(domain, &[]);
    for (name, kind) in services {
        let service = Service {
            namespace: "default".to_owned(),
            name: (*name).to_owned(),
            kind: kind.clone(),
            ports: Vec::new(),
            backends: Vec::new(),
        };
        zone.replace(service);
    }
    zone.set_synced();
    DnsResolver::new(zone, Arc::default())
}

fn cluster(last: u8) -> ServiceKind {
    ServiceKind::Cluster(vec![IpAddr::from([10, 96, 0, last])])
}

/// Starts a server on a free port and returns its address.
async fn start(resolver: DnsResolver) -> SocketAddr {
    // The same number must be free for UDP and TCP.
    for _ in 0..50 {
        let probe = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
        let address = probe.local_addr().expect("its address");
        drop(probe);
        if let Ok(server) = Server::bind(&[address], resolver.clone()).await {
            tokio::spawn(server.run());
            return address;
        }
    }
    panic!("no port is free for UDP and TCP");
}

fn resolver(server: SocketAddr, tcp: bool) -> TokioResolver {
    let mut connection = if tcp { ConnectionConfig::tcp() } else { ConnectionConfig::udp() };
    connection.port = server.port();
    let server = NameServerConfig::new(server.ip(), true, vec![connection]);
    let config = ResolverConfig::from_name_servers(vec![server]);
    let mut builder = Resolver::builder_with_config(config, TokioRuntimeProvider::default());
    builder.options_mut().cache_size = 0;
    builder.build().expect("a resolver")
}

async fn addresses(resolver: &TokioResolver, name: &str) -> Result<Vec<IpAddr>, ResponseCode> {
    match resolver.lookup(name, RecordType::A).await {
        Ok(found) => {
            Ok(found.answers().iter().filter_map(|record| record.data.ip_addr()).collect())
        }
        Err(NetError::Dns(DnsError::NoRecordsFound(none))) => Err(none.response_code),
        Err(NetError::Dns(DnsError::ResponseCode(code))) => Err(code),
        Err(other) => panic!("{name}: {other}"),
    }
}

#[tokio::test]
async fn services_resolve_over_udp_and_tcp_and_update_immediately() {
    let zone = zone("cluster.local", &[("redis", cluster(7))]);
    let server = start(zone.clone()).await;
    for tcp in [false, true] {
        let resolver = resolver(server, tcp);
        let name = "redis.default.svc.cluster.local.";
        assert_eq!(addresses(&resolver, name).await, Ok(vec![IpAddr::from([10, 96, 0, 7])]));
        let gone = addresses(&resolver, "nobody.default.svc.cluster.local.").await;
        assert_eq!(gone, Err(ResponseCode::NXDomain));
    }
    zone.zone().remove("default", "redis");
    let gone = addresses(&resolver(server, false), "redis.default.svc.cluster.local.").await;
    assert_eq!(gone, Err(ResponseCode::NXDomain));
}

#[tokio::test]
async fn external_names_and_cname_targets_are_forwarded() {
    let upstream = start(zone("example.org", &[("www", cluster(9))])).await;
    let external = ServiceKind::External("www.default.svc.example.org".to_owned());
    let names = zone("cluster.local", &[("out", external)]);
    names.forward_to(&Upstreams { machine: vec![upstream], ..Upstreams::default() });
    let server = start(names).await;
    let resolver = resolver(server, false);
    let found = Ok(vec![IpAddr::from([10, 96, 0, 9])]);
    assert_eq!(addresses(&resolver, "www.default.svc.example.org.").await, found);
    assert_eq!(addresses(&resolver, "out.default.svc.cluster.local.").await, found);
    let gone = addresses(&resolver, "nobody.default.svc.example.org.").await;
    assert_eq!(gone, Err(ResponseCode::NXDomain));
}

#[tokio::test]
async fn external_names_are_refused_without_upstream() {
    let server = start(zone("cluster.local", &[])).await;
    assert_eq!(
        addresses(&resolver(server, false), "example.org.").await,
        Err(ResponseCode::Refused)
    );
}

#[tokio::test]
async fn bind_error_names_the_address() {
    let elsewhere = SocketAddr::from(([192, 0, 2, 1], 53));
    let error = Server::bind(&[elsewhere], zone("cluster.local", &[])).await.err();
    assert_eq!(error.expect("no server").to_string(), "bind the DNS server to 192.0.2.1:53");
}

/// Sends a query over TCP. Returns `None` if the server closed the connection.
async fn query(stream: &mut TcpStream, name: &str) -> Option<Vec<u8>> {
    let mut question = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        question.push(label.len() as u8);
        question.extend_from_slice(label.as_bytes());
    }
    question.extend_from_slice(&[0, 0, 1, 0, 1]);
    let framed = [&(question.len() as u16).to_be_bytes(), question.as_slice()].concat();
    stream.write_all(&framed).await.ok()?;
    let mut answer = vec![0; usize::from(stream.read_u16().await.ok()?)];
    stream.read_exact(&mut answer).await.ok()?;
    Some(answer)
}

#[tokio::test]
async fn idle_connections_do_not_block_new_clients() {
    let server = start(zone("cluster.local", &[("redis", cluster(7))])).await;
    let connect = async |from: [u8; 4]| {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(SocketAddr::from((from, 0))).expect("an address");
        socket.connect(server).await.expect("a connection")
    };
    let name = "redis.default.svc.cluster.local";
    let mut silent = Vec::new();
    for number in 0..300_u16 {
        silent.push(connect([127, 0, 2, (number / 10) as u8 + 1]).await);
    }
    let mut honest = connect([127, 0, 3, 1]).await;
    let answer = query(&mut honest, name).await.expect("an answer");
    assert!(answer.ends_with(&[10, 96, 0, 7]), "{answer:?}");
    assert_eq!(query(&mut silent[0], name).await, None, "the oldest has made room");
    assert!(query(&mut honest, name).await.is_some(), "one that asks more keeps its connection");
}
