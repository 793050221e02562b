//! Correction of the source address of UDP and SCTP replies from this machine to pods.
//!
//! A server that binds the wildcard address leaves the reply's source to the kernel, which takes it from the route to
//! the pod: the node's own pod address. The client asked another address, and would discard the reply
//! (kubernetes/kubernetes#95565).
//!
//! ```text
//! request, reply ─► map "udp-servers" or "sctp-servers": client address . client port . server port → the address that the client asked
//! datagram from the node's pod address, before conntrack ─► in that map? ─► source := that address
//! ```
//!
//! NAT would hide the client's or the server's address from the server and from NetworkPolicies. If the map is full, at
//! 65,535 flows, replies of new flows stay uncorrected.

use std::time::Duration;

use super::base_chains::RAW_OUTPUT;
use super::elements::{address_type, joined};
use super::packet::AddressField::{Destination, Source};
use super::packet::Packet;
use crate::Protocol;
use crate::ip_family::{Family, FamilyConfig};
use crate::nft::expression::Operator::Equal;
use crate::nft::expression::{Expressions, Header, Register, Verdict, ct};
use crate::nft::transaction::{Hook, SetType, Transaction, data_type};

const FIRST: Register = Packet::FIRST;
/// The timeouts of conntrack for a single exchange and for a stream of datagrams.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(30);
const STREAM_TIMEOUT: Duration = Duration::from_secs(120);
/// The hook priority after the firewalls, so that dropped datagrams take no room in the map.
const AFTER_FILTERS: i32 = 50;
/// The base chains that fill the maps.
const REQUESTS: &str = "requests";
const REPLIES: &str = "replies";

/// Creates the maps if they are missing, rewrites their chains, and appends the corrections to [`RAW_OUTPUT`].
pub(super) fn write(transaction: &mut Transaction, config: &FamilyConfig) {
    transaction.base_chain(REQUESTS, "filter", Hook::Input, AFTER_FILTERS);
    transaction.base_chain(REPLIES, "filter", Hook::Output, AFTER_FILTERS);
    write_protocol(transaction, config, Protocol::Udp, "udp");
    write_protocol(transaction, config, Protocol::Sctp, "sctp");
}

/// Makes this machine's replies to a pod come from the address that the pod sent to. The map `servers` takes the client
/// address, client port and server port to that address. `prefix` starts the names of the map and its chain.
fn write_protocol(
    transaction: &mut Transaction,
    config: &FamilyConfig,
    protocol: Protocol,
    prefix: &str,
) {
    const TIMEOUT_AND_FILLED_BY_PACKETS: u32 = 0x30;
    let [servers, remember] = ["servers", "remember"].map(|name| format!("{prefix}-{name}"));
    let family = config.family();
    let packet = Packet(family);
    let address = address_type(family);
    let key = joined(family, &[&[address, data_type::PORT, data_type::PORT]]);
    let value = Some(joined(family, &[&[address]]));
    transaction.set(&servers, SetType { key, value, flags: TIMEOUT_AND_FILLED_BY_PACKETS });
    write_remember(transaction, config, &remember, &servers);
    // Requests from pods and replies to them both refresh the map.
    for (chain, client, direction) in
        [(REQUESTS, Source, ct::ORIGINAL), (REPLIES, Destination, ct::REPLY)]
    {
        transaction.rule(chain, |rule| {
            packet.match_range(match_protocol(rule, protocol), client, config.cluster_pods, Equal);
            rule.in_direction(FIRST, direction).verdict(Verdict::Goto(&remember));
        });
    }
    // If the kernel chose the node's pod address as a reply's source, replace it with the address from the map.
    let [client_port, server_port, server] = registers(packet);
    transaction.rule(RAW_OUTPUT, |rule| {
        packet.match_address(match_protocol(rule, protocol), Source, config.node_address(), Equal);
        packet.address(rule, Destination, FIRST);
        rule.payload(client_port, Header::Transport, 2, 2).payload(
            server_port,
            Header::Transport,
            0,
            2,
        );
        rule.value_by_map(&servers, FIRST, server).set_source(family.number(), server);
    });
}

/// Writes the chain that stores the reply tuple of a packet's connection.
fn write_remember(
    transaction: &mut Transaction,
    config: &FamilyConfig,
    chain: &str,
    servers: &str,
) {
    let packet = Packet(config.family());
    let [client_port, server_port, server] = registers(packet);
    let (source, destination) = match config.family() {
        Family::V4 => (ct::SRC_IP, ct::DST_IP),
        Family::V6 => (ct::SRC_IP6, ct::DST_IP6),
    };
    let load_entry = |rule: &mut Expressions<'_>| {
        for (register, key) in [
            (FIRST, destination),
            (client_port, ct::PROTO_DST),
            (server_port, ct::PROTO_SRC),
            (server, source),
        ] {
            rule.connection(register, key, Some(ct::REPLY));
        }
    };
    transaction.chain(chain);
    transaction.empty_chain(chain);
    // An update keeps an element's value, so a new flow to another address of this machine first deletes it.
    transaction.rule(chain, |rule| {
        load_entry(rule.has_status(FIRST, ct::CONFIRMED, false));
        rule.value_by_map(servers, FIRST, server).delete_from_map(servers, (FIRST, server));
    });
    for (is_stream, timeout) in [(false, EXCHANGE_TIMEOUT), (true, STREAM_TIMEOUT)] {
        transaction.rule(chain, |rule| {
            load_entry(rule.has_status(FIRST, ct::ASSURED, is_stream));
            rule.update_map(servers, (FIRST, server), timeout);
        });
    }
}

/// The registers that follow the client's address: its port, the server's port and the server's address.
fn registers(packet: Packet) -> [Register; 3] {
    [0, 1, 2].map(|offset| Register(packet.address_registers() + offset))
}

fn match_protocol<'a, 'b>(
    rule: &'a mut Expressions<'b>,
    protocol: Protocol,
) -> &'a mut Expressions<'b> {
    rule.protocol(FIRST).compare(FIRST, Equal, &[protocol.number()])
}
