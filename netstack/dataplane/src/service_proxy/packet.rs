//! Layout of the nftables registers into which Service proxy rules load packet fields to build set lookup keys, and the
//! offsets of those fields in the packet.
//!
//! ```text
//! │ client │ address . protocol . port . scope │ tail │      an address takes one register, or four; all else one
//! ```
//!
//! Every set key is a contiguous run of these registers. IPv6 uses all sixteen.

use std::net::IpAddr;

use podium_link::Cidr;

use super::elements::ClientScope;
use crate::ip_family::{Family, octets};
use crate::nft::expression::Operator::{self, Equal, NotEqual};
use crate::nft::expression::{Expressions, Header, Register, ct};
use crate::services::Protocol;

#[derive(Clone, Copy, Debug)]
pub(super) enum AddressField {
    Source,
    Destination,
}

/// The field and register layout for one IP family.
#[derive(Clone, Copy, Debug)]
pub(super) struct Packet(pub(super) Family);

impl Packet {
    pub(super) const FIRST: Register = Register(0);

    /// The number of registers that an address occupies.
    pub(super) fn address_registers(self) -> u32 {
        u32::from(self.0.bits() / 32)
    }

    /// The first register of the Service key.
    pub(super) fn key(self) -> Register {
        Register(self.address_registers())
    }

    /// The first register after the Service key.
    pub(super) fn tail(self) -> Register {
        Register(2 * self.address_registers() + 3)
    }

    pub(super) fn address(self, rule: &mut Expressions<'_>, field: AddressField, to: Register) {
        let offset = match (self.0, field) {
            (Family::V4, AddressField::Source) => 12,
            (Family::V4, AddressField::Destination) => 16,
            (Family::V6, AddressField::Source) => 8,
            (Family::V6, AddressField::Destination) => 24,
        };
        rule.payload(to, Header::Network, offset, 4 * self.address_registers());
    }

    /// Loads an address masked to a prefix length.
    pub(super) fn network(
        self,
        rule: &mut Expressions<'_>,
        field: AddressField,
        prefix_length: u8,
        to: Register,
    ) {
        self.address(rule, field, to);
        self.keep_prefix(rule, prefix_length, to);
    }

    fn keep_prefix(self, rule: &mut Expressions<'_>, prefix_length: u8, register: Register) {
        let mask = u128::MAX.checked_shl(128 - u32::from(prefix_length)).unwrap_or(0);
        rule.mask(register, &mask.to_be_bytes()[..usize::from(self.0.bits() / 8)]);
    }

    /// Matches connections whose source address after SNAT is not in this range.
    pub(super) fn is_masqueraded_outside(self, rule: &mut Expressions<'_>, range: Cidr) {
        let key = if self.0 == Family::V4 { ct::DST_IP } else { ct::DST_IP6 };
        rule.connection(Self::FIRST, key, Some(ct::REPLY));
        self.keep_prefix(rule, range.prefix_length, Self::FIRST);
        rule.compare(Self::FIRST, NotEqual, &octets(range.network().address));
    }

    /// Loads the key of the packet's destination Service.
    pub(super) fn service(self, rule: &mut Expressions<'_>, scope: ClientScope) {
        let after_address = 2 * self.address_registers();
        self.address(rule, AddressField::Destination, self.key());
        let (protocol, port) = (Register(after_address), Register(after_address + 1));
        if scope == ClientScope::AnyPort {
            rule.constant(protocol, &[Protocol::Udp.number(), 0, 0, 0]).constant(port, &[0; 4]);
        } else {
            rule.protocol(protocol).payload(port, Header::Transport, 2, 2);
        }
        rule.constant(Register(after_address + 2), &scope.bytes());
    }

    /// Matches an address field against a CIDR, optionally negated.
    pub(super) fn match_range(
        self,
        rule: &mut Expressions<'_>,
        field: AddressField,
        range: Cidr,
        operator: Operator,
    ) {
        self.network(rule, field, range.prefix_length, Self::FIRST);
        rule.compare(Self::FIRST, operator, &octets(range.network().address));
    }

    /// Matches an address field against one address, optionally negated.
    pub(super) fn match_address(
        self,
        rule: &mut Expressions<'_>,
        field: AddressField,
        address: IpAddr,
        operator: Operator,
    ) {
        self.address(rule, field, Self::FIRST);
        rule.compare(Self::FIRST, operator, &octets(address));
    }

    /// Rejects TCP with a reset, which unlike ICMP is not rate-limited.
    pub(super) fn reset(rule: &mut Expressions<'_>) {
        rule.protocol(Self::FIRST).compare(Self::FIRST, Equal, &[Protocol::Tcp.number()]).reset();
    }
}
