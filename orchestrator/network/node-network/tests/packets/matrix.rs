//! Connectivity matrix for random NetworkPolicies. Every pod probes every other pod, an external host and a node, on
//! each port, protocol and IP family.
//!
//! Matrices run consecutively on the same nodes with fixed datagram ports, which also tests policy transitions and
//! flows that an earlier policy allowed.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use podium_network_policy::{ConnectionEnd, Policy, Protocol, evaluate};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto};
use serde_json::{Value, json};

use crate::lan::{EXTERNAL_HOST, Lan, both, listen, machine, send, senders};
use crate::model::{PORTS, PROTOCOLS, PolicyModel, namespace_of};
use crate::namespace::Namespace;

/// The number of random connectivity matrices tested in CI. Set `PODIUM_MATRICES` to test that many with other seeds.
const MATRICES: u64 = 12;
const CLIENT_PORT: u16 = 40_000;

/// A server address, an index into [`PROTOCOLS`], and a port.
type Target = (IpAddr, usize, u16);

/// A host that listens on all test ports and can send probes.
struct Host {
    addresses: [IpAddr; 2],
    streams: [TcpListener; 3],
    datagrams: [UdpSocket; 3],
    client: UdpSocket,
    /// One raw socket per IP family, since a kernel can filter SCTP without implementing it.
    sctp: [OwnedFd; 2],
}

impl Host {
    fn new(at: &Namespace, addresses: [IpAddr; 2]) -> Self {
        let stream = |port: u16| {
            let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).expect("listen");
            listener.set_nonblocking(true).expect("without waiting");
            listener
        };
        let (streams, sctp) = at.run(|| {
            (PORTS.map(stream), addresses.map(|it| socket(it, SocketType::RAW, ipproto::SCTP)))
        });
        Self {
            addresses,
            streams,
            datagrams: PORTS.map(|port| listen(at, port)),
            client: listen(at, CLIENT_PORT),
            sctp,
        }
    }

    /// Starts a connection. A TCP attempt continues while the returned socket is open. Call inside the host's network
    /// namespace.
    fn probe(&self, (address, protocol, port): Target) -> Option<OwnedFd> {
        match PROTOCOLS[protocol] {
            "TCP" => {
                let stream = socket(address, SocketType::STREAM, ipproto::TCP);
                let begun = rustix::net::connect(&stream, &SocketAddr::new(address, port));
                assert!(
                    matches!(begun, Ok(()) | Err(rustix::io::Errno::INPROGRESS)),
                    "{address}: {begun:?}"
                );
                return Some(stream);
            }
            "UDP" => send(&self.client, address, port),
            _ => {
                let socket = &self.sctp[usize::from(address.is_ipv6())];
                rustix::net::sendto(
                    socket,
                    &init(port),
                    SendFlags::empty(),
                    &SocketAddr::new(address, 0),
                )
                .expect("send");
            }
        }
        None
    }

    /// Returns this host's targets that were reached since the previous call.
    fn reached(&self) -> Vec<Target> {
        let at = |from: IpAddr| self.addresses[usize::from(from.to_canonical().is_ipv6())];
        let mut reached = Vec::new();
        for (index, port) in PORTS.into_iter().enumerate() {
            let accepted = std::iter::from_fn(|| self.streams[index].accept().ok());
            reached.extend(accepted.map(|(_, from)| (at(from.ip()), 0, port)));
            reached.extend(
                senders(&self.datagrams[index]).into_iter().map(|from| (at(from), 1, port)),
            );
        }
        // Raw IPv4 sockets include the IP header.
        for ((socket, address), header) in self.sctp.iter().zip(self.addresses).zip([20, 0]) {
            let mut packet = [0; 128];
            while rustix::net::recv(socket, &mut packet[..], RecvFlags::empty()).is_ok() {
                let is_init = packet[header + 12] == 1;
                reached.extend(is_init.then(|| {
                    (address, 2, u16::from_be_bytes([packet[header + 2], packet[header + 3]]))
                }));
            }
        }
        reached
    }
}

fn socket(like: IpAddr, kind: SocketType, protocol: rustix::net::Protocol) -> OwnedFd {
    let family = if like.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    rustix::net::socket_with(family, kind, SocketFlags::NONBLOCK, Some(protocol)).expect("a socket")
}

/// Builds an SCTP INIT packet, the first of an association (RFC 9260, 3.3.2).
fn init(port: u16) -> Vec<u8> {
    let chunk = [1, 0, 0, 20, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 1];
    let mut packet =
        [&CLIENT_PORT.to_be_bytes()[..], &port.to_be_bytes(), &[0; 8], &chunk].concat();
    let sum = crc32c::crc32c(&packet);
    packet[8..12].copy_from_slice(&sum.to_le_bytes());
    packet
}

