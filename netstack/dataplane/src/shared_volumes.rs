//! The network path between the NFS clients and servers of shared volumes, in the nftables table `podium-volumes`.
//!
//! ```text
//! the client's network namespace ──► veth ── DNAT, SNAT ──► server's address:port ── DNAT, SNAT ──► veth ──► the server's namespace
//! ```
//!
//! A client mounts its own node's address, so its mount outlasts a move of the server. The addresses are those that the
//! nodes have in their pod CIDRs, so the overlay carries the traffic. NFS trusts its clients, and therefore only the
//! listed nodes reach a server. Every packet is checked, so a node that leaves the list is cut off at once.
//!
//! The node firewall closes these ports to the host's own network namespace. That has the pods with `hostNetwork`, and
//! the mounts of pods' `nfs` volumes, whose servers can refer them to any other server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::os::fd::BorrowedFd;

use podium_link::netlink::Netlink;
use podium_link::{NFS_LINK_PREFIX, NFS_MOUNTS_ADDRESS};

use crate::nft::expression::Operator::{Equal, NotEqual};
use crate::nft::expression::{Expressions, Header, Register, Verdict, ct};
use crate::nft::failed;
use crate::nft::socket::NftSocket;
use crate::nft::transaction::{Hook, TableId, Transaction};
use crate::{DataplaneError, Family, Protocol, conntrack, pods};

/// The lowest port of an export.
pub const FIRST_PORT: u16 = 28_672;
/// The highest port of an export.
pub const LAST_PORT: u16 = 29_695;
/// The source address that a server sees for all of its clients.
pub const CLIENT_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 239, 254);
/// The veth that leads to the network namespace of the node's mounts.
pub(crate) const MOUNTS_LINK: &str = "podium-mounts";
/// The port on which a server listens in its network namespace.
pub const SERVER_PORT: u16 = 2049;
/// The MTU of a server's link. It limits the segments in both directions to a size that every path carries.
const MTU_BYTES: u32 = 1280;

/// The hook priorities before the Service proxy's DNAT and SNAT. The first translation of a connection applies.
const BEFORE_SERVICES: i32 = -110;
const BEFORE_MASQUERADE: i32 = 80;
const FIRST: Register = Register(0);
const SECOND: Register = Register(1);
const META_IIFNAME: u32 = 6;
const META_OIFNAME: u32 = 7;

/// The desired paths on one node, by the port of each export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportRules {
    /// The node's own address in its pod CIDR.
    pub node: Ipv4Addr,
    /// The exports that this node mounts, each with the address of its server's node.
    pub mounted: BTreeMap<u16, Ipv4Addr>,
    /// The exports that this node serves, each with the addresses of its clients.
    pub served: BTreeMap<u16, BTreeSet<Ipv4Addr>>,
}

/// Connects the network namespace of an export's server. Completes an interrupted call.
pub fn connect_server(
    port: u16,
    namespace: BorrowedFd<'_>,
    node: Ipv4Addr,
) -> Result<(), DataplaneError> {
    connect(&link_name(port), namespace, *server_endpoint(port).ip(), node)
}

/// Connects the network namespace of the node's mounts. Completes an interrupted call, and changes nothing after a
/// complete one.
pub fn connect_mounts(namespace: BorrowedFd<'_>, node: Ipv4Addr) -> Result<(), DataplaneError> {
    connect(MOUNTS_LINK, namespace, NFS_MOUNTS_ADDRESS, node)
}

fn connect(
    link: &str,
    namespace: BorrowedFd<'_>,
    address: Ipv4Addr,
    node: Ipv4Addr,
) -> Result<(), DataplaneError> {
    let addresses = (IpAddr::V4(address), IpAddr::V4(node));
    pods::attach_namespace(&mut Netlink::open()?, (link, MTU_BYTES), namespace, addresses)
}

/// Cuts an export's server off from all clients, if it is connected. On return, no further reply leaves it.
pub fn disconnect_server(port: u16) -> Result<(), DataplaneError> {
    let mut netlink = Netlink::open()?;
    if let Some(link) = netlink.link(&link_name(port))? {
        netlink.delete_link(link.index)?;
    }
    Ok(())
}

fn link_name(port: u16) -> String {
    format!("{NFS_LINK_PREFIX}{port}")
}

/// The link-local address whose last two bytes are the export's port.
fn server_endpoint(port: u16) -> SocketAddrV4 {
    let [high, low] = port.to_be_bytes();
    SocketAddrV4::new(Ipv4Addr::new(169, 254, high, low), SERVER_PORT)
}

