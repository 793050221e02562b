//! Builders for the nftables match expressions of NetworkPolicy rules. Each match uses the first registers and stops
//! the rule if it fails.
//!
//! "Source" and "destination" are the addresses in the packet. "Client" and "server" are the two ends of its connection
//! in conntrack, whichever way the packet travels: the client before SNAT and the server after DNAT. A packet without a
//! conntrack entry matches no client or server.

use std::net::IpAddr;

use podium_link::Cidr;

use super::Ports;
use crate::ip_family::octets;
use crate::nft::expression::Operator::{self, Equal, NotEqual};
use crate::nft::expression::ct::{self, ORIGINAL, REPLY};
use crate::nft::expression::{Expressions, Header, Register, Verdict};
use crate::nft::transaction::{DataType, TableId, Transaction, data_type};
use crate::{Family, Protocol};

/// The size of an interface name (`IFNAMSIZ`).
pub(super) const LINK_BYTES: usize = 16;
pub(super) const ICMPV6: u8 = 58;
const FIRST: Register = Register(0);

/// The packet metadata keys of the kernel's `nft_meta_keys`.
mod meta {
    pub(super) const IIFNAME: u32 = 6;
    pub(super) const OIFNAME: u32 = 7;
    pub(super) const SKUID: u32 = 10;
}

/// Bits of `ct state`.
#[derive(Clone, Copy)]
pub(super) enum ConntrackState {
    /// Established, or related.
    Known = 0b110,
    /// Invalid, or untracked.
    Without = 0b100_0001,
}

/// The address of a packet or connection that a rule matches on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum AddressField {
    Source,
    Destination,
    Client,
    Server,
}

pub(super) fn table_of(family: Family) -> TableId {
    TableId { family: family.number(), name: "podium-filter" }
}

pub(super) fn address_type(family: Family) -> DataType {
    match family {
        Family::V4 => DataType { id: data_type::IPV4, bytes: 4 },
        Family::V6 => DataType { id: data_type::IPV6, bytes: 16 },
    }
}

/// Returns the bytes of `address` plus one, or `None` for the highest address.
pub(super) fn next_address(address: IpAddr) -> Option<Vec<u8>> {
    Some(match address {
        IpAddr::V4(address) => address.to_bits().checked_add(1)?.to_be_bytes().to_vec(),
        IpAddr::V6(address) => address.to_bits().checked_add(1)?.to_be_bytes().to_vec(),
    })
}

/// A builder that appends rules to a chain.
pub(super) struct Chain<'a> {
    pub(super) change: &'a mut Transaction,
    pub(super) family: Family,
    pub(super) name: &'a str,
}

impl Chain<'_> {
    /// Appends a rule that applies `verdict` if all its conditions match.
    pub(super) fn then(
        &mut self,
        verdict: Verdict<'_>,
        conditions: impl FnOnce(&mut Match<'_, '_>),
    ) {
        self.rule(|rule| {
            conditions(rule);
            rule.expressions.verdict(verdict);
        });
    }

    pub(super) fn otherwise(&mut self, verdict: Verdict<'_>) {
        self.then(verdict, |_| {});
    }

    pub(super) fn rule(&mut self, fill: impl FnOnce(&mut Match<'_, '_>)) {
        let family = self.family;
        self.change.rule(self.name, |expressions| fill(&mut Match { expressions, family }));
    }
}

/// A builder for one rule's match expressions.
pub(super) struct Match<'a, 'b> {
    pub(super) expressions: &'a mut Expressions<'b>,
    family: Family,
}

impl Match<'_, '_> {
    /// The number of registers that an address occupies.
    pub(super) fn address_registers(&self) -> u32 {
        address_type(self.family).bytes / 4
    }

    /// Loads an address into registers.
    pub(super) fn load(&mut self, field: AddressField, to: Register) -> &mut Self {
        let bytes = address_type(self.family).bytes;
        let (source_offset, conntrack_key) =
            if self.family == Family::V4 { (12, ct::SRC_IP) } else { (8, ct::SRC_IP6) };
        let offset = match field {
            AddressField::Source => source_offset,
            AddressField::Destination => source_offset + bytes,
            AddressField::Client => return self.connection(to, conntrack_key, Some(ORIGINAL)),
            AddressField::Server => return self.connection(to, conntrack_key, Some(REPLY)),
        };
        self.expressions.payload(to, Header::Network, offset, bytes);
        self
    }

    pub(super) fn address(
        &mut self,
        field: AddressField,
        operator: Operator,
        address: &[u8],
    ) -> &mut Self {
        self.load(field, FIRST).compare(operator, address)
    }

    pub(super) fn address_in_range(&mut self, field: AddressField, range: Cidr) -> &mut Self {
        let network = octets(range.network().address);
        let bits = u128::MAX.checked_shl(128 - u32::from(range.prefix_length)).unwrap_or(0);
        self.load(field, FIRST).expressions.mask(FIRST, &bits.to_be_bytes()[..network.len()]);
        self.compare(Equal, &network)
    }

    /// Matches the first host address of any node's pod CIDR. Assumes that the address is in the cluster CIDR and that
    /// all pod CIDRs have the size of `node_pods`.
    pub(super) fn is_node_address(&mut self, field: AddressField, node_pods: Cidr) -> &mut Self {
        let address_bytes = octets(node_pods.address).len();
        let host_mask = u128::MAX.checked_shr(node_pods.prefix_length.into()).unwrap_or(0);
        self.load(field, FIRST).expressions.mask(FIRST, &host_mask.to_be_bytes()[..address_bytes]);
        let first_host = 1u128.to_be_bytes();
        self.compare(Equal, &first_host[first_host.len() - address_bytes..])
    }