/// The verdict that `podium path` would report.
fn verdict(
    lan: &Lan,
    policies: &[Policy],
    client: IpAddr,
    (server, protocol, port): Target,
) -> bool {
    let party = |address| match lan.pods.iter().position(|pod| pod.addresses.contains(&address)) {
        Some(number) => {
            let namespace = json!({"metadata": {"labels": *lan.namespaces[namespace_of(number)]}});
            ConnectionEnd::pod(&lan.pods[number].object, &namespace, address)
        }
        None => ConnectionEnd::address(address),
    };
    let protocol = Protocol::named(PROTOCOLS[protocol]).expect("a protocol");
    evaluate(policies, &party(client), &party(server), protocol, port).passes()
}

/// Probes all pairs and returns the numbers of allowed and denied connections.
fn try_all(lan: &Lan, hosts: &[Host], policy_model: &PolicyModel, seed: u64) -> (usize, usize) {
    let policies: Vec<_> = lan.policies.iter().map(Policy::parse).collect();
    let each =
        |address| (0..PROTOCOLS.len()).flat_map(move |it| PORTS.map(|port| (address, it, port)));
    let targets: Vec<Target> =
        hosts.iter().flat_map(|host| host.addresses).flat_map(each).collect();
    let mut passed = 0;
    for (pod, host) in lan.pods.iter().zip(hosts) {
        let from = |target: &Target| pod.addresses[usize::from(target.0.is_ipv6())];
        let allowed = |it: &Target| policy_model.allows(from(it), it.0, it.1, it.2);
        let expected: BTreeSet<Target> = targets.iter().copied().filter(allowed).collect();
        let in_flight: Vec<_> =
            pod.namespace.run(|| targets.iter().map(|it| host.probe(*it)).collect());
        // Wait for the three-way handshake.
        (0..3).for_each(|_| lan.settle());
        drop(in_flight);
        let reached: BTreeSet<Target> = hosts.iter().flat_map(Host::reached).collect();
        let misjudged =
            targets.iter().filter(|it| verdict(lan, &policies, from(it), **it) != allowed(it));
        let wrong = [
            reached.difference(&expected).collect::<Vec<_>>(),
            expected.difference(&reached).collect(),
            misjudged.collect(),
        ];
        assert!(
            wrong.iter().all(Vec::is_empty),
            "seed {seed}, from {:?}: forbidden and passed, allowed and dropped, judged otherwise: {wrong:?}\npods {:?}, namespaces {:?}\n{}",
            pod.addresses,
            policy_model.pods,
            policy_model.namespaces,
            Value::from(policy_model.policies()),
        );
        passed += expected.len();
    }
    (passed, lan.pods.len() * targets.len() - passed)
}

pub(crate) fn seeds() -> std::ops::Range<u64> {
    match std::env::var("PODIUM_MATRICES") {
        Ok(count) => {
            let first = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_secs() * 1_000_000;
            let first =
                std::env::var("PODIUM_SEED").map_or(first, |it| it.parse().expect("a seed"));
            first..first + count.parse::<u64>().expect("a number of matrices")
        }
        Err(_) => 0..MATRICES,
    }
}

/// Gives the network the labels and policies of a model.
pub(crate) fn install(lan: &mut Lan, policy_model: &PolicyModel, seed: u64) {
    for (pod, labels) in lan.pods.iter_mut().zip(&policy_model.pods) {
        pod.object["metadata"]["labels"] = json!(labels);
    }
    for (name, labels) in &policy_model.namespaces {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        lan.namespaces.insert((*name).into(), Arc::new(labels.collect()));
    }
    lan.policies = policy_model.policies();
    if seed % 5 == 4 {
        lan.nodes[0].restart();
    }
    lan.program();
}

#[test]
fn pod_connectivity_matches_network_policy_model() {
    let seeds = seeds();
    let mut lan = Lan::new();
    let pods = lan.pods.iter().map(|pod| Host::new(&pod.namespace, pod.addresses));
    let others = [(&lan.external_host, EXTERNAL_HOST), (&lan.nodes[0].namespace, machine(0))];
    let hosts: Vec<Host> =
        pods.chain(others.map(|(at, address)| Host::new(at, both(address)))).collect();
    let addresses: Vec<_> = lan.pods.iter().map(|pod| pod.addresses.to_vec()).collect();
    let (mut passed, mut dropped) = (0, 0);
    for seed in seeds.clone() {
        let policy_model = PolicyModel::draw(
            seed,
            &addresses,
            [EXTERNAL_HOST, machine(0)].map(both).as_flattened(),
        );
        install(&mut lan, &policy_model, seed);
        let (yes, no) = try_all(&lan, &hosts, &policy_model, seed);
        (passed, dropped) = (passed + yes, dropped + no);
    }
    println!(
        "matrices {seeds:?}: {passed} connections passed and {dropped} were dropped, as the model says"
    );
    assert!(
        seeds.count() < 10 || (passed > dropped / 10 && dropped > passed / 10),
        "the matrices say little"
    );
}