impl ExportRules {
    /// Replaces the table atomically, and ends the connections that lead to a former server. A client reconnects from the
    /// same port, so it would renew such a conntrack entry forever.
    pub fn apply(&self) -> Result<(), DataplaneError> {
        let socket = NftSocket::open().map_err(failed("connect"))?;
        let mut change =
            Transaction::new(TableId { family: Family::V4.number(), name: "podium-volumes" });
        change.delete_table();
        if !self.mounted.is_empty() || !self.served.is_empty() {
            change.table();
            change.base_chain("prerouting", "nat", Hook::Prerouting, BEFORE_SERVICES);
            change.base_chain("postrouting", "nat", Hook::Postrouting, BEFORE_MASQUERADE);
            // The source translation of the servers' links must precede that of the mounts.
            self.write_server_rules(&mut change);
            self.write_client_rules(&mut change);
        }
        change.commit(&socket).map_err(failed("update the rules of shared volumes"))?;
        conntrack::delete_translations(&socket, |(requested, reached)| {
            let is_export = requested.address == self.node
                && requested.protocol == Protocol::Tcp
                && (FIRST_PORT..=LAST_PORT).contains(&requested.port);
            let leads_to = |target: SocketAddrV4| {
                reached.address == *target.ip() && reached.port == target.port()
            };
            is_export && !self.find_target(requested.port).is_some_and(leads_to)
        })
        .map_err(failed("delete stale conntrack entries"))
    }

    /// The destination of a connection to this node's address at an export's port.
    fn find_target(&self, port: u16) -> Option<SocketAddrV4> {
        if self.served.contains_key(&port) {
            return Some(server_endpoint(port));
        }
        self.mounted.get(&port).map(|server| SocketAddrV4::new(*server, port))
    }

    /// Sends the connections of the node's mounts to the servers.
    fn write_client_rules(&self, change: &mut Transaction) {
        for &port in self.mounted.keys() {
            let Some(target) = self.find_target(port) else { continue };
            change.rule("prerouting", |rule| {
                match_from_mounts(rule);
                match_requested(rule, self.node, port);
                translate_destination(rule, target);
            });
        }
        change.rule("postrouting", |rule| {
            match_from_mounts(rule);
            rule.constant(FIRST, &self.node.octets()).source(Family::V4.number(), FIRST);
        });
    }

    /// Sends the clients' connections to the servers of this node, and drops all other packets to those.
    fn write_server_rules(&self, change: &mut Transaction) {
        change.base_chain("departing", "filter", Hook::Postrouting, 0);
        change.chain("to-servers");
        for (&port, clients) in &self.served {
            let server = server_endpoint(port);
            for &client in clients {
                let is_local = client == self.node;
                let source = if is_local { NFS_MOUNTS_ADDRESS } else { client };
                let match_connection = |rule: &mut Expressions<'_>| {
                    match_requested(rule, self.node, port);
                    rule.connection(FIRST, ct::SRC_IP, Some(ct::ORIGINAL));
                    rule.compare(FIRST, Equal, &source.octets());
                };
                if !is_local {
                    change.rule("prerouting", |rule| {
                        match_connection(rule);
                        translate_destination(rule, server);
                    });
                }
                change.rule("to-servers", |rule| {
                    match_connection(rule);
                    rule.verdict(Verdict::Accept);
                });
            }
            // While the server is not connected, its address would follow the default route.
            change.rule("departing", |rule| {
                rule.payload(FIRST, Header::Network, 16, 4);
                rule.compare(FIRST, Equal, &server.ip().octets());
                rule.meta(FIRST, META_OIFNAME).compare(FIRST, NotEqual, NFS_LINK_PREFIX.as_bytes());
                rule.verdict(Verdict::Drop);
            });
        }
        change.rule("to-servers", |rule| {
            rule.verdict(Verdict::Drop);
        });
        change.rule("departing", |rule| {
            match_server_link(rule);
            rule.verdict(Verdict::Goto("to-servers"));
        });
        change.rule("postrouting", |rule| {
            match_server_link(rule);
            rule.constant(FIRST, &CLIENT_ADDRESS.octets()).source(Family::V4.number(), FIRST);
        });
    }
}

/// Matches the packets of a TCP connection that was opened to this address and port.
fn match_requested(rule: &mut Expressions<'_>, address: Ipv4Addr, port: u16) {
    rule.connection(FIRST, ct::PROTO_DST, Some(ct::ORIGINAL));
    rule.compare(FIRST, Equal, &port.to_be_bytes());
    rule.connection(FIRST, ct::DST_IP, Some(ct::ORIGINAL)).compare(FIRST, Equal, &address.octets());
    rule.connection(FIRST, ct::PROTOCOL, None).compare(FIRST, Equal, &[Protocol::Tcp.number()]);
}

fn match_from_mounts(rule: &mut Expressions<'_>) {
    rule.meta(FIRST, META_IIFNAME).compare(FIRST, Equal, MOUNTS_LINK.as_bytes());
}

fn match_server_link(rule: &mut Expressions<'_>) {
    rule.meta(FIRST, META_OIFNAME).compare(FIRST, Equal, NFS_LINK_PREFIX.as_bytes());
}

fn translate_destination(rule: &mut Expressions<'_>, target: SocketAddrV4) {
    rule.constant(FIRST, &target.ip().octets()).constant(SECOND, &target.port().to_be_bytes());
    rule.destination(Family::V4.number(), FIRST, Some(SECOND));
}