    pub(super) fn address_in_set(&mut self, field: AddressField, set: &str) -> &mut Self {
        self.load(field, FIRST).expressions.in_set(set, FIRST);
        self
    }

    /// Applies the verdict that `map` holds for the address.
    pub(super) fn by_map(&mut self, field: AddressField, map: &str) {
        self.load(field, FIRST).expressions.verdict_by_map(map, FIRST);
    }

    /// Matches if the input interface's name starts with `prefix`; negated by `NotEqual`.
    pub(super) fn input_interface(&mut self, operator: Operator, prefix: &str) -> &mut Self {
        self.expressions.meta(FIRST, meta::IIFNAME);
        self.compare(operator, prefix.as_bytes())
    }

    /// Matches if the output interface's name starts with `prefix`.
    pub(super) fn output_interface(&mut self, prefix: &str) -> &mut Self {
        self.expressions.meta(FIRST, meta::OIFNAME);
        self.compare(Equal, prefix.as_bytes())
    }

    /// Matches if `set` contains the pair of input interface and address.
    pub(super) fn interface_owns(&mut self, field: AddressField, set: &str) -> &mut Self {
        self.expressions.meta(FIRST, meta::IIFNAME);
        self.load(field, Register(4)).expressions.in_set(set, FIRST);
        self
    }

    pub(super) fn sent_by(&mut self, user: u32) -> &mut Self {
        self.expressions.meta(FIRST, meta::SKUID);
        self.compare(Equal, &user.to_ne_bytes())
    }

    /// Matches the packet's transport protocol.
    pub(super) fn transport_protocol(&mut self, operator: Operator, protocol: u8) -> &mut Self {
        self.expressions.protocol(FIRST);
        self.compare(operator, &[protocol])
    }

    /// Matches the packet's protocol and destination port.
    pub(super) fn destination_port(&mut self, protocol: Protocol, port: u16) -> &mut Self {
        self.transport_protocol(Equal, protocol.number()).expressions.payload(
            FIRST,
            Header::Transport,
            2,
            2,
        );
        self.compare(Equal, &port.to_be_bytes())
    }

    pub(super) fn destination_ports(&mut self, ports: Ports) -> &mut Self {
        self.transport_protocol(Equal, ports.protocol.number()).expressions.payload(
            FIRST,
            Header::Transport,
            2,
            2,
        );
        self.between(&ports.first.to_be_bytes(), &ports.last.to_be_bytes())
    }

    /// Matches the packet's protocol and source port.
    pub(super) fn source_port(&mut self, protocol: Protocol, port: u16) -> &mut Self {
        self.transport_protocol(Equal, protocol.number()).expressions.payload(
            FIRST,
            Header::Transport,
            0,
            2,
        );
        self.compare(Equal, &port.to_be_bytes())
    }

    /// Matches neighbour solicitations and advertisements (RFC 4861).
    pub(super) fn neighbour_discovery(&mut self) -> &mut Self {
        self.transport_protocol(Equal, ICMPV6).expressions.payload(FIRST, Header::Transport, 0, 1);
        self.between(&[135], &[136])
    }

    /// Matches the connection's protocol and server port.
    pub(super) fn served_at(&mut self, ports: Ports) -> &mut Self {
        self.connection(FIRST, ct::PROTOCOL, None).compare(Equal, &[ports.protocol.number()]);
        self.connection(FIRST, ct::PROTO_SRC, Some(REPLY));
        self.between(&ports.first.to_be_bytes(), &ports.last.to_be_bytes())
    }

    /// Matches if `set` contains the connection's server address, protocol and port.
    pub(super) fn served_by(&mut self, set: &str) -> &mut Self {
        let words = self.address_registers();
        self.load(AddressField::Server, FIRST).connection(Register(words), ct::PROTOCOL, None);
        self.connection(Register(words + 1), ct::PROTO_SRC, Some(REPLY))
            .expressions
            .in_set(set, FIRST);
        self
    }

    pub(super) fn in_state(&mut self, state: ConntrackState) -> &mut Self {
        self.connection(FIRST, ct::STATE, None)
            .expressions
            .mask(FIRST, &(state as u32).to_ne_bytes());
        self.compare(NotEqual, &[0; 4])
    }

    /// Matches packets in the reply direction.
    pub(super) fn reply_direction(&mut self) -> &mut Self {
        self.connection(FIRST, ct::DIRECTION, None).compare(Equal, &[REPLY])
    }

    pub(super) fn marked(&mut self, generation: u32) -> &mut Self {
        self.connection(FIRST, ct::MARK, None).compare(Equal, &generation.to_ne_bytes())
    }

    /// Sets the conntrack mark.
    pub(super) fn mark(&mut self, generation: u32) {
        self.expressions.constant(FIRST, &generation.to_ne_bytes()).push("ct", |attributes| {
            attributes.number(2, ct::MARK).number(4, FIRST.number());
        });
    }

    fn connection(&mut self, to: Register, key: u32, direction: Option<u8>) -> &mut Self {
        self.expressions.connection(to, key, direction);
        self
    }

    fn compare(&mut self, operator: Operator, value: &[u8]) -> &mut Self {
        self.expressions.compare(FIRST, operator, value);
        self
    }

    fn between(&mut self, first: &[u8], last: &[u8]) -> &mut Self {
        self.expressions.push("range", |attributes| {
            attributes.number(1, FIRST.number()).number(2, 0);
            attributes.data(3, first).data(4, last);
        });
        self
    }
}
